//! Ends a move on one controller: finds out whether the cluster has switched, and continues with the old store or the new one.
//!
//! The move record in the old store decides this. But the old store stops after a switch. A controller that has missed the switch
//! can therefore also read the decision from the record in the new store. `recovery` asks both stores in the same way when a
//! controller starts.

use std::future::pending;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures::future::OptionFuture;
use kine_rs::backend::SqlHealth;
use tokio::time::{sleep, timeout};
use worker::status::problems::{Reporter, Severity};

use super::decide::{self, OldStore};
use super::site::{Route, Site};
use super::{DRAIN_WITHIN, Keeper, files, note, stop_etcd};
use crate::config::{self, Datastore, StorageType};
use crate::datastore::moves::{Moves, Switch, Target};
use crate::datastore::store::Store;
use crate::operation::move_record::{Board, MoveRecord, MoveState, Report, Step, database};
use crate::operation::turns::{self, Patience};
use crate::os::failure_log::FailureLog;
use crate::os::fault;

const ASK_AGAIN_AFTER: Duration = Duration::from_millis(100);
const SHOWN_AFTER: Duration = Duration::from_secs(5);
/// Time limit for fencing (blocking all writes to) an old store on a server, which keeps running after the move. Fencing matters
/// less for a raft group, because its members stop and their files are renamed.
const FENCE_SERVER_WITHIN: Duration = Duration::from_secs(60);
/// Time for the first attempt to fence the old store. It is short, because the clients are waiting.
const FENCE_WITHIN: Duration = Duration::from_millis(500);
/// Members restart one at a time. A member that has not finished its restart after this time is skipped.
const TURN_WITHIN: Duration = Duration::from_secs(20);

impl Keeper {
    /// Continues with the old or the new store, depending on the result of the move `id`. If that move is still in flight, it is
    /// ended as failed, with `reason`.
    pub(super) async fn conclude(&mut self, id: u64, reason: String) -> Result<()> {
        let switch = Moves::read(&self.site.paths)?.switch;
        if switch.is_none() {
            // Tell the other controllers first that the move has ended. Wait only briefly for that write, because the copy may have
            // filled the old store's disk.
            timeout(super::LOOK_AGAIN_AFTER, Board::of(self.store.channel()).end(id, reason.clone()))
                .await
                .ok();
            self.new.close().await;
            files::discard_copy(&self.site.paths)?;
        }
        let has_switched = tokio::select! {
            has_switched = ask_old(&self.store, id, &reason) => has_switched,
            () = ask_new(&self.site, self.new.open.as_ref(), switch.as_ref()) => true,
        };
        let Some(switch) = switch.filter(|_| has_switched) else {
            // If the cluster has switched without this controller, serve no clients. The controller stops when it next reads the
            // move record.
            if !has_switched {
                self.store.serve(&mut self.socket)?;
            }
            self.new.close().await;
            Moves::update(&self.site.paths, |moves| moves.switch = None)?;
            return files::discard_copy(&self.site.paths);
        };
        let was_local = self.site.is_local()?;
        fault::step("fence the old store")?;
        // Block writes to the old store before recording the switch, because afterwards no start opens the old store again.
        let is_fenced = fence(&self.store, FENCE_WITHIN).await;
        fault::step("note the switch")?;
        record_switch(&mut self.site, switch)?;
        let mut old =
            std::mem::replace(&mut self.store, self.new.open.take().context("the new store is not open")?);
        self.store.own().inspect(|(own, _)| own.lessor().set_mirror(false, Instant::now()));
        fault::step("serve the new store")?;
        let board = Board::of(self.store.channel());
        let arrive = async {
            // Set the move's state to `Arrived` before serving clients, so that no backup contains a move in flight.
            until_ok(|| board.advance(id, MoveState::Arrived)).await;
            tracing::info!("moving the datastore: the clients use the new store");
            self.store.serve(&mut self.socket)
        };
        tokio::join!(arrive, OptionFuture::from((!is_fenced && !was_local).then(|| fence_server(&old)))).0?;
        fault::step("stop the old store")?;
        old.stop().await;
        drop(old);
        stop_etcd(&mut self.etcd).await;
        if !self.site.is_local()? {
            files::complete_switch(&self.site.paths)?;
            return self.serve();
        }
        // A new store on the local disk must restart, to take over the old store's directory and port.
        self.wait_for_turn(&board).await;
        self.socket.drain(DRAIN_WITHIN).await;
        self.store.stop().await;
        files::complete_switch(&self.site.paths)?;
        fault::step("reopen the new store")?;
        self.store = self.site.open(None, SqlHealth::default(), &mut self.etcd).await?;
        self.serve()
    }

