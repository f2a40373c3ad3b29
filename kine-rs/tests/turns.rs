//! Tests the store's driver on a log that delays batches, loses them, and lets other processes append, as a raft group or a
//! shared database does.

use bytes::Bytes;
use kine_rs::apply::{ApplyError, Command, Machine, Reply};
use kine_rs::auth::Caller;
use kine_rs::backend::{Endpoint, Forwarded, Opened};
use kine_rs::batch::{Batch, Location, RequestId, Version};
use kine_rs::metrics::Metrics;
use kine_rs::metrics::rows::SlowAccess;
use kine_rs::mvcc::State;
use kine_rs::mvcc::image::ImageId;
use kine_rs::mvcc::range::Values;
use kine_rs::rows::{
    Appended, BATCHES_IN_FLIGHT_MAX, CommitError, Event, Listener, Log, NotNow, ReadError, Rows, Size,
    Storage, Ticket,
};
use kine_rs::store::forward::Origin;
use kine_rs::store::{self, ProposeError, Store, Threads};
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinHandle;

/// A log whose batches become durable when the test says so. Rows are kept in memory.
struct Held {
    rows: Box<dyn Storage>,
    shared: Arc<Shared>,
    in_flight_max: usize,
}

#[derive(Default)]
struct Shared {
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    listener: Option<Listener>,
    pending: VecDeque<(Ticket, Arc<Batch>)>,
    events: Vec<Event>,
    /// Batches of other processes, whose rows are not stored yet.
    others: Vec<Arc<Batch>>,
    leader: Option<NotNow>,
    last_ticket: u64,
    /// The log refuses batches that are larger than this.
    batch_bytes_max: Option<usize>,
}

impl Shared {
    fn change(&self, change: impl FnOnce(&mut Inner)) {
        let wake = {
            let mut inner = self.inner.lock().unwrap();
            change(&mut inner);
            inner.listener.clone()
        };
        (wake.expect("the driver listens").wake)();
    }

    /// Number of batches held.
    fn batches(&self) -> usize {
        self.inner.lock().unwrap().pending.len()
    }

    /// Waits until this many batches are held.
    async fn held(&self, batches: usize) {
        while self.batches() < batches {
            tokio::task::yield_now().await;
        }
    }

    /// Makes the oldest held batch durable.
    fn complete(&self) {
        self.change(|inner| {
            let (ticket, batch) = inner.pending.pop_front().expect("a batch is held");
            inner.events.push(Event::Durable { index: ticket.0, ticket });
            inner.others.push(batch);
        });
    }

    /// Reports all held batches as lost.
    fn lose(&self) {
        self.change(|inner| inner.drop_all(Event::Lost));
    }

    /// Makes every appended batch durable at once, until `task` has finished.
    async fn complete_until<T>(&self, task: JoinHandle<T>) -> T {
        while !task.is_finished() {
            if self.batches() > 0 {
                self.complete();
            }
            tokio::task::yield_now().await;
        }
        task.await.unwrap()
    }
}

impl Inner {
    /// Ends all held batches with the same outcome.
    fn drop_all(&mut self, outcome: fn(Ticket) -> Event) {
        let (ticket, _) = *self.pending.front().expect("a batch is held");
        self.pending.clear();
        self.events.push(outcome(ticket));
    }
}

impl Log for Held {
    fn listen(&mut self, listener: Listener) {
        self.shared.inner.lock().unwrap().listener = Some(listener);
    }

    fn in_flight_max(&self) -> usize {
        self.in_flight_max
    }

    fn begin(&mut self, report: &mut dyn FnMut(Event)) -> Result<(), NotNow> {
        let mut inner = self.shared.inner.lock().unwrap();
        // Rows can be read before their batch is reported to the driver.
        for batch in inner.others.drain(..) {
            self.rows.append(&batch).unwrap();
        }
        inner.events.drain(..).for_each(report);
        inner.leader.map_or(Ok(()), Err)
    }

    fn append(&mut self, batch: &Arc<Batch>) -> Result<Appended, CommitError> {
        let mut inner = self.shared.inner.lock().unwrap();
        if inner.batch_bytes_max.is_some_and(|max| batch.encode().len() > max) {
            return Err(CommitError::TooLarge);
        }
        inner.last_ticket += 1;
        let ticket = Ticket(inner.last_ticket);
        inner.pending.push_back((ticket, batch.clone()));
        Ok(Appended::Pending(ticket))
    }
}

