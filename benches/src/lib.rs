//! Load generator for any etcd v3 endpoint, and the comparison that `cargo xtask bench` runs.
//!
//! A server is reached by its endpoint and, for what the kernel knows of it, by its pid; nothing of ours is linked, so that
//! ours and its peers are measured the same way. From the bottom up: [`endpoint`] connects, [`request`] has the requests of kube-apiserver,
//! [`load`] repeats it and times it, [`process`] reads what the server spent, [`server`] starts one in a fresh directory, [`scenario`] is
//! one experiment on one server, [`group`] those on three members, [`controller`] the one on all of k0s, with the load of [`objects`],
//! [`suite`] interleaves them and [`report`] judges the result by [`goals`]. [`scale`] stands apart: it checks that a control plane
//! with thousands of pods works, for `cargo xtask scale`. [`replay`] has the load of a far larger cluster, and [`growth`] the costs of
//! one store at several sizes.

pub mod backup;
pub mod controller;
pub mod deletion;
pub mod effort;
pub mod endpoint;
pub mod fanout;
pub mod goals;
pub mod group;
pub mod growth;
pub mod load;
pub mod objects;
pub mod process;
pub mod replay;
pub mod report;
pub mod request;
mod running;
pub mod scale;
pub mod scenario;
pub mod server;
pub mod suite;
