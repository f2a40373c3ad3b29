//! Traffic between the members of a raft group that is not raft: calls that go to the leader, and comparisons of data.

pub mod comparison;
pub mod hashed;
#[cfg(test)]
mod tests;
pub mod tunnel;
