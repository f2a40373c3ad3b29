//! The end of a move on one controller: it finds out whether the switch has happened, and goes on with the old store or the new one.
//!
//! The old store decides. It stops after a switch, so the new one repeats the decision for a controller that has missed it.

use std::future::pending;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures::future::OptionFuture;
use kine_rs::backend::SqlHealth;
use tokio::time::{sleep, timeout};
use worker::host::causes::with_causes;
use worker::status::problems::{Reporter, Severity};
use worker::supervise::Group;

use super::copy::{NewStore, Origin};
use super::decide::{self, OldStore};
use super::site::{Route, Site};
use super::{DRAIN_WITHIN, Keeper, files, note, stop_etcd};
use crate::config::{self, Datastore, StorageType};
use crate::datastore::DatastoreError;
use crate::datastore::moves::{Moves, Switch, Target};
use crate::datastore::store::Store;
use crate::operation::move_record::{Board, MoveRecord, MoveState, Report, Step, database};
use crate::operation::turns::{self, Patience};
use crate::os::failure_log::FailureLog;

const ASK_AGAIN_AFTER: Duration = Duration::from_millis(100);
const SHOWN_AFTER: Duration = Duration::from_secs(5);
/// For a server, which outlives the move. The members of a group stop, and their files get other names.
const FENCE_SERVER_WITHIN: Duration = Duration::from_secs(60);
/// While the clients wait.
const FENCE_WITHIN: Duration = Duration::from_millis(500);
/// Time for the other controllers to tell the new store of a switch that has just happened.
const ARRIVAL_WITHIN: Duration = Duration::from_secs(5);
/// Time for each member before this one to restart.
const TURN_WITHIN: Duration = Duration::from_secs(20);

impl Keeper {
    /// `reason` ends the move if it is still in flight.
    pub(super) async fn conclude(&mut self, id: u64, reason: String) -> Result<()> {
        let switch = Moves::read(&self.site.paths)?.switch;
        if switch.is_none() {
            // The others learn it first, but the copy may have filled the old store's disk.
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
            // Without this controller, the next look at the record stops it.
            if !has_switched {
                self.store.serve(&mut self.socket)?;
            }
            self.new.close().await;
            Moves::update(&self.site.paths, |moves| moves.switch = None)?;
            return files::discard_copy(&self.site.paths);
        };
        let was_local = self.site.is_local()?;
        // After the decision, no start comes back to the old store.
        let is_fenced = fence(&self.store, FENCE_WITHIN).await;
        record_switch(&mut self.site, switch)?;
        let mut old =
            std::mem::replace(&mut self.store, self.new.open.take().context("the new store is not open")?);
        self.store.own().inspect(|(own, _)| own.lessor().set_mirror(false, Instant::now()));
        let board = Board::of(self.store.channel());
        let arrive = async {
            // First, so that no backup has a move in flight.
            until_ok(|| board.advance(id, MoveState::Arrived)).await;
            tracing::info!("moving the datastore: the clients use the new store");
            self.store.serve(&mut self.socket)
        };
        tokio::join!(arrive, OptionFuture::from((!is_fenced && !was_local).then(|| fence_server(&old)))).0?;
        old.stop().await;
        drop(old);
        stop_etcd(&mut self.etcd).await;
        if !self.site.is_local()? {
            files::complete_switch(&self.site.paths)?;
            return self.serve();
        }
        // A store on this disk restarts, in the old one's directory and on its port.
        self.wait_for_turn(&board).await;
        self.socket.drain(DRAIN_WITHIN).await;
        self.store.stop().await;
        files::complete_switch(&self.site.paths)?;
        self.store = self.site.open(None, SqlHealth::default(), &mut self.etcd).await?;
        self.serve()
    }

    async fn wait_for_turn(&self, board: &Board) {
        let own = self.site.name();
        let look = || async { decide::queue(&until_ok(|| board.read()).await.reports, Step::Done, &own) };
        turns::wait(&own, Patience { turn_within: TURN_WITHIN, look_every: ASK_AGAIN_AFTER }, look).await;
    }

    /// The last step, in the new store. It can be repeated.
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
        board.report(&name, &Report { id, step: Step::Done, ..Report::default() }).await
    }
}

