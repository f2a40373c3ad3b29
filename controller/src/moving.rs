//! Keeps a controller's datastore, and moves it to another storage while the cluster runs.
//!
//! ```text
//! check ─► copy a snapshot ─► mirror the changes, compare ─► all open the new store ─► all hold their clients ─► mark ─► switch ─► retire
//! ```
//! Invariant: the mark is written after every controller has closed its clients' connections, and the switch after the new store has
//! everything up to the mark. So it has all that any client has seen. The switch is one conditional write to the old store; until then any
//! controller can end the move by another one. `record` is what the controllers share, `attempt` has the steps before the switch, and
//! `outcome` those after it.

mod attempt;
mod checks;
mod copy;
mod etcd_child;
pub mod files;
mod leftover;
mod mirror;
mod outcome;
pub mod prune;
mod site;
mod team;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Result, bail};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};
use worker::host::causes::with_causes;
use worker::status::problems::{Reporter, Severity};
use worker::supervise::Group;

use self::copy::NewStore;
pub use self::site::{Route, Site};
use crate::config::{Datastore, DatastoreKind};
use crate::datastore::members::Place;
use crate::datastore::moves::Moves;
use crate::datastore::socket::Socket;
use crate::datastore::store::Store;
use crate::datastore::{InUse, existing};
use crate::operation::move_record::{Board, MoveRecord, MoveState};

/// A start does not wait longer for an external etcd, whose fence protects it from writes.
const FIRST_LOOK_WITHIN: Duration = Duration::from_secs(3);
const LOOK_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// An external etcd that keeps refusing k0s logs each look.
const LOOK_AGAIN_MAX: Duration = Duration::from_secs(300);
/// Time for the requests in flight when clients are held.
const DRAIN_WITHIN: Duration = Duration::from_secs(2);

pub struct Keeper {
    site: Site,
    socket: Socket,
    store: Store,
    /// During a move.
    new: NewStore,
    /// Runs the member of upstream's etcd.
    etcd: Group,
    published: watch::Sender<InUse>,
    unfinished: Reporter,
}

impl Keeper {
    /// When this returns, kube-apiserver can connect.
    pub async fn start(
        mut site: Site,
        place: Option<Place>,
        mut etcd: Group,
        published: watch::Sender<InUse>,
    ) -> Result<Keeper> {
        outcome::recover(&mut site, &mut etcd).await?;
        files::discard_copy(&site.paths)?;
        let health = published.borrow().health.clone();
        let store = site.open(place, health, &mut etcd).await?;
        let socket = Socket::bind(&site.paths, &site.accounts)?;
        let mut keeper = Keeper {
            site,
            socket,
            store,
            new: NewStore::default(),
            etcd,
            published,
            unfinished: Reporter::new("datastore"),
        };
        // No move begins without every member of a group, but others cannot know of each controller of a server.
        if !keeper.site.is_local()? {
            let board = Board::of(keeper.store.channel());
            if let Ok(Ok(Some(record))) = timeout(FIRST_LOOK_WITHIN, board.record()).await
                && !keeper.has_switched(&record)?
            {
                let reason = format!("{} has started meanwhile", keeper.site.name());
                keeper.refuse_if_left(board.end(record.id, reason).await?)?;
            }
        }
        if Moves::in_use(&keeper.site.paths).is_some() && keeper.site.is_configured()? {
            Moves::update(&keeper.site.paths, |moves| moves.in_use = None)?;
        }
        keeper.serve()?;
        Ok(keeper)
    }

    /// Completes when the datastore has ended: by itself, or because `stop` was sent the time that requests in flight may take.
    pub async fn run(mut self, stop: oneshot::Receiver<Duration>) {
        tokio::select! {
            Ok(grace) = stop => self.socket.drain(grace).await,
            Err(error) = Box::pin(self.follow_moves()) => {
                tracing::error!("{}", with_causes(&*error));
                self.socket.drain(Duration::ZERO).await;
            }
        }
        self.store.stop().await;
        // etcd waits for its connections.
        drop(self.store);
        stop_etcd(&mut self.etcd).await;
    }

