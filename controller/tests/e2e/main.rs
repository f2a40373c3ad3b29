//! End to end: the real k0s with the real Kubernetes executables.
//!
//! `K0S_TEST_BIN_DIR`, which `make test` sets, is the directory with the programs of a node and the images for pods. Starting a cluster
//! costs seconds of CPU time, so scenarios share a cluster where they can, and one test covers the life of one cluster.

mod agreement;
mod airgap;
mod backup;
mod calico;
mod causes;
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
mod markers;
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
mod scale;
mod scheduled;
mod service;
mod situations;
mod storage;
mod support_bundle;
mod system_users;
mod takeover;
mod terminal;
mod trust;
mod upgrade;
mod virtual_address;
mod witness;
