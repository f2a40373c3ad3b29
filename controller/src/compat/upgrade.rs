//! Released items of `controller::upgrade`.

pub use crate::operation::upgrade_record::{UpgradeRecord as Record, UpgradeState as State};