impl Rows for Held {
    fn load(&mut self, versions: &[Version]) -> Result<Vec<Bytes>, ReadError> {
        self.rows.load(versions)
    }

    fn remove(&mut self, locations: &[Location]) -> Result<(), CommitError> {
        self.rows.remove(locations)
    }

    fn name_image(&mut self, image: ImageId) -> Result<(), CommitError> {
        self.rows.name_image(image)
    }

    fn release_space(&mut self) -> Result<bool, CommitError> {
        self.rows.release_space()
    }

    fn defragment(&mut self) -> Result<(), CommitError> {
        self.rows.defragment()
    }

    fn probe_space(&mut self) -> Result<(), CommitError> {
        self.rows.probe_space()
    }

    /// Reports a very large size for the local database. Results that all members must agree on must not depend on this size.
    fn size(&self) -> Size {
        Size { allocated: 1 << 40, in_use: 1 << 40 }
    }
}

fn start() -> (Store, Threads, Arc<Shared>) {
    start_with(BATCHES_IN_FLIGHT_MAX)
}

fn start_with(in_flight_max: usize) -> (Store, Threads, Arc<Shared>) {
    let opened = Endpoint::Memory.open().unwrap();
    let shared = Arc::<Shared>::default();
    let storage = Box::new(Held { rows: opened.storage, shared: shared.clone(), in_flight_max });
    let options = store::StoreOptions {
        // No values are cached: each comes from a batch in flight or from the storage.
        cache_bytes: 0,
        reply_bytes: 16 << 20,
        watch_bytes: 16 << 20,
        progress_interval: Duration::from_secs(600),
        session_ttl: Duration::from_secs(300),
        metrics: Arc::new(Metrics::default()),
        slow: SlowAccess::default(),
        quota_bytes: 0,
        slow_apply: None,
        lease_checkpoints: false,
    };
    let (store, threads) = Store::start(Opened { storage, ..opened }, &options);
    (store, threads, shared)
}

fn put(key: &'static str, value: &str) -> Command {
    let value = Bytes::copy_from_slice(value.as_bytes());
    Command::Put(PutRequest { key: key.into(), value, prev_kv: true, ..PutRequest::default() })
}

/// Proposes a command from a separate task, and waits until the log holds the command's batch.
async fn propose(
    store: &Store,
    shared: &Shared,
    held: usize,
    command: Command,
) -> JoinHandle<Result<Reply, ProposeError>> {
    let store = store.clone();
    let task = tokio::spawn(async move { store.propose(Caller::Server, command).await });
    shared.held(held).await;
    task
}

/// Proposes a command from a task of its own, and waits until `pending` commands are unanswered.
async fn queue(store: &Store, pending: usize, command: Command) -> JoinHandle<Result<Reply, ProposeError>> {
    queue_forwarded(store, pending, command, None).await
}

/// Like `queue`, but for a request that another member has forwarded.
async fn queue_forwarded(
    store: &Store,
    pending: usize,
    command: Command,
    forwarded: Option<Forwarded>,
) -> JoinHandle<Result<Reply, ProposeError>> {
    let asking = forwarded.map_or(store.clone(), |forwarded| store.serving(Origin { forwarded, room: None }));
    let task = tokio::spawn(async move { asking.propose(Caller::Server, command).await });
    while store.proposals_pending() < pending {
        tokio::task::yield_now().await;
    }
    task
}

const REQUEST: RequestId = RequestId { member: 2, number: 7 };

/// Returns the forwarding data of the request, for its first attempt or for a retry.
fn forwarded(is_repeated: bool) -> Option<Forwarded> {
    Some(Forwarded { request: REQUEST, since: 0, is_repeated, wants_small_reply: false })
}

fn previous(reply: Result<Reply, ProposeError>) -> (i64, Option<Bytes>) {
    let Ok(Reply::Put(response)) = reply else { panic!("{reply:?}") };
    (response.header.unwrap().revision, response.prev_kv.map(|kv| kv.value))
}

async fn stop(threads: Threads) {
    tokio::task::spawn_blocking(|| threads.stop()).await.unwrap();
}

