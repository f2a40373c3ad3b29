//! Everything that a port for clients serves besides gRPC.

mod gateway;
mod probes;
mod server;
mod tls;
