//! Runs the controller's datastore, and moves it to another storage on request while the cluster runs.
//!
//! ```text
//! check ─► copy a snapshot ─► mirror the changes, compare ─► all open the new store ─► all hold their clients ─► mark ─► switch ─► retire
//! ```
//! The *mark* is the last write to the old store that is copied to the new one. The *switch* is one conditional write to the old
//! store, after which the new store counts. Until then, any controller can end the move with another conditional write.
//! Afterwards the old store is *fenced*: an alarm makes it refuse all writes.
//!
//! Invariant: the mark is written after every controller has closed its clients' connections, and the switch after the new store
//! has everything up to the mark. So the new store has every write that any client has seen.
//!
//! | module | job |
//! |---|---|
//! | `begin` | Checks whether a move may begin, and writes its record (`operation::move_record`). |
//! | `attempt`, `outcome` | One controller's steps before the switch, and after it. |
//! | `checks`, `agreement`, `limits` | Before the copy, check each machine, the members' data, and the two stores' limits. |
//! | `recovery` | The start of a controller that has missed a switch. |
//! | `rollback` | Returns to the old data, until that is pruned. |
//! | `decide`, `roll_call` | The decisions in those steps. Pure. |
//! | `prune`, `export` | `prune` removes the data that a move has left. `export` saves the data for upstream's etcd. |

mod agreement;
mod attempt;
pub mod begin;
mod checks;
mod copy;
mod decide;
mod etcd_child;
pub mod export;
pub mod files;
mod leftover;
mod limits;
mod mirror;
mod outcome;
pub mod prune;
mod recovery;
mod roll_call;
pub mod rollback;
mod site;
mod team;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use futures::future::try_join;
use kine_rs::backend::SqlHealth;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};
use worker::host::causes::with_causes;
use worker::status::problems::{Reporter, Severity};
use worker::supervise::Group;

use self::copy::NewStore;
use self::decide::Duty;
use self::rollback::Lookout;
pub use self::site::{Route, Site};
use crate::config::{Datastore, DatastoreKind};
use crate::datastore::members::Place;
use crate::datastore::moves::Moves;
use crate::datastore::socket::Socket;
use crate::datastore::store::Store;
use crate::datastore::{InUse, existing};
use crate::operation::move_record::{Board, MoveRecord};
use crate::os::failure_log::FailureLog;

/// How long k0s waits at startup for the record of the last datastore move. With an external etcd, it is safe to start without
/// the record: if the cluster has moved away from that etcd, the etcd refuses all writes.
const FIRST_LOOK_WITHIN: Duration = Duration::from_secs(3);
const LOOK_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// The longest pause between two attempts to read the record. It is long, because an external etcd logs each refused attempt.
const LOOK_AGAIN_MAX: Duration = Duration::from_secs(300);
/// Time for the requests in flight to finish when the clients' connections are closed.
const DRAIN_WITHIN: Duration = Duration::from_secs(2);

pub struct Keeper {
    site: Site,
    socket: Socket,
    store: Store,
    /// The new store, during a move.
    new: NewStore,
    /// The process group that runs the member of upstream's etcd.
    etcd: Group,
    published: watch::Sender<InUse>,
    unfinished: Reporter,
}

impl Keeper {
    /// Starts the datastore. When this returns, kube-apiserver can connect.
    pub async fn start(
        site: Site,
        place: Option<Place>,
        etcd: Group,
        published: watch::Sender<InUse>,
    ) -> Result<Keeper> {
        let lookout = Lookout::new(&site, published.subscribe());
        lookout.check().await?;
        // Opening can wait forever for a store that is lost, so keep checking whether another controller has rolled back.
        tokio::select! {
            keeper = Box::pin(Keeper::open(site, place, etcd, published)) => keeper,
            Err(error) = lookout.run() => Err(error),
        }
    }

    async fn open(
        mut site: Site,
        place: Option<Place>,
        mut etcd: Group,
        published: watch::Sender<InUse>,
    ) -> Result<Keeper> {
        recovery::recover(&mut site, &mut etcd).await?;
        files::discard_copy(&site.paths)?;
        rollback::make_room(&site).await?;
        let health = published.borrow().health.clone();
        let store =
            site.open(place, health, &mut etcd).await.map_err(|error| rollback::offer(error, &site.paths))?;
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
        // A move away from a raft group needs all members. But a move away from a database server or an external etcd may
        // have begun without this controller. If such a move is still in flight, end it. If the cluster has already switched to
        // the new store, change to that store.
        if !keeper.site.is_local()? {
            let board = Board::of(keeper.store.channel());
            if let Ok(Ok(Some(record))) = timeout(FIRST_LOOK_WITHIN, board.record()).await
                && keeper.duty(&record)? != Duty::ReportArrival
            {
                let reason = format!("k0s on {} has started during the move", keeper.site.name());
                if let Some(ended) = board.end(record.id, reason).await?
                    && keeper.duty(&ended)? == Duty::Stop
                {
                    keeper.follow_late(&ended).await?;
                }
            }
        }
        if Moves::in_use(&keeper.site.paths).is_some() && keeper.site.is_configured()? {
            Moves::update(&keeper.site.paths, |moves| moves.in_use = None)?;
        }
        keeper.serve()?;
        Ok(keeper)
    }

