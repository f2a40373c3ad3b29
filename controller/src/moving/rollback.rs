//! Rolls a stopped cluster back to the data from before its last move. `k0s datastore rollback` calls this.
//!
//! ```text
//! read the old data ─► check ─► make a SQLite copy with higher revisions ─► note the switch ─► put the copy in place ─► fence the new store
//! ```
//! A rollback is recorded like a move from the new store to that copy. So `files::complete_switch` finishes it after a crash, a
//! start with an outdated `k0s.yaml` follows it, and the new store is kept until a prune. The next start converts the copy to the
//! old storage.
//!
//! Invariant: one controller continues with the old data, and no other controller continues with the new store. Only the
//! controller that led the move rolls back, and only while the others are stopped. The others must then join it again.
//! `new_store` and `lookout` stop a controller that starts without joining.

mod lookout;
mod new_store;
mod old_data;
mod scratch;

use anyhow::{Context, Result, anyhow, bail, ensure};
use jiff::Timestamp;
use kine_rs::apply::Command;
use kine_rs::auth::AccountChange;
use kine_rs::backend::Endpoint;
use kine_rs::snapshot::{Restore, restore};
use kine_rs::store::Freshness;
use worker::host::causes::with_causes;
use worker::host::files::{self as host_files, Access};
use worker::host::instance::RuntimeLock;
use worker::host::ownership::Purpose;
use worker::host::paths::Paths;

pub(super) use self::lookout::Lookout;
use self::old_data::{Location, OldData};
use super::decide::{self, OldStore};
use super::files;
use super::site::Site;
use crate::backup::record::Restored;
use crate::backup::{self, new_life};
use crate::config::PEER_PORT;
use crate::datastore::DatastoreError;
use crate::datastore::existing::{Held, Remembered};
use crate::datastore::moves::{Moves, Rollback, Switch};
use crate::datastore::secrets::Seals;
use crate::datastore::store::Store;
use crate::operation::move_record::{Board, MoveRecord, MoveState, Secrets, answer, database};
use crate::os::blocking::blocking;

#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    pub paths: &'a Paths,
    pub is_dry_run: bool,
    /// The operator has confirmed that no other controller rolls back.
    pub is_forced: bool,
}

pub enum Outcome {
    Possible(Rollback),
    Done(Rollback),
    /// An earlier command has already rolled back.
    Repeated(Rollback),
}

pub async fn run(request: Request<'_>) -> Result<Outcome> {
    let Request { paths, is_dry_run, .. } = request;
    backup::check_complete(paths)?;
    let moves = Moves::read(paths)?;
    if let Some(rollback) = moves.current_rollback() {
        if !is_dry_run {
            new_store::fence(rollback, paths).await;
        }
        return Ok(Outcome::Repeated(rollback.clone()));
    }
    lookout::refuse_if_superseded(&moves)?;
    ensure!(
        moves.last.is_some() || moves.switch.is_some(),
        "{} has no record of a move, so there is nothing to roll back: run this command on the controller on which \
         `k0s datastore move` was run, with the --data-dir of its k0s",
        paths.data_dir.display()
    );
    let _lock = (!is_dry_run).then(|| lock(paths)).transpose()?;
    if !is_dry_run {
        files::complete_switch(paths)?;
    }
    let moves = Moves::read(paths)?;
    let (None, Some(undone)) = (&moves.switch, moves.last) else {
        bail!(
            "this controller has not finished the move of its datastore: start k0s, which finds out whether the cluster has switched to the new storage"
        );
    };
    let old = OldData::find(&moves, paths).await?;
    let current = Remembered::read(paths)?;
    let completed = moves.completed.as_ref().filter(|switch| switch.id == undone);
    let new = completed
        .map(|switch| switch.target.clone())
        .or_else(|| Some(old.record.secrets(paths).ok()?.target));
    let own_name = completed.map_or("", |switch| &switch.name);
    ensure!(
        request.is_forced || old.record.controllers.len() == 1 || old.record.leader == own_name,
        "only one controller may roll back, or the cluster would split in two. Run this command on {}, which led the \
         move, and then `k0s restore --rejoin` here. Add --force only if no other controller has rolled back or will do so",
        old.record.leader
    );
    let rollback = Rollback {
        id: rand::random(),
        undone,
        abandoned: current
            .as_ref()
            .and_then(|store| store.cluster_id)
            .or(completed.map(|switch| switch.cluster_id)),
        storage: old.storage.clone(),
        last_revision: old.marked_revision,
        last_second: old.record.marked_at,
        first_revision: new_life::first_revision(old.revision, Timestamp::now()),
    };
    if let Some(keyring) = &old.keyring {
        Seals::of(&paths.pki_dir())?.open(keyring).context("the Secrets in the old data cannot be decrypted after the rotation of sa.key: restore a backup instead")?;
    }
    if is_dry_run {
        return Ok(Outcome::Possible(rollback));
    }
    let new_database = new.filter(|new| !new.data_source.is_empty());
    let others = Vec::from_iter(old.controllers.iter().filter(|name| *name != own_name).cloned());
    new_store::check_unused(&others, new_database.as_ref(), paths).await?;

    let cluster_id = stage(old, &rollback, paths).await?;
    let switch = Switch {
        id: rollback.id,
        target: rollback.storage.clone(),
        peer_port: PEER_PORT,
        cluster_id,
        ..Switch::default()
    };
    let left =
        OldStore { place: current.map(|store| store.place).unwrap_or_default(), database: new_database };
    Moves::update(paths, |moves| {
        decide::note_switch(moves, switch, left);
        moves.rollback = Some(rollback.clone());
    })?;
    files::complete_switch(paths)?;
    new_store::fence(&rollback, paths).await;
    Ok(Outcome::Done(rollback))
}