#[tokio::test]
async fn a_command_is_answered_and_visible_when_its_batch_and_all_before_it_are_durable() {
    let (store, threads, shared) = start();
    let first = propose(&store, &shared, 1, put("a", "one")).await;
    // This command is evaluated on the state after the first batch, which is not durable yet.
    let second = propose(&store, &shared, 2, put("a", "two")).await;
    assert_eq!(store.view().revision, 1);
    assert!(!first.is_finished() && !second.is_finished());
    shared.complete();
    assert_eq!(previous(first.await.unwrap()), (2, None));
    assert_eq!(store.view().revision, 2);
    assert!(!second.is_finished());
    shared.complete();
    assert_eq!(previous(second.await.unwrap()), (3, Some("one".into())));
    assert_eq!(store.view().revision, 3);
    stop(threads).await;
}

#[tokio::test]
async fn commands_that_come_while_the_log_is_busy_share_the_next_batch() {
    let (store, threads, shared) = start_with(1);
    let first = propose(&store, &shared, 1, put("a", "one")).await;
    let second = propose(&store, &shared, 1, put("b", "two")).await;
    let third = propose(&store, &shared, 1, put("b", "three")).await;
    while store.proposals_pending() < 2 {
        assert_eq!(shared.batches(), 1, "a second batch was appended");
        tokio::task::yield_now().await;
    }
    shared.complete();
    assert_eq!(previous(first.await.unwrap()), (2, None));
    shared.held(1).await;
    shared.complete();
    assert_eq!(previous(second.await.unwrap()), (3, None));
    assert_eq!(previous(third.await.unwrap()), (4, Some("two".into())));
    assert_eq!(shared.batches(), 0);
    stop(threads).await;
}

#[tokio::test]
async fn a_log_that_takes_no_batch_holds_up_neither_the_size_nor_the_removal_of_garbage() {
    let (store, threads, shared) = start_with(1);
    for value in ["one", "two"] {
        let put = propose(&store, &shared, 1, put("a", value)).await;
        shared.complete();
        put.await.unwrap().unwrap();
    }
    let compaction = propose(&store, &shared, 1, Command::Compact { revision: 3 }).await;
    let held = queue(&store, 2, put("a", "three")).await;
    shared.complete();
    compaction.await.unwrap().unwrap();
    shared.held(1).await;
    let waiting = queue(&store, 2, put("a", "four")).await;
    // The compacted rows are needed until the hash of the compaction has been computed.
    store.compacted_at(3).unwrap().hash.await.unwrap();
    store.defragment().await.unwrap();
    assert_eq!(store.size().await.unwrap().allocated, 1 << 40);
    assert!(!held.is_finished() && !waiting.is_finished());
    shared.complete();
    held.await.unwrap().unwrap();
    shared.held(1).await;
    shared.complete();
    waiting.await.unwrap().unwrap();
    stop(threads).await;
}

#[tokio::test]
async fn commands_of_lost_batches_take_effect_once_and_their_clients_only_wait() {
    let (store, threads, shared) = start();
    let first = propose(&store, &shared, 1, put("a", "one")).await;
    let second = propose(&store, &shared, 2, put("a", "two")).await;
    shared.lose();
    // Both commands are now retried in one batch.
    shared.held(1).await;
    assert_eq!(store.view().revision, 1);
    shared.complete();
    assert_eq!(previous(first.await.unwrap()), (2, None));
    assert_eq!(previous(second.await.unwrap()), (3, Some("one".into())));
    assert_eq!(store.view().get(b"a").unwrap().version, 2);
    stop(threads).await;
}

#[tokio::test]
async fn clients_learn_when_the_outcome_of_their_batch_stays_unknown() {
    let (store, threads, shared) = start();
    let first = propose(&store, &shared, 1, put("a", "one")).await;
    let second = propose(&store, &shared, 2, put("a", "two")).await;
    let third = propose(&store, &shared, 3, put("a", "three")).await;
    shared.complete();
    assert_eq!(previous(first.await.unwrap()), (2, None));
    shared.change(|inner| inner.drop_all(Event::Unresolved));
    for unknown in [second, third] {
        let outcome = unknown.await.unwrap();
        assert!(matches!(outcome, Err(ProposeError::Apply(ApplyError::Unresolved))), "{outcome:?}");
    }
    // The store continues from the last state that is known to be durable.
    let next = propose(&store, &shared, 1, put("a", "four")).await;
    shared.complete();
    assert_eq!(previous(next.await.unwrap()), (3, Some("one".into())));
    stop(threads).await;
}

