//! The index of all keys and their versions, from `kine_state`, and the checksum of it that etcd's HashKV returns.

pub mod hash;

pub use kine_state::mvcc::*;