    /// Lets the clients in, and tells the rest of the controller which store they get.
    fn serve(&mut self) -> Result<()> {
        self.store.serve(&mut self.socket)?;
        self.published.send_replace(self.store.in_use.clone());
        match Moves::in_use(&self.site.paths) {
            _ if self.store.in_use.is_upstream => self.unfinished.report(
                Severity::Warning,
                "is still upstream's etcd, so the move is not finished",
                "when all controllers run this k0s, run `k0s datastore move --to raft` on one",
            ),
            Some(target) if !self.site.is_configured()? => self.unfinished.report(
                Severity::Warning,
                format!("has moved to {}, and k0s was started with another storage", target.kind),
                format!("{}; then restart k0s", target.remedy()),
            ),
            _ => self.unfinished.resolve(),
        }
        Ok(())
    }

    async fn follow_moves(&mut self) -> Result<Infallible> {
        loop {
            let record = tokio::select! {
                record = self.next_move() => record?,
                () = self.store.ended() => bail!("the datastore has ended"),
            };
            let in_flight = Reporter::new("datastore");
            in_flight.show(
                Severity::Warning,
                (!record.is_dry_run).then(|| format!("is being moved to {}", record.to)),
                "",
            );
            let Keeper { site, socket, store, new, .. } = self;
            let failure = attempt::take_part(&record, site, store, socket, new).await.err();
            let reason = failure.map(|error| format!("{}: {}", self.site.name(), with_causes(&*error)));
            drop(in_flight);
            self.conclude(record.id, reason.unwrap_or_default()).await?;
        }
    }

    async fn next_move(&self) -> Result<MoveRecord> {
        let board = &Board::of(self.store.channel());
        let mut pause = LOOK_AGAIN_AFTER;
        loop {
            if let Ok(seen) = board.read().await {
                pause = LOOK_AGAIN_AFTER;
                let is_settled = match seen.record {
                    Some(record) if self.has_switched(&record)? => {
                        self.report_arrival(board, record.id).await.is_ok()
                    }
                    Some(record) if record.state.is_in_flight() => return Ok(record),
                    record => self.refuse_if_left(record).map(|()| true)?,
                };
                if is_settled && board.changed(seen.revision).await.is_ok() {
                    continue;
                }
            }
            sleep(pause).await;
            if self.store.in_use.datastore.kind() == DatastoreKind::ExternalEtcd {
                pause = (pause + pause / 8).min(LOOK_AGAIN_MAX);
            }
        }
    }

    /// True if this controller has come to its store by that move.
    fn has_switched(&self, record: &MoveRecord) -> Result<bool> {
        Ok(record.state != MoveState::Switched && Moves::read(&self.site.paths)?.last == Some(record.id))
    }

    fn refuse_if_left(&self, record: Option<MoveRecord>) -> Result<()> {
        let Some(record) = record.filter(|record| record.state == MoveState::Switched) else { return Ok(()) };
        let Site { paths, spec, .. } = &self.site;
        let target = record.secrets(paths).map(|secrets| secrets.target).ok();
        let kind = target.as_ref().and_then(|target| target.datastore(&spec.storage, paths).ok());
        let then = match kind.as_ref().map(Datastore::kind) {
            Some(DatastoreKind::Postgres | DatastoreKind::Mysql) => {
                format!("remove {}", existing::mark(paths).display())
            }
            _ => "join again with an empty data directory".to_owned(),
        };
        bail!(
            "the cluster has moved from {} to {}: {}; then {then}",
            self.site.place()?,
            record.to,
            target.map_or("configure that".to_owned(), |target| target.remedy())
        )
    }
}

async fn stop_etcd(etcd: &mut Group) {
    // Unlike `stop`, this also takes it out of the status.
    if let Err(error) = etcd.apply(Vec::new()).await {
        tracing::error!("{error}");
    }
}