#[tokio::test]
async fn a_request_that_comes_twice_takes_effect_once() {
    // The sender has lost its connection and sent the request again, so two copies wait in the queue. The original can arrive
    // after the retry.
    for order in [[false, true], [true, false]] {
        let (store, threads, shared) = start_with(1);
        let before = propose(&store, &shared, 1, put("other", "")).await;
        let one = queue_forwarded(&store, 2, put("a", "one"), forwarded(order[0])).await;
        let two = queue_forwarded(&store, 3, put("a", "one"), forwarded(order[1])).await;
        shared.complete_until(before).await.unwrap();
        assert_eq!(previous(shared.complete_until(one).await), (3, None));
        let refused = shared.complete_until(two).await;
        assert!(matches!(refused, Err(ProposeError::Apply(ApplyError::NotNow(_)))), "{refused:?}");
        // The sender asks again, and now the reply is known.
        let again = queue_forwarded(&store, 1, put("a", "one"), forwarded(true)).await;
        assert_eq!(previous(shared.complete_until(again).await), (3, None));
        assert_eq!(store.view().get(b"a").unwrap().version, 1);
        stop(threads).await;
    }
}

#[tokio::test]
async fn a_lost_request_that_another_leader_has_served_is_answered_with_its_reply() {
    let (store, threads, shared) = start();
    let task = queue_forwarded(&store, 1, put("a", "one"), forwarded(false)).await;
    shared.held(1).await;
    // Another member was the leader for a moment, and served the same request.
    let mut other = Machine::new(State::default());
    let reply = other.apply(&Caller::Server, &put("a", "one"), &mut Nothing).unwrap();
    other.answered(REQUEST, &reply);
    let batch = other.take_effects().batch;
    shared.change(|inner| {
        inner.drop_all(Event::Lost);
        inner.others.push(batch.clone());
        inner.events.push(Event::Absorb { index: 1, batch });
    });
    assert_eq!(previous(shared.complete_until(task).await), (2, None));
    assert_eq!(store.view().get(b"a").unwrap().version, 1);
    stop(threads).await;
}

#[tokio::test]
async fn only_the_command_whose_effects_are_too_large_is_refused() {
    const COMMANDS: usize = 9;
    const LARGE: usize = 6;
    let (store, threads, shared) = start_with(1);
    shared.change(|inner| inner.batch_bytes_max = Some(10_000));
    let mut tasks = vec![propose(&store, &shared, 1, put("a", "0")).await];
    for n in 1..=COMMANDS {
        let value = if n == LARGE { "x".repeat(20_000) } else { n.to_string() };
        tasks.push(queue(&store, n + 1, put("a", &value)).await);
    }
    for (n, task) in tasks.into_iter().enumerate() {
        let outcome = shared.complete_until(task).await;
        if n == LARGE {
            assert!(matches!(outcome, Err(ProposeError::Apply(ApplyError::TooLarge))), "{outcome:?}");
        } else {
            let before = if n == LARGE + 1 { n.checked_sub(2) } else { n.checked_sub(1) };
            let revision = if n > LARGE { n + 1 } else { n + 2 };
            assert_eq!(previous(outcome), (revision as i64, before.map(|n| n.to_string().into())));
        }
    }
    stop(threads).await;
}

#[tokio::test]
async fn a_batch_is_full_when_its_rows_are_large_however_small_the_commands_are() {
    const COMMANDS: usize = 20;
    let (store, threads, shared) = start_with(1);
    let large = queue(&store, 1, put("a", &"x".repeat(1 << 20))).await;
    shared.complete_until(large).await.unwrap();
    let first = propose(&store, &shared, 1, put("other", "")).await;
    // Each command is small, but writes the large old value again.
    let keep = PutRequest { key: "a".into(), ignore_value: true, ..PutRequest::default() };
    let mut tasks = vec![first];
    for n in 1..=COMMANDS {
        tasks.push(queue(&store, n + 1, Command::Put(keep.clone())).await);
    }
    shared.complete();
    shared.held(1).await;
    let rows = shared.inner.lock().unwrap().pending[0].1.rows.len();
    assert!((2..=8).contains(&rows), "{rows} MiB in one batch");
    for task in tasks {
        shared.complete_until(task).await.unwrap();
    }
    stop(threads).await;
}

