//! The format level: a number that says which kinds of records this member allows the raft group to store.

use std::env;

/// Environment variable that is set while a new release is being tested (on trial). It holds the highest format level that the old
/// release can read.
pub const LEVEL: &str = "K0S_TRIAL_LEVEL";

/// Returns the format level that this member reports to the raft group. While a new release is being tested (on trial), this is the
/// old release's level, so that the group stores nothing that this machine could not read after a rollback.
pub fn datastore_level() -> u32 {
    let of_old = env::var(LEVEL).ok().and_then(|level| level.parse().ok());
    of_old.unwrap_or(u32::MAX).min(kine_rs::batch::LEVEL)
}