    /// Changes to the store that the cluster moved to while this controller was down. If that is not possible, fails with an error
    /// that tells the operator what to do.
    async fn follow_late(&mut self, record: &MoveRecord) -> Result<()> {
        match recovery::follow_late(&mut self.site, &mut self.store, record).await {
            Ok(true) => {}
            Ok(false) => return Err(self.left_behind(record)?),
            Err(error) => {
                tracing::warn!(
                    "cannot change to the storage that the cluster has moved to: {}",
                    with_causes(&*error)
                );
                return Err(self.left_behind(record)?);
            }
        }
        self.store = self.site.open(None, SqlHealth::default(), &mut self.etcd).await?;
        Ok(())
    }

    /// Completes when the datastore has stopped, by itself or on request. `stop` carries the grace period for requests in flight.
    pub async fn run(mut self, stop: oneshot::Receiver<Duration>) {
        let lookout = Lookout::new(&self.site, self.published.subscribe());
        tokio::select! {
            Ok(grace) = stop => self.socket.drain(grace).await,
            Err(error) = Box::pin(try_join(self.follow_moves(), lookout.run())) => {
                tracing::error!("{}", with_causes(&*error));
                self.socket.drain(Duration::ZERO).await;
            }
        }
        self.store.stop().await;
        // Close the connections first, because etcd waits for them before it exits.
        drop(self.store);
        stop_etcd(&mut self.etcd).await;
    }

    /// Starts serving clients, and tells the rest of the controller which store is in use.
    fn serve(&mut self) -> Result<()> {
        self.store.serve(&mut self.socket)?;
        let abandoned = Moves::read(&self.site.paths)?.rollback.and_then(|rollback| rollback.abandoned);
        self.published.send_replace(InUse { abandoned, ..self.store.in_use.clone() });
        match Moves::in_use(&self.site.paths) {
            _ if self.store.in_use.is_upstream => self.unfinished.report(
                Severity::Warning,
                "is still upstream's etcd, so the move is not finished",
                "when all controllers run this k0s, run `k0s datastore move --to raft` on one of them",
            ),
            Some(target) if !self.site.is_configured()? => self.unfinished.report(
                Severity::Warning,
                format!("has moved to {}, but k0s was started with another storage", target.kind),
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
                () = self.store.ended() => bail!("the datastore has stopped"),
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
        let mut failures = FailureLog::new("cannot watch for moves of the datastore");
        let mut late = FailureLog::new("cannot report that this controller uses the new store");
        loop {
            if let Some(seen) = note(&mut failures, board.read().await) {
                pause = LOOK_AGAIN_AFTER;
                let mut done = Ok(());
                if let Some(record) = seen.record {
                    match self.duty(&record)? {
                        Duty::Serve => {}
                        Duty::TakePart => return Ok(record),
                        Duty::ReportArrival => done = self.report_arrival(board, record.id).await,
                        Duty::Stop => return Err(self.left_behind(&record)?),
                    }
                }
                if note(&mut late, done).is_some()
                    && note(&mut failures, board.changed(seen.revision).await).is_some()
                {
                    continue;
                }
            }
            sleep(pause).await;
            if self.store.in_use.datastore.kind() == DatastoreKind::ExternalEtcd {
                pause = (pause + pause / 8).min(LOOK_AGAIN_MAX);
            }
        }
    }

    fn duty(&self, record: &MoveRecord) -> Result<Duty> {
        Ok(decide::duty(record, Moves::read(&self.site.paths)?.last))
    }

    /// The error with which this controller stops if the cluster has switched to a new store without this controller.
    fn left_behind(&self, record: &MoveRecord) -> Result<anyhow::Error> {
        let Site { paths, spec, .. } = &self.site;
        let target = record.secrets(paths).map(|secrets| secrets.target).ok();
        let kind = target.as_ref().and_then(|target| target.datastore(&spec.storage, paths).ok());
        let then = match kind.as_ref().map(Datastore::kind) {
            Some(DatastoreKind::Postgres | DatastoreKind::Mysql) => {
                format!("remove {}", existing::mark(paths).display())
            }
            _ => "join again with an empty data directory".to_owned(),
        };
        Ok(anyhow!(
            "the cluster has moved from {} to {}: {}; then {then}",
            self.site.place()?,
            record.to,
            target.map_or("configure the new storage".to_owned(), |target| target.remedy())
        ))
    }
}

fn note<T>(failures: &mut FailureLog, result: Result<T>) -> Option<T> {
    failures.note(result.map_err(|error| with_causes(&*error)))
}

async fn stop_etcd(etcd: &mut Group) {
    // Unlike `stop`, applying an empty list also removes etcd from the status.
    if let Err(error) = etcd.apply(Vec::new()).await {
        tracing::error!("{error}");
    }
}
