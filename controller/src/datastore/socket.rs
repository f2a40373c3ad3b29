//! The socket for the datastore's clients. It outlives a store: while no store serves it, new connections wait in its backlog.
//!
//! Invariant: the socket's directory belongs to kube-apiserver's user, and no other account may enter it.

use std::io;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use worker::host::files::{self, Access, FileError};
use worker::host::paths::Paths;

use super::{DIRECTORY_MODE, FILE_MODE};
use crate::os::accounts::{Account, Accounts};

pub struct Socket {
    listener: UnixListener,
    path: PathBuf,
    /// The task that serves the socket, and the flag that ends the task.
    server: Option<(JoinHandle<()>, watch::Sender<bool>)>,
}

impl Socket {
    pub fn bind(paths: &Paths, accounts: &Accounts) -> Result<Socket, FileError> {
        let directory = paths.datastore_socket_dir();
        let path = paths.datastore_socket();
        // Root owns the directory until the socket's owner and mode are set. Otherwise kube-apiserver's user could replace
        // the socket with a symlink before they are set.
        files::ensure_directory(&directory, Access::owned_by(DIRECTORY_MODE, accounts.owner(Account::Root)))?;
        let listener = kine_rs::embed::bind_socket(&path).map_err(FileError::on("listen on", &path))?;
        listener.set_nonblocking(true).map_err(FileError::on("listen on", &path))?;
        let client = accounts.owner(Account::KubeApiserver);
        files::set_access(&path, Access::owned_by(FILE_MODE, client))?;
        files::set_access(&directory, Access::owned_by(DIRECTORY_MODE, client))?;
        Ok(Socket { listener, path, server: None })
    }

    /// Starts a server, unless one is already serving.
    pub(super) fn serve(
        &mut self,
        start: impl FnOnce(UnixListener, watch::Receiver<bool>) -> io::Result<JoinHandle<()>>,
    ) -> Result<(), FileError> {
        if self.server.as_ref().is_none_or(|(_, closed)| *closed.borrow()) {
            let (close, closed) = watch::channel(false);
            let task = self.listener.try_clone().and_then(|listener| start(listener, closed));
            let task = task.map_err(FileError::on("listen on", &self.path))?;
            self.server.replace((task, close)).inspect(|(draining, _)| draining.abort());
        }
        Ok(())
    }

    /// Closes all connections once their requests in flight are answered or `grace` has elapsed. No reply is sent afterwards.
    pub async fn drain(&mut self, grace: Duration) {
        let Some((task, close)) = &mut self.server else { return };
        close.send_replace(true);
        if tokio::time::timeout(grace, &mut *task).await.is_err() {
            tracing::info!("closing connections to the datastore that are still busy after {grace:?}");
            task.abort();
            task.await.ok();
        }
        self.server = None;
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        // A failure is harmless, because the next start replaces the file.
        std::fs::remove_file(&self.path).ok();
    }
}
