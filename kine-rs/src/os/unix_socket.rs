//! Binding a Unix socket.

use rustix::net::{
    AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind as bind_to, listen, socket_with,
};
use std::io::{Error, ErrorKind, Result};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

/// As many waiting connections as the kernel allows.
const BACKLOG: i32 = -1;

/// Binds a socket that only its owner can use. A stale socket of a dead process is replaced. Fails if the path is a socket in
/// use, or any other file.
pub fn bind(path: &Path) -> Result<UnixListener> {
    if path.metadata().is_ok_and(|found| !found.file_type().is_socket()) {
        return Err(Error::new(
            ErrorKind::AlreadyExists,
            "the path exists but is not a socket; it was left untouched. Use another path",
        ));
    }
    match UnixStream::connect(path) {
        Ok(_) => return Err(Error::new(ErrorKind::AddrInUse, "the socket is in use by another process")),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => std::fs::remove_file(path)?,
        Err(_) => {}
    }
    let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    bind_to(&socket, &SocketAddrUnix::new(path)?)?;
    // Set the mode before listening, so that no other user can connect in between.
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    listen(&socket, BACKLOG)?;
    Ok(socket.into())
}
