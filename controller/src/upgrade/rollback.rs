//! Returns to the previous release: `machine` does that for this machine, and `cluster` gives every machine its turn.

pub(crate) mod cluster;
pub(crate) mod machine;
