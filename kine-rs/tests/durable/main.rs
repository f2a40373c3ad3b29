//! Files on disk, tested with real programs: snapshots from and for etcd, databases of the Go kine, and our own file.
//!
//! Needs gcc, and `etcd`, `etcdctl`, `etcdutl` and the Go `kine` in `K0S_TEST_BIN_DIR`.

mod data_dir;
mod fixtures;
mod go_kine;
mod index;
mod recorded_kine;
mod snapshot;
mod sqlite_file;
mod upgrade;
