//! The launcher, which is the first part of the k0s binary. It starts the k0s program from the compressed payload after it.
//!
//! On a node, k0s is already unpacked beside the other programs, and the launcher costs a millisecond. Elsewhere k0s runs from
//! memory, so that a command like `k0s version` leaves no files behind. When a k0s in memory starts a node, it unpacks everything
//! and continues from the disk (`worker/src/host/executables.rs`).

use std::env;
use std::error::Error;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use payload::{DEFAULT_DIR, LAUNCHED_FROM, PROGRAM, Payload, PayloadError, in_place_of_this, is_trusted};

/// Refers to the running executable, even if its file has been replaced since the start.
const OWN_EXECUTABLE: &str = "/proc/self/exe";

#[derive(Debug, thiserror::Error)]
enum LaunchError {
    #[error("cannot find the path of the k0s binary")]
    OwnPath(#[source] io::Error),
    #[error(transparent)]
    Payload(#[from] PayloadError),
    #[error("this binary is incomplete and does not contain k0s; install k0s again")]
    NoProgram,
    #[error("cannot run {program}")]
    Run { program: PathBuf, source: io::Error },
}

fn main() -> ExitCode {
    let error = launch();
    eprint!("Error: {error}");
    let mut source = error.source();
    while let Some(error) = source {
        eprint!(": {error}");
        source = error.source();
    }
    eprintln!();
    ExitCode::FAILURE
}

/// Replaces this process with k0s. Returns only on failure.
fn launch() -> LaunchError {
    let (program, _memory) = match find() {
        Ok(found) => found,
        Err(error) => return error,
    };
    let own = match env::current_exe() {
        Ok(own) => own,
        Err(error) => return LaunchError::OwnPath(error),
    };
    let source = in_place_of_this(&program).env(LAUNCHED_FROM, own).exec();
    LaunchError::Run { program, source }
}

/// Returns the path of the k0s program. If k0s was unpacked into memory, also returns the memory file, which must stay open.
fn find() -> Result<(PathBuf, Option<File>), LaunchError> {
    let payload = Payload::open(Path::new(OWN_EXECUTABLE))?.ok_or(LaunchError::NoProgram)?;
    let dir = Path::new(DEFAULT_DIR);
    let is_trusted = fs::metadata(dir).is_ok_and(|found| is_trusted(&found));
    if is_trusted && payload.has(PROGRAM) && payload.is_unpacked(dir) {
        return Ok((dir.join(PROGRAM), None));
    }
    let memory = payload.in_memory(PROGRAM)?.ok_or(LaunchError::NoProgram)?;
    Ok((format!("/proc/self/fd/{}", memory.as_raw_fd()).into(), Some(memory)))
}
