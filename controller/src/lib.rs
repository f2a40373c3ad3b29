//! `k0s` itself: the command line, the cluster's configuration and PKI, the plan of a control plane, and running it.
//!
//! Modules that decide are pure (`plan`, `pki::certificate`, `pki::names`); modules that act (`run`, `pki`, `cli`) decide little.
//! Everything that any node needs (paths, files, processes, status, log) is in crate `worker`, the datastore in crate `kine-rs`.

pub mod accounts;
pub mod airgap;
pub mod api_client;
mod api_servers;
pub mod backup;
mod blocking;
mod check;
pub mod cli;
pub mod cluster;
mod compat;
pub mod config;
pub mod datastore;
pub mod election;
mod emulation;
#[cfg(test)]
mod generated_page;
mod history;
mod https;
pub mod join;
mod key_rotation;
mod migration;
pub mod monitoring;
pub mod pki;
pub mod plan;
mod programs;
mod reconcile;
pub mod release;
pub mod reset;
mod resources;
pub mod run;
mod secrets;
pub mod service;
mod signals;
mod skew;
mod support_bundle;
mod systemd;
pub mod upgrade;
pub mod virtual_address;
