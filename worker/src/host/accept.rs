//! Accept loop with a limit on open connections.
//!
//! Invariant: at the limit nothing is accepted, so further clients wait in the kernel's backlog. Used by the status socket, the load
//! balancer and the join API.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// Pause after a failed `accept`, which usually means that the process has no free descriptor.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Runs `serve` in a task for each connection that `accept` returns. `name` is the server's name in the log. The future runs
/// until it is dropped, which cancels the tasks.
pub async fn connections<C, A, S>(
    name: &str,
    connections_max: usize,
    accept: impl Fn() -> A,
    serve: impl Fn(C) -> S,
) where
    A: Future<Output = io::Result<C>>,
    S: Future<Output = ()> + Send + 'static,
{
    let slots = Arc::new(Semaphore::new(connections_max));
    let mut tasks = JoinSet::new();
    loop {
        let slot = Arc::clone(&slots).acquire_owned().await.expect("the semaphore is never closed");
        let served = match accept().await {
            Ok(connection) => serve(connection),
            Err(error) => {
                tracing::warn!(%error, "the {name} cannot accept a connection");
                tokio::time::sleep(ACCEPT_RETRY).await;
                continue;
            }
        };
        while tasks.try_join_next().is_some() {}
        tasks.spawn(async move {
            served.await;
            drop(slot);
        });
    }
}
