//! The level of records that this member allows the group to store.

use std::env;

/// Variable of a k0s under a guard, with the highest level of the datastore's records that the old release reads.
pub const LEVEL: &str = "K0S_TRIAL_LEVEL";

/// The level of records that a member of the datastore reports. On trial it is the old release's, so that the group stores nothing
/// that this machine could not read after going back.
pub fn datastore_level() -> u32 {
    let of_old = env::var(LEVEL).ok().and_then(|level| level.parse().ok());
    of_old.unwrap_or(u32::MAX).min(kine_rs::batch::LEVEL)
}
