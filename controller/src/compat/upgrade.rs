//! Released items of `controller::upgrade`.

pub use crate::operation::upgrade_record::{Record, State};