fn lock(paths: &Paths) -> Result<RuntimeLock> {
    Purpose::Run.of(&paths.run_dir).claim(Access::new(0o755))?;
    RuntimeLock::take(paths).context(
        "k0s must be stopped for a rollback, which loses all writes since the move: run `k0s stop` on all controllers. To return to \
         the old storage with those writes, use `k0s datastore move` instead",
    )
}

/// Creates the store with which the cluster continues, in the directory that a move uses for its copy. Returns the store's id.
async fn stage(old: OldData, rollback: &Rollback, paths: &Paths) -> Result<u64> {
    files::discard_copy(paths)?;
    let staged = files::of_copy(paths)?;
    let record = record_of(rollback, MoveState::Arrived, paths)?;
    let how = Restore {
        trailer: old.trailer,
        bump_revision: rollback.first_revision.abs_diff(old.revision),
        keeps_alarms: false,
    };
    let endpoint = Endpoint::sqlite(staged.database());
    let filled = endpoint.clone();
    blocking(move || restore(old.snapshot, &filled, how)).await.context("cannot copy the old data")?;
    let cluster_id = scratch::with(endpoint, paths, async |store: &Store| {
        let (own, _) = store.own().expect("it is ours");
        // An external etcd may have had authentication enabled, but kube-apiserver does not log in on the socket.
        if own.read(Freshness::Linearizable).await?.auth.enabled {
            answer(own.order_all(vec![Command::Accounts(AccountChange::Disable)])).await??;
        }
        replace_record(store, &record).await?;
        Ok(own.identity().cluster_id)
    })
    .await?;
    // This file makes the first start ignore the stored records of long operations, as it does after a restore.
    let note = serde_json::to_vec(&Restored { revision: rollback.first_revision, ..Restored::default() })?;
    host_files::replace(&staged.database_dir().join(new_life::NOTE), &note, Access::new(0o600))?;
    Ok(cluster_id)
}

/// A move record that describes the rollback. The abandoned store and the store that continues each get a different `state`.
fn record_of(rollback: &Rollback, state: MoveState, paths: &Paths) -> Result<MoveRecord> {
    let target = rollback.storage.clone();
    Ok(MoveRecord {
        id: rollback.id,
        state,
        from: rollback.abandoned.unwrap_or_default(),
        to: format!("its old data ({}) by a rollback", target.kind),
        leader: String::new(),
        controllers: Vec::new(),
        peer_port: PEER_PORT,
        is_dry_run: false,
        sealed: Secrets { target, ca: None }.seal(paths)?,
        marked_at: None,
    })
}

async fn replace_record(store: &Store, record: &MoveRecord) -> Result<()> {
    let board = Board::of(store.channel());
    ensure!(board.replace(&board.read().await?, record, &[]).await?, "another process writes to the store");
    Ok(())
}

/// At the first start after a rollback to a database, drops the old tables in that database. The start then fills the database
/// again from the SQLite copy.
pub(super) async fn make_room(site: &Site) -> Result<()> {
    let moves = Moves::read(&site.paths)?;
    let (Some(rollback), Some(database)) = (moves.current_rollback(), database(&site.datastore()?)) else {
        return Ok(());
    };
    if Held::read(&site.paths)? == Held::Sqlite
        && MoveRecord::in_database(&database)
            .await?
            .is_some_and(|record| record.id == rollback.undone && record.state == MoveState::Switched)
    {
        database.drop_store().await?;
        Moves::update(&site.paths, |moves| drop(moves.unused.remove(&rollback.undone)))?;
    }
    Ok(())
}

/// If the error of a start suggests that the store is lost and the old data still exists, adds a hint about the rollback.
pub(super) fn offer(error: anyhow::Error, paths: &Paths) -> anyhow::Error {
    let may_be_loss = error.downcast_ref().is_some_and(DatastoreError::may_be_loss);
    let has_old_data = |moves: Moves| {
        moves.current_rollback().is_none()
            && Location::candidates(&moves, paths).is_ok_and(|all| !all.is_empty())
    };
    if !(may_be_loss && Moves::read(paths).is_ok_and(has_old_data)) {
        return error;
    }
    anyhow!(
        "{}. The old data from before the last move still exists. If the new store is permanently lost, `k0s datastore rollback` \
         rolls back to the old data, and all writes since the move are lost",
        with_causes(&*error)
    )
}
