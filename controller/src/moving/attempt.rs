//! One controller's steps in a datastore move, up to the switch to the new store. The future that runs these steps can be dropped
//! at any point, and the module `outcome` then cleans up.

use std::future::pending;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::try_join;
use kine_rs::store::Freshness;
use tokio::sync::watch;
use tokio::time::sleep;

use super::copy::{NewStore, Origin};
use super::mirror::Mirror;
use super::site::{Route, Site};
use super::team::{Team, within};
use super::{DRAIN_WITHIN, checks};
use crate::config::{Datastore, peer_url_at};
use crate::datastore::client::Client;
use crate::datastore::moves::{Moves, Target};
use crate::datastore::socket::Socket;
use crate::datastore::store::Store;
use crate::operation::move_record::{
    self, Board, MoveRecord, MoveState, Report, Secrets, Step, answer, database,
};
use crate::os::blocking::blocking;
use crate::os::failure_log::FailureLog;
use crate::os::fault;
use crate::pki::certificate::CertifiedKey;
use crate::pki::member;

/// The longest time for which clients are made to wait. If the cluster has not switched to the new store by then, the clients use
/// the old store again.
const HOLD_MAX: Duration = Duration::from_secs(4);
const RESTART_WITHIN: Duration = Duration::from_secs(300);
/// The time limit for a store to catch up, and for a member to receive its copy. One second is added for each MiB.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(60);
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(100);

struct Attempt<'a> {
    team: Team<'a>,
    board: Board,
    site: &'a Site,
    old: &'a Store,
    target: Target,
}

/// Returns when this controller has done its part of the move. The stored move record then says whether the cluster has switched
/// to the new store.
pub async fn take_part(
    record: &MoveRecord,
    site: &Site,
    old: &Store,
    socket: &mut Socket,
    new: &mut NewStore,
) -> Result<()> {
    let board = Board::of(old.channel());
    let seen = board.read().await?;
    ensure!(
        seen.cluster_id == record.from,
        "the cluster was restored from a backup that was taken during this move, so the move cannot continue"
    );
    let Secrets { target, ca } = record.secrets(&site.paths)?;
    let own = Report {
        id: record.id,
        peer_address: site.spec.storage.etcd.peer_address.clone(),
        request_bytes_max: Some(site.spec.storage.etcd.request_bytes_max()),
        join_address: Some(site.join_address()),
        ..Report::default()
    };
    let team = Team {
        record,
        begun_at: seen.version,
        name: site.name(),
        own: watch::Sender::new(own),
        all: watch::Sender::default(),
    };
    let attempt = Attempt { team, board, site, old, target };
    tokio::select! {
        Err(error) = attempt.team.exchange(&attempt.board) => Err(error),
        ended = Box::pin(attempt.run(ca, socket, new)) => ended,
    }
}

