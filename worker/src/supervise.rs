//! Keeps the processes of a node running: starts, watches, restarts and stops them, and logs their output.
//!
//! Invariant: a process that was started here is either watched by its [`Supervisor`], or dead. If it survives a `kill -9` of k0s,
//! the next start recognises and ends it. No other process is signalled.
//!
//! ```text
//! Group ──► Supervisor (handle) ──► its task ──► Spawner (the one thread that forks)
//!                │                     ├──► Process (pidfd, process group, cgroup)
//!                └── status, stop      ├──► Output (pipes ──► tracing, last lines)
//!                                      └──► StateFile (its identity, for the next start)
//! ```
//!
//! The caller decides which components run and how they are configured. A component that hangs is reported and left running. A
//! component that exits is restarted.

mod cgroup;
mod environment;
mod group;
pub mod health;
mod launcher;
mod orphan;
mod output;
mod pidfd;
mod proc_stat;
mod process;
mod restart;
mod spawn;
mod spec;
mod state_file;
mod status;
mod supervisor;

pub use cgroup::cgroup_prefix;
pub use environment::{MANAGED, component_environment};
pub use group::{Group, StatusBoard};
pub use launcher::{CgroupUse, Launcher, LauncherConfig, LauncherError};
pub use orphan::OrphanError;
pub use output::error_line;
pub use spawn::SpawnError;
pub use spec::{
    Backoff, CHECK_EVERY, ComponentSpec, Descendants, Probe, READY_WITHIN, Readiness, SETTLE, STOP_GRACE,
    Signal, StopPolicy,
};
pub use status::{Check, ComponentStatus, Exit, State};
pub use supervisor::{StartError, StopError, Supervisor};
