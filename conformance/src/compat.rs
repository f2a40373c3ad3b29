//! Keeps the old paths of the modules that have moved to `testkit`. The root of this crate re-exports them.

pub use testkit::{database, disk, ports, server};
