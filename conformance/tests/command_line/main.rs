//! The datastore under both of its names: `etcd`, compared with a real etcd, and `kine`, compared with a real kine.
//!
//! Each test sends the same requests to our server and to the real one, and compares the answers. Where the answers differ on
//! purpose, the test names the difference and its reason.

mod flags;
mod http;
mod kine;
mod logs;
mod metrics;
mod process;
mod sockets;
mod websocket;
