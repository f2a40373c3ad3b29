//! End to end: the real k0s with the real Kubernetes executables.
//!
//! `K0S_TEST_BIN_DIR` is the directory with the programs of a node and images for pods; `make test` sets it. A start costs seconds of CPU, so what can share a cluster does: one test is the life of one cluster.

mod airgap;
mod backup;
mod calico;
mod certificates;
mod channel;
mod charts;
mod check;
mod controllers;
mod database;
mod going_back;
mod hardening;
mod history;
mod interrupted;
mod ipv6;
mod life;
mod lifecycle;
mod logins;
mod logs;
mod long;
mod monitoring;
mod moves;
mod node_names;
mod one_file;
mod operations;
mod ordinary_user;
mod parts;
mod pods;
mod powers;
mod programs;
mod reconciled;
mod refusals;
mod registries;
mod releases;
mod rotation;
mod sandbox;
mod scheduled;
mod service;
mod storage;
mod support_bundle;
mod system_users;
mod takeover;
mod upgrade;
mod virtual_address;
mod witness;
