//! Earlier paths of modules that are now in `testkit`. The root of the crate re-exports them.

pub use testkit::{database, disk, ports, server};
