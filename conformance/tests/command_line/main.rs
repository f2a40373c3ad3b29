//! The datastore under both of its names: `etcd`, compared with a real etcd, and `kine`, compared with a real kine.
//!
//! Each test sends the same requests to both, and compares the answers; where they differ on purpose, the difference is named in the test
//! with its reason.

mod flags;
mod http;
mod kine;
mod logs;
mod metrics;
mod process;
mod sockets;
mod websocket;
