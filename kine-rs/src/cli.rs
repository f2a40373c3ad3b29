//! The command line of the `kine` program: its flags and those of etcd, and its logs.

pub mod flags;
pub mod logs;
