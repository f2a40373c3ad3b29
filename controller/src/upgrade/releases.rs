//! The parts (reconciliation loops) that track which release each machine runs, and which release the cluster as a whole runs.

pub(crate) mod control_node;
pub(crate) mod drift;
pub(crate) mod emulation_end;
pub(crate) mod recorded_minor;
