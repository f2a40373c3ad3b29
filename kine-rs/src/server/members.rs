//! Traffic between the members of a raft group, other than raft's own messages: requests to the leader, and comparisons of data.

pub mod comparison;
pub mod leader;
mod legacy;
pub mod serve;
#[cfg(test)]
mod tests;
