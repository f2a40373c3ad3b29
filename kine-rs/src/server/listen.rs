//! Listeners: their sockets and TLS, and the connections that they accept.

pub mod accept;
pub mod bind;
pub mod connection;
pub mod descriptors;
pub mod slots;
pub mod tls;
