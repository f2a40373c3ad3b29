//! Conformance tests: etcd's behaviour is described as data, and checked on a real etcd and on each of our backends.
//!
//! A [`command::Command`] is one request of a client. A [`session::Session`] sends it and turns the whole answer into text, in
//! which only the values that a server chooses by itself are replaced by names. The other modules build on that text:
//! [`transcript`] compares it with files, [`differential`] compares two servers on programs from [`generate`], and [`shrink`]
//! minimizes a program that has found a difference.
//! [`shell`] compares two servers by running etcd's own command-line tools on both.
//! [`soak`] compares a large store with an exact model, through compactions and faults.
//! [`contents`] compares a Go kine with our server on the same database.
//! The crate `testkit` starts the servers. This crate does not link the datastore: servers are reached by address.

pub mod command;
mod compat;
pub mod contents;
pub mod differential;
pub mod generate;
pub mod literal;
pub mod parse;
pub mod print;
pub mod render;
pub mod session;
pub mod shell;
pub mod shrink;
pub mod soak;
pub mod streams;
pub mod suite;
pub mod symbol;
pub mod transcript;

pub use compat::*;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;

/// Returns the names of the `.txt` files in a directory, so that a test can check that each file has a test with the same name.
///
/// # Errors
/// When the directory cannot be read.
pub fn names_of_files(dir: &Path) -> io::Result<BTreeSet<String>> {
    let paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    let data = paths.iter().filter(|path| path.extension().is_some_and(|extension| extension == "txt"));
    Ok(data.filter_map(|path| Some(path.file_stem()?.to_str()?.to_owned())).collect())
}
