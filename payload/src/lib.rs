//! k0s as one file: the programs of a node, k0s itself among them, compressed behind a small program that starts k0s.
//!
//! `docs/internals/formats/payload.md` describes the format. [`append`] writes it, for `cargo xtask bundle`; [`Payload`] reads it. The small program is
//! `main.rs`, the launcher. An executable without a payload is no error: k0s from a checkout has none.

mod pack;
mod unpack;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::env;
use std::fs::Metadata;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

pub use pack::{Content, PackError, append};
pub use unpack::{Payload, PayloadError, replace_link};

const MAGIC: &[u8; 8] = b"k0s-data";
const FORMAT: u64 = 1;

/// Name of k0s among the files.
pub const PROGRAM: &str = "k0s";
/// Variable with the path of the one file, which the launcher sets for k0s.
pub const LAUNCHED_FROM: &str = "K0S_LAUNCHED_FROM";
/// Directory for the programs of a node with the default data directory. The launcher looks for k0s there.
pub const DEFAULT_DIR: &str = "/var/lib/k0s/bin";
/// File in the directory of unpacked programs that names the payload they are from.
pub const MARKER: &str = ".payload";

#[derive(Debug, Serialize, Deserialize)]
struct Index {
    files: Vec<Entry>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    /// Relative path below the target directory.
    name: PathBuf,
    /// Further names in the directory of the file.
    links: Vec<PathBuf>,
    /// Of the compressed bytes, from the start of the executable.
    offset: u64,
    length: u64,
    /// Of the file.
    size: u64,
    sha256: String,
}

/// Returns true if the content of a file may decide what this process executes or connects to: the file belongs to root or to the user
/// of this process.
pub fn is_trusted(metadata: &Metadata) -> bool {
    [0, rustix::process::geteuid().as_raw()].contains(&metadata.uid())
}

/// A command that runs `program` under the name and with the arguments of this process.
pub fn in_place_of_this(program: &Path) -> Command {
    let mut arguments = env::args_os();
    // k0s has other commands under other names.
    let name = arguments.next().unwrap_or_else(|| PROGRAM.into());
    let mut command = Command::new(program);
    command.arg0(name).args(arguments);
    command
}

/// A writer that hashes the bytes on their way.
#[derive(Debug)]
pub struct Hashed<W> {
    pub hash: Sha256,
    pub out: W,
}

impl<W: Write> Write for Hashed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.hash.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
