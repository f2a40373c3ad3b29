//! Wrappers around a connection's stream, for what hyper's HTTP/2 does not do: taking any authority, counting pings, ending stalls,
//! coalescing writes.

pub mod authority;
pub mod coalesce;
pub mod frames;
mod hpack;
pub mod pings;
pub mod stalls;