impl Attempt<'_> {
    async fn run(&self, ca: Option<[String; 2]>, socket: &mut Socket, new: &mut NewStore) -> Result<()> {
        let Attempt { team, board, site, old, target } = self;
        let record = team.record;
        let datastore = target.datastore(&site.spec.storage, &site.paths)?;
        team.until(|all| all.contains_key(&team.name).then_some(())).await;
        fault::step("check this controller")?;
        let size = checks::run(team, site, old.channel(), &datastore).await?;
        if record.is_dry_run {
            return board.advance(record.id, MoveState::Checked).await.map(drop);
        }
        tracing::info!("moving the datastore to {}", record.to);
        fault::step("prepare this controller")?;
        if let Some([certificate, key]) = ca {
            member::install(
                &site.paths.pki_dir(),
                &site.spec.storage.etcd,
                &CertifiedKey { certificate, key },
                &site.accounts,
            )?;
        }
        if database(&datastore).is_some() {
            Moves::update(&site.paths, |moves| drop(moves.unused.insert(record.id, target.clone())))?;
        }
        self.route().await?;
        let limit = CATCH_UP_WITHIN + Duration::from_secs(size >> 20);
        if !team.leads() {
            let store = self.join(&datastore, new, limit).await?;
            self.get_ready(store).await?;
            return self.hold(socket, pending()).await;
        }
        fault::step("download a snapshot")?;
        let mut snapshot = new.download(team, site, old.channel(), size).await?;
        if let Some(database) = database(&datastore) {
            team.own.send_modify(|own| own.leaves_copy = true);
            let id = record.id;
            snapshot = blocking(move || snapshot.check_record(id).map(|()| snapshot)).await?;
            checks::vacant(&database, record.from, &site.paths).await?;
            within(limit, "the target database was not prepared", database.drop_store()).await??;
        }
        fault::step("fill the new store")?;
        let store = new.open(site, target, record.peer_port, Origin::Snapshot(snapshot)).await?;
        self.lead(store, socket, size, limit).await
    }

    /// With an external etcd, restarts the API servers one at a time, so that each connects through the datastore's socket.
    async fn route(&self) -> Result<()> {
        let Attempt { team, site, .. } = self;
        if let Datastore::ExternalEtcd(external) = site.datastore()? {
            team.progress("restarting the API servers, one at a time", 0)(0);
            team.turn(Step::Routed).await;
            site.route.send_replace(Route::Changing);
            let restarted =
                async { site.route.subscribe().wait_for(|route| *route == Route::Socket).await.is_ok() };
            within(RESTART_WITHIN, "its kube-apiserver did not restart", restarted).await?;
            let prefix = checks::prefix(&external);
            if prefix != "/registry" {
                answer(Client::from(self.old.channel()).put(move_record::PREFIX, prefix.into())).await??;
            }
        }
        team.meet(Step::Routed).await;
        Ok(())
    }

    async fn join<'n>(
        &self,
        datastore: &Datastore,
        new: &'n mut NewStore,
        limit: Duration,
    ) -> Result<&'n Store> {
        let Attempt { team, site, target, .. } = self;
        let record = self.team.record;
        team.meet(Step::Copied).await;
        fault::step("open the new store")?;
        let Datastore::Raft { peer_address, .. } = datastore else {
            // First check that the database has the copy. If the data source leads to another database on this controller, opening
            // it would create a new store there.
            let database = database(datastore).context("SQLite is for one controller")?;
            let has_copy =
                MoveRecord::in_database(&database).await?.is_some_and(|found| found.id == record.id);
            ensure!(
                has_copy,
                "the data source leads to different databases on this controller and on {}",
                record.leader
            );
            return within(
                limit,
                "the new store did not open",
                new.open(site, target, record.peer_port, Origin::Existing),
            )
            .await?;
        };
        let (_, place) = team
            .until(|all| all.get(&record.leader)?.invited.clone().filter(|(name, _)| *name == team.name))
            .await;
        let store = new.open(site, target, record.peer_port, Origin::Group(place)).await?;
        let (_, members) = store.own().expect("it is ours");
        within(
            limit,
            "its member of the new raft group did not catch up",
            members.wait_until_voter(&peer_url_at(peer_address, record.peer_port)),
        )
        .await?;
        Ok(store)
    }

    async fn lead(&self, store: &Store, socket: &mut Socket, size: u64, limit: Duration) -> Result<()> {
        let Attempt { team, board, .. } = self;
        let record = self.team.record;
        let (own, members) = store.own().expect("it is ours");
        let mirror = Mirror::new(self.old.channel(), store.channel(), own).await?;
        let caught_up = || {
            within(
                limit,
                "the new store is too slow for the cluster's writes: it did not catch up",
                mirror.caught_up(),
            )
        };
        let (has_mark, marked) = tokio::sync::oneshot::channel();
        let follow = async { mirror.follow().await.map(|()| has_mark.send(())) };
        let steps = async {
            fault::step("catch up")?;
            team.progress("catching up", 0)(0);
            caught_up().await??;
            fault::step("compare the stores")?;
            mirror.compare(team.progress("comparing the stores", size)).await?;
            team.progress("opening the new store on all controllers", 0)(0);
            team.meet(Step::Copied).await;
            for (name, address) in team.others().into_iter().filter(|_| store.in_use.is_raft()) {
                let added = async {
                    let mut failures = FailureLog::new(format!("the new raft group does not admit {name}"));
                    loop {
                        // The group refuses a new learner until its last membership change has taken effect.
                        match failures
                            .note(members.add_learner(&peer_url_at(&address, record.peer_port)).await)
                        {
                            Some(place) => return place,
                            None => sleep(ASK_AGAIN_AFTER).await,
                        }
                    }
                };
                let place = within(
                    CATCH_UP_WITHIN,
                    &format!("the new raft group did not admit {name} at {address}"),
                    added,
                )
                .await?;
                fault::step("invite a member")?;
                team.own.send_modify(|own| own.invited = Some((name.clone(), place)));
                team.after(Step::Joined, |other| *other == name).await;
            }
            team.after(Step::Joined, |name| *name != team.name).await;
            caught_up().await??;
            self.get_ready(store).await?;
            let switch = async {
                let held_at =
                    team.all.borrow().values().map(|report| report.revision).max().unwrap_or_default();
                fault::step("write the mark")?;
                board.advance(record.id, MoveState::Marked).await?;
                marked.await?;
                fault::step("complete the new store")?;
                mirror.complete().await?;
                mirror.refuse_writers(held_at).await?;
                fault::step("write the switch")?;
                board.advance(record.id, MoveState::Switched).await.map(drop)
            };
            self.hold(socket, switch).await
        };
        try_join(follow, steps).await.map(drop)
    }

    /// Notes on disk that a switch to the new store is about to happen, and reports that this controller is ready. If k0s
    /// restarts after this, it must find out whether the switch happened.
    async fn get_ready(&self, store: &Store) -> Result<()> {
        let Attempt { team, site, target, .. } = self;
        let (own, _) = store.own().expect("it is ours");
        own.read(Freshness::Linearizable).await.context("the new store does not answer")?;
        let switch =
            site.switch(team.record, &team.all.borrow(), target.clone(), own.identity().cluster_id)?;
        fault::step("note the coming switch")?;
        Moves::update(&site.paths, |moves| moves.switch = Some(switch))?;
        fault::step("report readiness for the switch")?;
        team.meet(Step::Joined).await;
        Ok(())
    }

    /// Closes the clients' connections, and runs `then` once all controllers have done the same.
    async fn hold(&self, socket: &mut Socket, then: impl Future<Output = Result<()>>) -> Result<()> {
        tracing::info!(
            "moving the datastore: holding the clients' requests during the switch to the new storage"
        );
        let held = async {
            socket.drain(DRAIN_WITHIN).await;
            fault::step("report that the clients are held")?;
            self.team.meet(Step::Held).await;
            then.await
        };
        within(HOLD_MAX, "the controllers did not switch to the new storage", held).await?
    }
}
