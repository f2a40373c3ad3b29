//! The index of all keys and their versions, from `kine_state`.

pub use crate::compat::mvcc::*;
pub use kine_state::mvcc::*;
