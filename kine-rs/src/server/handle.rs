//! Access to a running server for the program that embeds the server. The program uses this access to replace one store with
//! another.

use super::catch_up;
use super::listen::accept::Accept;
use super::listen::bind::Bound;
use super::listen::connection::{ConnectionServer, is_true};
use crate::store::Store;
use std::io;
use std::os::unix::net::UnixListener;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Interval at which all watches are ended during a shutdown. Ending them once is not enough, because a client can begin new
/// watches until it learns that its connection is closing.
const END_WATCHES_EVERY: Duration = Duration::from_millis(50);

pub struct Handle {
    pub store: Store,
    pub(super) server: ConnectionServer,
    pub(super) runtime: tokio::runtime::Handle,
}

impl Handle {
    /// Serves a non-blocking listener until `closed` is true. Then the requests in flight are answered and all watches end. New
    /// connections then wait in the listener's backlog, so that other code with a clone of the listener can accept them.
    pub fn serve(
        &self,
        listener: UnixListener,
        mut closed: watch::Receiver<bool>,
    ) -> io::Result<JoinHandle<()>> {
        let _runtime = self.runtime.enter();
        let (listener, store) =
            (Bound::Lent(tokio::net::UnixListener::from_std(listener)?), self.store.clone());
        let server = ConnectionServer { closed: closed.clone(), ..self.server.clone() };
        Ok(tokio::spawn(async move {
            catch_up(&store, closed.clone()).await;
            let end_watches = async {
                is_true(&mut closed).await;
                // Send progress notifications first. Otherwise an idle watch would resume from a revision that may be compacted.
                store.hub().notify_all().await;
                loop {
                    tokio::time::sleep(END_WATCHES_EVERY).await;
                    store.hub().end_streams().await;
                }
            };
            tokio::select! {
                () = Accept { slots: server.slots.clone(), server }.run(listener) => {}
                () = end_watches => {}
            }
        }))
    }
}
