//! The single k0s binary: a small launcher, followed by the *payload*, which holds k0s and a node's other programs, compressed.
//!
//! `docs/internals/formats/payload.md` describes the format. [`append`] writes a payload for `cargo xtask bundle`, and
//! [`Payload`] reads it. The launcher is in `main.rs`. A missing payload is not an error, because a k0s that was built from a
//! checkout has no payload.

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

/// Name of the k0s program in the payload.
pub const PROGRAM: &str = "k0s";
/// Environment variable in which the launcher passes the path of the k0s binary to the unpacked k0s.
pub const LAUNCHED_FROM: &str = "K0S_LAUNCHED_FROM";
/// Directory of the unpacked programs under the default data directory. The launcher looks for k0s there.
pub const DEFAULT_DIR: &str = "/var/lib/k0s/bin";
/// Name of the marker file in the directory of unpacked programs. The file identifies the payload that the programs came from.
pub const MARKER: &str = ".payload";

#[derive(Debug, Serialize, Deserialize)]
struct Index {
    files: Vec<Entry>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    /// Relative path below the target directory.
    name: PathBuf,
    /// Names of links to the file, in the same directory.
    links: Vec<PathBuf>,
    /// Offset of the compressed bytes from the start of the executable.
    offset: u64,
    length: u64,
    /// Size of the unpacked file.
    size: u64,
    sha256: String,
}

/// Returns true if a file belongs to root or to the user of this process. Only such a file may determine which program this
/// process executes, or which address it connects to.
pub fn is_trusted(metadata: &Metadata) -> bool {
    [0, rustix::process::geteuid().as_raw()].contains(&metadata.uid())
}

/// Returns a command that runs `program` with this process's name (`argv[0]`) and arguments.
pub fn in_place_of_this(program: &Path) -> Command {
    let mut arguments = env::args_os();
    // Keep `argv[0]`, because k0s chooses its command by the name under which it is called.
    let name = arguments.next().unwrap_or_else(|| PROGRAM.into());
    let mut command = Command::new(program);
    command.arg0(name).args(arguments);
    command
}

/// A writer that hashes the bytes that it passes on to `out`.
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
