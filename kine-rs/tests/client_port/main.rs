//! Everything that a port for clients serves besides gRPC, and how it identifies its callers.

mod authority;
mod forwarding;
mod gateway;
mod logins;
mod probes;
mod server;
mod tls;