/// At a start: waits for the outcome of a switch that was in flight.
pub async fn recover(site: &mut Site, etcd: &mut Group) -> Result<()> {
    let Some(switch) = Moves::read(&site.paths)?.switch else { return Ok(()) };
    let mut new = NewStore::default();
    let mut old = None;
    let failed = |error: anyhow::Error| tracing::warn!("{}", with_causes(&*error));
    if let Datastore::Raft { .. } = switch.target.datastore(&site.spec.storage, &site.paths)? {
        new.open(site, &switch.target, switch.peer_port, Origin::Existing).await.map_err(failed).ok();
    }
    let reason = format!("{} has restarted meanwhile", site.name());
    let was_local = site.is_local()?;
    // A server may be gone for good, so only that is opened while the new store is asked.
    if was_local {
        old = Some(site.open(None, SqlHealth::default(), etcd).await?);
    }
    let of_old = async {
        loop {
            match &old {
                Some(old) => return Ok(ask_old(old, switch.id, &reason).await),
                None => match site.open(None, SqlHealth::default(), etcd).await {
                    Ok(store) => old = Some(store),
                    // k0s.yaml names the new store already, so the old one cannot be asked.
                    Err(error) if error.downcast_ref().is_some_and(DatastoreError::is_unfinished_copy) => {
                        sleep(ARRIVAL_WITHIN).await;
                        return Err(error);
                    }
                    Err(error) => failed(error),
                },
            }
            sleep(super::LOOK_AGAIN_AFTER).await;
        }
    };
    let has_switched = tokio::select! {
        has_switched = of_old => has_switched?,
        () = ask_new(site, new.open.as_ref(), Some(&switch)) => true,
    };
    // The configured store may be the new one, which must not get the fence.
    let is_new =
        |store: &Store| store.own().is_some_and(|(own, _)| own.identity().cluster_id == switch.cluster_id);
    if let Some(old) = old.as_ref().filter(|old| has_switched && !was_local && !is_new(old)) {
        fence_server(old).await;
    }
    match has_switched {
        true => record_switch(site, switch)?,
        false => Moves::update(&site.paths, |moves| moves.switch = None)?,
    }
    if let Some(mut old) = old {
        old.stop().await;
    }
    new.close().await;
    if has_switched {
        stop_etcd(etcd).await;
    }

    files::complete_switch(&site.paths)
}

/// Ends the move unless it has switched, and returns whether it has.
async fn ask_old(old: &Store, id: u64, reason: &str) -> bool {
    let board = Board::of(old.channel());
    let Some(record) = until_ok(|| board.end(id, reason.to_owned())).await else { return false };
    if let (true, MoveState::Failed(reason)) = (record.id == id, &record.state) {
        tracing::warn!("the datastore was not moved: {reason}");
    }
    decide::old_store_shows_switch(&record, id)
}

/// Completes if the new store shows that the cluster uses it.
async fn ask_new(site: &Site, new: Option<&Store>, switch: Option<&Switch>) {
    let Some(switch) = switch else { return pending().await };
    let database = switch.target.datastore(&site.spec.storage, &site.paths).ok().as_ref().and_then(database);
    let mut failures = FailureLog::new("cannot ask the new store whether the move has switched");
    let waiting = Reporter::new("datastore");
    let begun = Instant::now();
    loop {
        if begun.elapsed() > SHOWN_AFTER {
            waiting.report(
                Severity::NotReady,
                "was being moved, and neither the old store nor the new one has confirmed whether the move has switched",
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
fn record_switch(site: &mut Site, switch: Switch) -> Result<()> {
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

async fn fence_server(old: &Store) {
    if !fence(old, FENCE_SERVER_WITHIN).await {
        tracing::warn!(
            "the old store is unreachable, so it may lack its fence: keep programs other than this k0s from using it"
        );
    }
}

/// Without a store there is nothing else to do.
async fn until_ok<T, F: Future<Output = Result<T>>>(ask: impl Fn() -> F) -> T {
    let mut failures = FailureLog::new("the move of the datastore waits");
    loop {
        if let Some(answer) = note(&mut failures, ask().await) {
            return answer;
        }
        sleep(ASK_AGAIN_AFTER).await;
    }
}