#[tokio::test]
async fn every_compaction_gets_its_hash_whatever_this_machine_does() {
    let (store, threads, shared) = start_with(1);
    let mut tasks = vec![propose(&store, &shared, 1, put("a", "0")).await];
    for n in 1..10 {
        tasks.push(queue(&store, n + 1, put("a", "1")).await);
    }
    // All these compactions go into one batch.
    for revision in 2..10 {
        tasks.push(queue(&store, 9 + revision as usize, Command::Compact { revision }).await);
    }
    for task in tasks {
        shared.complete_until(task).await.unwrap();
    }
    for revision in 2..10 {
        let compacted = store.compacted_at(revision).expect("the revision was compacted");
        assert_eq!(compacted.compact_revision, if revision == 2 { -1 } else { revision - 1 });
        compacted.hash.await.expect("there is a hash");
    }
    stop(threads).await;
}

#[tokio::test]
async fn batches_of_other_processes_are_absorbed_and_commands_are_refused_while_another_leads() {
    let (store, threads, shared) = start();
    // Another process evaluates two commands on its own state.
    let mut other = Machine::new(State::default());
    for command in [put("a", "one"), put("b", "two"), Command::LeaseGrant { id: 7, ttl: 60 }] {
        other.apply(&Caller::Server, &command, &mut Nothing).unwrap();
    }
    let batch = other.take_effects().batch;
    shared.change(|inner| {
        inner.leader = Some(NotNow::Leader(5));
        inner.others.push(batch.clone());
        inner.events.push(Event::Absorb { index: 1, batch });
    });
    let refused = store.propose(Caller::Server, put("c", "three")).await;
    assert!(
        matches!(refused, Err(ProposeError::Apply(ApplyError::NotNow(NotNow::Leader(5))))),
        "{refused:?}"
    );
    let view = store.view();
    assert_eq!((view.revision, view.keys(), view.lease(7).unwrap().ttl), (3, 2, 60));
    assert_eq!(store.stored_values(&[view.get(b"b").unwrap()]).unwrap(), ["two"]);
    assert_eq!(store.lessor().ids(), [7]);
    // This process leads from now on.
    shared.change(|inner| inner.leader = None);
    let task = propose(&store, &shared, 1, put("b", "three")).await;
    shared.complete();
    assert_eq!(previous(task.await.unwrap()), (4, Some("two".into())));
    stop(threads).await;
}

/// A source of values for a store in which no command reads a value.
struct Nothing;

impl Values for Nothing {
    type Error = ReadError;

    fn load(&mut self, versions: &[Version]) -> Result<Vec<Bytes>, ReadError> {
        assert!(versions.is_empty());
        Ok(Vec::new())
    }
}

/// Returns a command that puts a key again if the key's version is still `version`.
fn increment(version: i64) -> Command {
    let unchanged = Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Version as i32,
        key: "counter".into(),
        target_union: Some(TargetUnion::Version(version)),
        ..Compare::default()
    };
    let put = PutRequest { key: "counter".into(), ..PutRequest::default() };
    let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
    Command::Txn(TxnRequest { compare: vec![unchanged], success, failure: Vec::new() }.into())
}

#[tokio::test]
async fn nothing_is_done_twice_or_lost_whatever_happens_to_the_batches() {
    const CLIENTS: usize = 8;
    const INCREMENTS: usize = 40;
    let seed = 20_261_217;
    let mut random = StdRng::seed_from_u64(seed);
    let (store, threads, shared) = start();
    let clients = (0..CLIENTS).map(|_| {
        let store = store.clone();
        tokio::spawn(async move {
            let mut done = 0;
            while done < INCREMENTS {
                let version = store.view().get(b"counter").map_or(0, |counter| counter.version);
                let reply = store.propose(Caller::Server, increment(version)).await.unwrap();
                let Reply::Txn(response) = reply else { panic!("{reply:?}") };
                done += usize::from(response.succeeded);
            }
        })
    });
    let clients: Vec<_> = clients.collect();
    let (mut completed, mut lost) = (0, 0);
    while !clients.iter().all(JoinHandle::is_finished) {
        if shared.inner.lock().unwrap().pending.is_empty() || random.random_range(0..4) == 0 {
            tokio::task::yield_now().await;
        } else if random.random_range(0..5) == 0 {
            shared.lose();
            lost += 1;
        } else {
            shared.complete();
            completed += 1;
        }
    }
    for client in clients {
        client.await.unwrap();
    }
    let view = store.view();
    assert_eq!(view.get(b"counter").unwrap().version, (CLIENTS * INCREMENTS) as i64, "seed {seed}");
    assert_eq!(view.revision, 1 + (CLIENTS * INCREMENTS) as i64);
    assert!(completed > 10 && lost > 10, "{completed} batches completed, {lost} times lost");
    stop(threads).await;
}
