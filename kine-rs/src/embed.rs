//! The datastore inside another program's process. It has its own threads, and is started and stopped by ordinary function calls.

use crate::config::{Config, SERVING_NICE};
use crate::server::{App, Handle, StartError};
use std::net::SocketAddr;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::oneshot;

#[doc(hidden)]
pub use crate::os::unix_socket::bind as bind_socket;

/// A running datastore. If this value is dropped without `stop`, the datastore runs until the process ends, and loses no data.
pub struct Datastore {
    addresses: Vec<SocketAddr>,
    stop: oneshot::Sender<Duration>,
    thread: JoinHandle<()>,
}

impl Datastore {
    /// Opens the store and serves it. When this returns, the sockets accept connections. Blocks while the index is rebuilt.
    ///
    /// # Errors
    /// When the store can't be opened or a socket can't be bound; nothing runs then.
    pub fn start(config: Config) -> Result<Datastore, StartError> {
        Ok(Datastore::with_handle(config)?.0)
    }

    /// Like `start`, but also returns a handle to the server. The store's files stay open until the handle is dropped.
    #[doc(hidden)]
    pub fn with_handle(config: Config) -> Result<(Datastore, Handle), StartError> {
        let (started, outcome) = std::sync::mpsc::sync_channel(1);
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::Builder::new()
            .name("kine".into())
            .spawn(move || {
                let runtime = runtime_with(config.serving_nice);
                runtime.block_on(async move {
                    let app = match App::bind(config).await {
                        Ok(app) => app,
                        Err(error) => return report(&started, Err(error)),
                    };
                    report(&started, Ok((app.addresses(), app.handle())));
                    let (grace, wanted) = tokio::sync::watch::channel(Duration::ZERO);
                    let stop = async move {
                        // If the `Datastore` is dropped without `stop`, the store keeps running.
                        match stopped.await {
                            Ok(wanted) => grace.send_replace(wanted),
                            Err(_) => std::future::pending().await,
                        };
                    };
                    let bound = wanted.clone();
                    app.serve(stop, move || *bound.borrow()).await;
                });
            })
            .expect("a thread can be started while the process starts");
        let (addresses, handle) = outcome.recv().expect("the datastore thread reports before it ends")?;
        Ok((Datastore { addresses, stop, thread }, handle))
    }

    /// The TCP addresses that the datastore listens on.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// True if the datastore has ended by itself.
    pub fn is_finished(&self) -> bool {
        self.thread.is_finished()
    }

    /// Stops accepting connections, lets the requests in flight finish for at most `grace`, and closes the database. Blocks.
    pub fn stop(self, grace: Duration) {
        // An error means that the datastore has ended already.
        self.stop.send(grace).ok();
        if let Err(panic) = self.thread.join() {
            std::panic::resume_unwind(panic);
        }
    }
}

fn report<T>(started: &std::sync::mpsc::SyncSender<T>, outcome: T) {
    started.send(outcome).expect("the caller waits for the outcome");
}

/// Calls [`runtime_with`] with the default priority.
pub fn runtime() -> tokio::runtime::Runtime {
    runtime_with(SERVING_NICE)
}

/// Builds the runtime that serves requests, at the priority [`Config::serving_nice`]. The runtime has only a few blocking
/// threads, because they only read values from disk.
pub fn runtime_with(serving_nice: i32) -> tokio::runtime::Runtime {
    /// Threads for reads that go to the disk or take long. Further reads wait for a free thread.
    const BLOCKING_THREADS_MAX: usize = 8;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("kine-serve")
        // Only worker threads run this hook, so the blocking threads keep their normal priority.
        .on_thread_park(move || crate::os::priority::serve_first(serving_nice))
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .thread_keep_alive(Duration::MAX)
        .build()
        .expect("a runtime can be built while the process starts");
    // Start the first blocking thread now. If the system later refuses a new thread, tokio queues the work for an existing
    // thread, but tokio panics if no blocking thread exists.
    runtime.spawn_blocking(|| ());
    runtime
}

/// Runs the manual's example as a test.
#[cfg(doctest)]
#[doc = include_str!("../../docs/reference/embedding.md")]
struct Manual;
