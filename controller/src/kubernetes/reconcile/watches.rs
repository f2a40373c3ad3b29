//! The changes that start a part's next round: changes of API objects, seen through kube's watcher, and of in-process values.
//!
//! A cache keeps only the value that its part extracts from each object, and only a change of that value starts a round.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;

use backoff::Backoff;
use futures::future::{BoxFuture, join_all};
use futures::stream::{self, BoxStream, SelectAll};
use futures::{FutureExt, Stream, StreamExt};
use kube::runtime::watcher::{self, Config, Event, watcher};
use kube::{Api, Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::sleep;

use super::Memory;
use super::failure::Failure;

const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(8));
/// Interval at which a watch with its own client reconnects, in order to use the newest certificate.
const RECONNECT_EVERY: Duration = Duration::from_secs(1800);
const RECONNECT_AFTER: Duration = Duration::from_secs(2);
/// The number of objects in one page of a watch's first list. All objects of a page are in memory at once, with all their fields.
const PAGE: u32 = 100;

/// Returns a client with this machine's newest credentials, if it has any.
pub type Connect = Arc<dyn Fn() -> BoxFuture<'static, Option<Client>> + Send + Sync>;

pub trait Object: Resource + Clone + DeserializeOwned + Debug + Send + 'static {}
impl<K: Resource + Clone + DeserializeOwned + Debug + Send + 'static> Object for K {}

#[derive(Default)]
pub struct Watches {
    changes: SelectAll<BoxStream<'static, ()>>,
    preconditions: Vec<BoxFuture<'static, ()>>,
    /// True if a change came during the last round.
    has_pending_change: bool,
}

/// The watched objects of one namespace, or cluster-scoped objects, by name. It may not yet reflect a very recent write.
pub struct Cache<T>(Arc<Memory<Result<BTreeMap<String, T>, Failure>>>);

/// A cache of many objects that a part needs only at times. The watch starts at the first read of the cache, and runs until
/// [`OnDemand::stop`] is called.
pub struct OnDemand<T> {
    cache: Cache<T>,
    is_wanted: watch::Sender<bool>,
}

pub fn all() -> Config {
    Config::default().page_size(PAGE)
}

pub fn named(name: &str) -> Config {
    all().fields(&format!("metadata.name={name}"))
}

impl Watches {
    pub fn on(&mut self, changes: impl Stream<Item = ()> + Send + 'static) {
        self.changes.push(changes.boxed());
    }

    pub fn value<T: Send + Sync + 'static>(&mut self, value: &watch::Sender<T>) {
        self.on(stream::unfold(value.subscribe(), |mut value| async {
            value.changed().await.ok().map(|()| ((), value))
        }));
    }

    /// Starts a round at every change of these objects. This is for a part that reads the objects itself.
    pub fn changes<K: Object>(&mut self, api: Api<K>, selection: Config) {
        self.cache(api, selection, |object| object.resource_version());
    }

    /// Watches objects and caches what `extract` returns for each. An object for which it returns `None` is left out.
    pub fn cache<K: Object, T: PartialEq + Send + 'static>(
        &mut self,
        api: Api<K>,
        selection: Config,
        extract: fn(K) -> Option<T>,
    ) -> Cache<T> {
        self.fill(paced(api, selection), extract)
    }

    /// Like `cache`, but the watch runs only while the part needs it.
    pub fn on_demand<K: Object, T: PartialEq + Send + 'static>(
        &mut self,
        api: Api<K>,
        selection: Config,
        extract: fn(K) -> Option<T>,
    ) -> OnDemand<T> {
        let is_wanted = watch::Sender::new(false);
        let cache = Cache::unread();
        let periods = stream::unfold((is_wanted.subscribe(), cache.share()), move |(mut wanted, cache)| {
            let events = paced(api.clone(), selection.clone());
            async move {
                cache.replace(Err(Failure::Unknown));
                wanted.wait_for(|is_wanted| *is_wanted).await.map(drop).ok()?;
                let mut later = wanted.clone();
                let stopped = async move { later.wait_for(|is_wanted| !is_wanted).await.is_ok() };
                Some((events.take_until(stopped), (wanted, cache)))
            }
        });
        self.feed(cache.share(), periods.flatten().boxed(), extract);
        OnDemand { cache, is_wanted }
    }

    /// Like `cache`, for a reconciler (part) that outlives its credentials or starts before they exist. Connection errors are not
    /// reported, because other problems in the status already say why the API is unreachable.
    pub fn reconnecting<K: Object, T: PartialEq + Send + 'static>(
        &mut self,
        connect: Connect,
        api: impl Fn(Client) -> Api<K> + Send + 'static,
        selection: Config,
        extract: fn(K) -> Option<T>,
    ) -> Cache<T> {
        let pauses = stream::iter([Duration::ZERO]).chain(stream::repeat(RECONNECT_AFTER)).then(sleep);
        let events = pauses.filter_map(move |()| connect()).flat_map(move |client| {
            watcher(api(client), selection.clone())
                .take_while(|event| ready(event.is_ok()))
                .take_until(sleep(RECONNECT_EVERY))
        });
        self.fill(events.boxed(), extract)
    }

    /// Delays the watches and the first round until `precondition` completes.
    pub fn after(&mut self, precondition: impl Future<Output = ()> + Send + 'static) {
        self.preconditions.push(precondition.boxed());
    }

    pub(super) fn fill<K: Object, T: PartialEq + Send + 'static>(
        &mut self,
        events: BoxStream<'static, watcher::Result<Event<K>>>,
        extract: fn(K) -> Option<T>,
    ) -> Cache<T> {
        let cache = Cache::unread();
        self.feed(cache.share(), events, extract);
        cache
    }

    fn feed<K: Object, T: PartialEq + Send + 'static>(
        &mut self,
        own: Cache<T>,
        events: BoxStream<'static, watcher::Result<Event<K>>>,
        extract: fn(K) -> Option<T>,
    ) {
        let mut listed = BTreeMap::new();
        self.on(events.filter_map(move |event| {
            let has_changed = match event {
                Ok(Event::Init) => {
                    listed.clear();
                    false
                }
                Ok(Event::InitApply(object)) => {
                    listed.extend(Some(object.name_any()).zip(extract(object)));
                    false
                }
                Ok(Event::InitDone) => own.replace(Ok(std::mem::take(&mut listed))),
                Ok(Event::Apply(object)) => own.set(object.name_any(), extract(object)),
                Ok(Event::Delete(object)) => own.set(object.name_any(), None),
                Err(watcher::Error::InitialListFailed(error)) => own.replace(Err(error.into())),
                // Ignore other errors. The watcher then resumes where it was, or lists again.
                Err(_) => false,
            };
            ready(has_changed.then_some(()))
        }));
    }

    pub(super) async fn begin(&mut self) {
        join_all(std::mem::take(&mut self.preconditions)).await;
    }

    /// Keeps the caches current while `round` runs. The next call of `changed` reports any change during that time.
    pub(super) async fn beside<T>(&mut self, round: impl Future<Output = T>) -> T {
        let mut round = std::pin::pin!(round);
        loop {
            tokio::select! {
                biased;
                outcome = &mut round => return outcome,
                Some(()) = self.changes.next() => self.has_pending_change = true,
            }
        }
    }

    /// Cancel safe.
    pub(super) async fn changed(&mut self) {
        if !std::mem::take(&mut self.has_pending_change) && self.changes.next().await.is_none() {
            pending().await
        }
    }
}

