//! Starting and stopping a store: its queues, and the threads that own the state (driver, watch hub, lease expiry).

use super::budget::{Budget, Share};
use super::cache::ValueCache;
use super::driver::hashes::{Hashes, Hashing};
use super::driver::indexer::Indexer;
use super::driver::{Driver, Gauges, Signals, Waiting, Work};
use super::forward::Forwarding;
use super::lease::{CHECKPOINT_INTERVAL, Lessor};
use super::leases::{confirmation, expire};
use super::measured::{MeasuredReader, MeasuredStorage};
use super::watch::{Hub, WatchBudget};
use super::{Inner, Store, pin};
use crate::apply::Machine;
use crate::auth::sessions::Sessions;
use crate::backend::interface::{Listener, RowReader, Rows};
use crate::backend::pin::Pins;
use crate::backend::{Endpoint, OpenError, Opened};
use crate::metrics::Metrics;
use crate::metrics::requests::Applied;
use crate::metrics::rows::SlowAccess;
use arc_swap::ArcSwap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc};

/// Most commands that may wait for the driver. Further commands are refused with "too many requests".
const PROPOSALS_MAX: usize = 8192;
/// Requests for the size or a defragmentation that may wait for the driver.
const REQUESTS_MAX: usize = 1024;
/// Memory budget for large replies to writes. It is separate from the budget for reads, so that reads cannot use it up.
const WRITE_REPLY_BYTES: usize = 32 << 20;
/// Most reads that may wait for memory for their replies. Further reads are refused with "too many requests".
const REPLIES_WAITING_MAX: usize = 1024;
/// Requests of other members that may wait to be served.
const PEER_REQUESTS_MAX: usize = 8192;
/// Most hashes of the whole store that are computed at the same time. Each computation reads all data, and occupies a thread
/// that other reads need too.
const HASHING_MAX: usize = 1;

#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// Budget of the value cache.
    pub cache_bytes: usize,
    /// Memory budget for replies. Small replies do not count.
    pub reply_bytes: usize,
    /// Memory budget for watch events that wait to be sent to clients.
    pub watch_bytes: usize,
    pub progress_interval: Duration,
    /// Lifetime of an unused simple token.
    pub session_ttl: Duration,
    pub metrics: Arc<Metrics>,
    pub slow: SlowAccess,
    /// Writes that grow the database are refused once it is larger than this. 0 means no quota.
    pub quota_bytes: u64,
    /// A command that takes longer than this to apply is logged. `None` turns that log off.
    pub slow_apply: Option<Duration>,
    /// If true, the remaining time of leases is stored periodically. A backend with `Deadlines` does not need this.
    pub lease_checkpoints: bool,
}

/// The threads behind a store.
pub struct Threads {
    store: Store,
    driver: JoinHandle<()>,
    hub: JoinHandle<()>,
    expiry: JoinHandle<()>,
}

impl Store {
    /// Opens the endpoint and starts serving it. Blocks while the index is rebuilt.
    pub fn open(endpoint: &Endpoint, options: &StoreOptions) -> Result<(Store, Threads), OpenError> {
        Ok(Self::start(endpoint.open()?, options))
    }

