//! The parts that keep track of which release each machine, and the cluster as a whole, runs.

pub(crate) mod control_node;
pub(crate) mod drift;
pub(crate) mod emulation_end;
pub(crate) mod recorded_minor;