/// The events of a watch, with a growing pause after each error.
fn paced<K: Object>(api: Api<K>, selection: Config) -> BoxStream<'static, watcher::Result<Event<K>>> {
    let mut retry = RETRY;
    let paced = watcher(api, selection).then(move |event| {
        let pause = event.is_err().then(|| retry.next_pause());
        // `Init` does not count as a success, because each attempt to list begins with it, even an attempt that fails.
        if !matches!(event, Err(_) | Ok(Event::Init)) {
            retry.reset();
        }
        futures::future::OptionFuture::from(pause.map(sleep)).map(|_| event)
    });
    paced.boxed()
}

impl<T> OnDemand<T> {
    /// Starts the watch if it does not run. The cache fails with `Failure::Unknown` until its first list is complete.
    pub fn cache(&self) -> &Cache<T> {
        self.is_wanted.send_if_modified(|is_wanted| !std::mem::replace(is_wanted, true));
        &self.cache
    }

    /// Ends the watch, and frees the cache.
    pub fn stop(&self) {
        self.is_wanted.send_if_modified(std::mem::take);
    }
}

impl<T> Cache<T> {
    fn unread() -> Cache<T> {
        Cache(Arc::new(Memory(Err(Failure::Unknown).into())))
    }

    fn share(&self) -> Cache<T> {
        Cache(Arc::clone(&self.0))
    }

    /// Looks at the objects without copying them.
    pub fn view<R>(&self, look: impl FnOnce(&BTreeMap<String, T>) -> R) -> Result<R, Failure> {
        self.0.get().as_ref().map(look).map_err(Failure::clone)
    }
}

impl<T: Clone> Cache<T> {
    pub fn read(&self) -> Result<BTreeMap<String, T>, Failure> {
        self.0.get().clone()
    }

    /// Returns the only object of a cache that selects by name.
    pub fn only(&self) -> Result<Option<T>, Failure> {
        Ok(self.read()?.into_values().next())
    }
}

/// Both methods return true if they have changed the cache.
impl<T: PartialEq> Cache<T> {
    fn replace(&self, objects: Result<BTreeMap<String, T>, Failure>) -> bool {
        let mut cached = self.0.get();
        std::mem::replace(&mut *cached, objects) != *cached
    }

    fn set(&self, name: String, object: Option<T>) -> bool {
        let Ok(cached) = &mut *self.0.get() else { return false };
        let has_changed = cached.remove(&name) != object;
        cached.extend(object.map(|object| (name, object)));
        has_changed
    }
}