    /// Starts serving a backend that is open.
    pub fn start(opened: Opened, options: &StoreOptions) -> (Store, Threads) {
        let Opened {
            mut storage,
            reader,
            state,
            identity,
            images,
            reads,
            deadlines,
            group,
            metrics: own_metrics,
        } = opened;
        let (metrics, slow) = (options.metrics.clone(), options.slow);
        let signals = Arc::<Signals>::default();
        let wake = {
            let signals = signals.clone();
            move || signals.wake()
        };
        let (pins, published) = (Pins::waking(wake.clone()), Arc::new(ArcSwap::from_pointee(state.clone())));
        let pin = {
            let (pins, published) = (pins.clone(), published.clone());
            move || pin(&pins, &published, None)
        };
        let (peer_requests, received) = mpsc::channel(PEER_REQUESTS_MAX);
        // If the queue is full, the request is dropped, and its sender learns that the outcome is unknown.
        let serve = move |request| drop(peer_requests.try_send(request));
        let readable = {
            let signals = signals.clone();
            move |number| signals.answer(number)
        };
        let index = {
            let published = published.clone();
            move || published.load().index
        };
        let is_stopping = {
            let signals = signals.clone();
            move || signals.is_stopping()
        };
        storage.listen(Listener {
            wake: Arc::new(wake.clone()),
            readable: Arc::new(readable),
            published: Arc::new(index),
            pin: Arc::new(pin),
            serve: Arc::new(serve),
            is_stopping: Arc::new(is_stopping),
        });
        let storage = Box::new(MeasuredStorage { storage, metrics: metrics.clone(), slow });
        let reader: Arc<dyn RowReader> =
            Arc::new(MeasuredReader { rows: reader, metrics: metrics.clone(), slow });
        let lessor = Arc::new(Lessor::default());
        let now = Instant::now();
        for (id, granted) in state.lease_ids() {
            lessor.grant(id, granted, now);
        }
        if let (Some(group), Some(reads)) = (&group, reads.clone()) {
            lessor.confirm_with(group.election, confirmation(group, reads, signals.clone()));
        }
        if deadlines.is_some() {
            lessor.share();
        } else if options.lease_checkpoints {
            lessor.make_checkpoints(CHECKPOINT_INTERVAL, now);
        }
        let sessions = Arc::new(Sessions::new(options.session_ttl, state.auth.enabled));
        let cache = Arc::new(ValueCache::new(options.cache_bytes));
        let (hub, hub_handle) = Hub::new(
            identity.clone(),
            published.clone(),
            cache.clone(),
            reader.clone(),
            options.progress_interval,
            WatchBudget::new(options.watch_bytes),
        );
        let hub = hub.pinning(pins.clone());
        let (mailbox, commands) = mpsc::channel(PROPOSALS_MAX);
        let (requests, asked) = mpsc::channel(REQUESTS_MAX);
        let waiting = Arc::<Waiting>::default();
        let gauges = Arc::<Gauges>::default();
        gauges.allocated.store(storage.size().allocated, Ordering::Relaxed);
        let hashes = Hashes::default();
        let sorting = Budget::new(options.reply_bytes, REPLIES_WAITING_MAX);
        let replies = Share::new(Budget::new(options.reply_bytes, REPLIES_WAITING_MAX));
        let write_replies = Budget::new(WRITE_REPLY_BYTES, 0);
        let driver = Driver {
            machine: Machine::new(state),
            storage,
            cache: cache.clone(),
            published: published.clone(),
            publisher: hub_handle.publisher(),
            lessor: lessor.clone(),
            sessions: sessions.clone(),
            mailbox: commands,
            requests: asked,
            signals: signals.clone(),
            gauges: gauges.clone(),
            member_id: identity.member_id,
            quota_bytes: options.quota_bytes,
            pins: pins.clone(),
            replies: write_replies.clone(),
            hashing: Hashing::new(hashes.clone(), Pins::waking(wake.clone()), reader.clone()),
            indexer: images.map(|images| Indexer::start(images, wake)),
            applied: Applied { metrics: metrics.clone(), slow: options.slow_apply },
            runtime: tokio::runtime::Handle::try_current().ok(),
            work: Work::default(),
        };
        let store = Store {
            replies,
            origin: None,
            inner: Arc::new(Inner {
                identity,
                mailbox: mailbox.clone(),
                requests,
                signals,
                gauges,
                published,
                cache,
                reader,
                lessor: lessor.clone(),
                sessions,
                hub: hub_handle,
                waiting: waiting.clone(),
                pins,
                hashes,
                sorting,
                write_replies,
                hashing: Arc::new(Semaphore::new(HASHING_MAX)),
                metrics: metrics.clone(),
                reads,
                deadlines: deadlines.clone(),
                peer_requests: Mutex::new(Some(received)),
                forwarding: group.as_ref().map(|group| Forwarding::new(group.handle.clone())),
                quota_bytes: options.quota_bytes,
                group,
                confirmed: Mutex::default(),
                own_metrics,
            }),
        };
        let threads = Threads {
            store: store.clone(),
            driver: start("kine-driver", move || driver.run()),
            hub: start("kine-watch", move || hub.run()),
            expiry: start("kine-expiry", move || {
                expire(&lessor, deadlines.as_deref(), &mailbox, &waiting, &metrics);
            }),
        };
        (store, threads)
    }
}

impl Threads {
    /// Commits the waiting commands and ends all threads. Blocks.
    pub fn stop(self) {
        let Threads { store, driver, hub, expiry } = self;
        store.inner.lessor.close();
        join(expiry);
        store.inner.signals.stop();
        join(driver);
        store.inner.hub.stop();
        join(hub);
    }
}

fn start(name: &str, run: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
    std::thread::Builder::new()
        .name(name.into())
        .spawn(run)
        .expect("a thread can be started while the process starts")
}

fn join(thread: JoinHandle<()>) {
    if let Err(panic) = thread.join() {
        std::panic::resume_unwind(panic);
    }
}
