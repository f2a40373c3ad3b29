//! Helpers that the tests of all crates share. Servers are processes, reached by address: this crate links none of our programs.
//!
//! | to test | use |
//! |---|---|
//! | one datastore on any storage, or a real etcd, by gRPC | [`server::Server`] |
//! | a datastore on files that the test prepares, by the real etcdctl | [`etcdctl::Server`] |
//! | a raft group whose members are killed, added and removed | [`group::Group`] |
//! | k0s with the real Kubernetes programs | [`node::Cluster`] |
//! | any other program | [`process::Process`] |
//!
//! Invariant: no process outlives its test, every wait has a bound, and a failed test keeps its directory and prints the path.
//!
//! Three members:
//!
//! ```no_run
//! # async fn test() {
//! let mut group = testkit::group::Group::start(3).await;
//! let leader = group.leader().await;
//! group.kill(leader).await;
//! group.start_again(leader);
//! group.assert_equal().await;
//! # }
//! ```
//!
//! A node:
//!
//! ```no_run
//! let mut cluster = testkit::node::Cluster::new();
//! cluster.start();
//! cluster.wait_until_up();
//! assert!(cluster.kubectl(&["get", "namespaces"]).contains("kube-system"));
//! ```

pub mod database;
pub mod dir;
pub mod disk;
pub mod effort;
pub mod etcdctl;
pub mod group;
pub mod http;
pub mod image;
#[doc(hidden)]
pub mod link;
pub mod node;
pub mod ports;
pub mod process;
pub mod programs;
pub mod requirement;
pub mod server;
pub mod wait;
