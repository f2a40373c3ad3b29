//! Tests of the client port: the endpoints other than gRPC, and the identification of callers.

mod authority;
mod forwarding;
mod gateway;
mod logins;
mod probes;
mod server;
mod tls;
