//! Binding a Unix socket.

use std::io::{Error, ErrorKind, Result};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

/// A socket only its owner can use. A file left by a process that died is replaced; one that answers is not.
pub fn bind(path: &Path) -> Result<UnixListener> {
    match UnixStream::connect(path) {
        Ok(_) => return Err(Error::new(ErrorKind::AddrInUse, "the socket is in use by another process")),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => std::fs::remove_file(path)?,
        Err(_) => {}
    }
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}