    async fn wait_for_turn(&self, board: &Board) {
        let own = self.site.name();
        let look = || async { decide::queue(&until_ok(|| board.read()).await.reports, Step::Done, &own) };
        turns::wait(&own, Patience { turn_within: TURN_WITHIN, look_every: ASK_AGAIN_AFTER }, look).await;
    }

    /// Reports in the new store that this controller has finished the move. The call can be repeated.
    pub(super) async fn report_arrival(&self, board: &Board, id: u64) -> Result<()> {
        board.advance(id, MoveState::Arrived).await?;
        let name = self.site.name();
        if board.read().await?.reports.get(&name).is_some_and(|own| own.step == Step::Done) {
            return Ok(());
        }
        if let (Datastore::Raft { peer_address, .. }, Some((_, members))) =
            (self.site.datastore()?, self.store.own())
        {
            members.wait_until_voter(&config::peer_url(&peer_address)).await;
        }
        Moves::update(&self.site.paths, |moves| moves.interim_port = None)?;
        tracing::info!("the datastore has moved to {}", self.site.place()?);
        fault::step("report the arrival")?;
        board.report(&name, &Report { id, step: Step::Done, ..Report::default() }).await
    }
}

/// Ends the move as failed, unless the cluster has already switched to the new store. Returns true if the cluster has switched.
pub(super) async fn ask_old(old: &Store, id: u64, reason: &str) -> bool {
    let board = Board::of(old.channel());
    let Some(record) = until_ok(|| board.end(id, reason.to_owned())).await else { return false };
    if let (true, MoveState::Failed(reason)) = (record.id == id, &record.state) {
        tracing::warn!("the datastore was not moved: {reason}");
    }
    decide::old_store_shows_switch(&record, id)
}

/// Completes if the new store shows that the cluster uses it.
pub(super) async fn ask_new(site: &Site, new: Option<&Store>, switch: Option<&Switch>) {
    let Some(switch) = switch else { return pending().await };
    let database = switch.target.datastore(&site.spec.storage, &site.paths).ok().as_ref().and_then(database);
    let mut failures = FailureLog::new("cannot ask the new store whether the cluster has switched to it");
    let waiting = Reporter::new("datastore");
    let begun = Instant::now();
    loop {
        if begun.elapsed() > SHOWN_AFTER {
            waiting.report(
                Severity::NotReady,
                "was being moved, and it is not known whether the cluster has switched to the new storage. Neither the old nor the \
                 new storage has confirmed the result",
                "start the other controllers, and the servers of both stores",
            );
        }
        let record = match (new, &database) {
            (Some(new), _) => Board::of(new.channel()).record().await,
            (None, Some(database)) => MoveRecord::in_database(database).await,
            (None, None) => Ok(None),
        };
        if note(&mut failures, record)
            .flatten()
            .is_some_and(|record| decide::new_store_shows_switch(&record, switch))
        {
            return;
        }
        sleep(ASK_AGAIN_AFTER).await;
    }
}

/// Records that the new store is in use, in one write.
pub(super) fn record_switch(site: &mut Site, switch: Switch) -> Result<()> {
    let old = site.datastore()?;
    let place = site.place()?;
    let old_database = database(&old).map(|_| Target::of(StorageType::Kine, site.spec.storage.kine.as_ref()));
    site.spec.storage = switch.target.applied_to(&site.spec.storage);
    if matches!(old, Datastore::ExternalEtcd(_)) {
        site.route.send_replace(Route::Socket);
    }
    let old = OldStore { place, database: old_database };
    Ok(Moves::update(&site.paths, |moves| decide::note_switch(moves, switch, old))?)
}

async fn fence(old: &Store, limit: Duration) -> bool {
    let board = Board::of(old.channel());
    timeout(limit, until_ok(|| board.fence())).await.is_ok()
}

pub(super) async fn fence_server(old: &Store) {
    if !fence(old, FENCE_SERVER_WITHIN).await {
        tracing::warn!(
            "the old store is unreachable, so it may still accept writes: make sure that no other program uses the old store"
        );
    }
}

/// Repeats `ask` until it succeeds. There is no time limit, because the controller can do nothing else without a store.
async fn until_ok<T, F: Future<Output = Result<T>>>(ask: impl Fn() -> F) -> T {
    let mut failures = FailureLog::new("the move of the datastore cannot continue yet");
    loop {
        if let Some(answer) = note(&mut failures, ask().await) {
            return answer;
        }
        sleep(ASK_AGAIN_AFTER).await;
    }
}
