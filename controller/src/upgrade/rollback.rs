//! Rolls back to the previous release. `machine` rolls back this machine. `begin` records a rollback of the whole cluster, and
//! `cluster` then orders the machines to roll back in turn.

pub(crate) mod begin;
pub(crate) mod cluster;
pub(crate) mod machine;
