//! Wrappers around a connection's stream, for what hyper's HTTP/2 does not do: counting pings, ending stalls, coalescing writes.

pub mod coalesce;
pub mod frames;
pub mod pings;
pub mod stalls;
