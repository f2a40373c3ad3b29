//! gRPC: the way of a call from a connection to its service in `api`, and the limits and metrics on that way.

pub mod calls;
pub mod gzip;
pub mod health;
pub mod kv;
pub mod length;
pub mod measured;
pub mod services;
