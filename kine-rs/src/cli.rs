//! The command line of the `kine` program: kine's flags, etcd's flags, and the program's log.

pub mod flags;
pub mod logs;
