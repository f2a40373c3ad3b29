//! Starts a controller that has missed the switch to the new store. Either it was killed while its clients waited for the switch,
//! or it was down during the move.
//!
//! Invariant: `k0s.yaml` may name the old storage or the new one, because the operator is told to change that file. The `Switch`
//! saved in `datastore.moves` says which store is which. `Keeper::start` calls this before any client is served.

use std::future::pending;
use std::time::Duration;

use anyhow::{Result, bail};
use kine_rs::backend::SqlHealth;
use tokio::time::sleep;
use worker::host::causes::with_causes;
use worker::supervise::Group;

use super::copy::{NewStore, Origin};
use super::outcome::{ask_new, ask_old, fence_server, record_switch};
use super::site::Site;
use super::{LOOK_AGAIN_AFTER, decide, files, leftover, stop_etcd};
use crate::config::{Datastore, Storage};
use crate::datastore::moves::{Moves, Switch};
use crate::datastore::store::Store;
use crate::datastore::{DatastoreError, existing};
use crate::operation::move_record::{Board, MoveRecord, MoveState, database};

/// If a switch has just happened, the other controllers get this much time to record it in the new store.
const ARRIVAL_WITHIN: Duration = Duration::from_secs(5);
/// If the old store does not answer for this long, a start continues with the new database that `k0s.yaml` names. The start still
/// refuses an unfinished copy in that database, unless the operator has chosen to use the copy.
const OLD_STORE_WITHIN: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Answer {
    Switched,
    Stayed,
    /// Neither store has answered in time.
    Unknown,
}

/// If a switch to a new store was in flight, waits for its outcome. Afterwards `site` names the storage that must be opened.
pub async fn recover(site: &mut Site, etcd: &mut Group) -> Result<()> {
    let Some(switch) = Moves::read(&site.paths)?.switch else { return Ok(()) };
    let mut answer = Answer::Unknown;
    if let Some(old) = replaced_storage(site, &switch)? {
        let is_target_local = site.is_local()?;
        let configured = std::mem::replace(&mut site.spec.storage, old);
        answer = ask(site, etcd, &switch, (!is_target_local).then_some(OLD_STORE_WITHIN)).await?;
        // At startup, k0s can convert between raft and SQLite by itself. For any other pair of storages, return an error. Keep the
        // saved `Switch`, so that every later start fails in the same way.
        if answer == Answer::Stayed && !(is_target_local && site.is_local()?) {
            bail!(
                "k0s.yaml names the new storage, but the move ended before the cluster switched to it. This controller's data is \
                 still in {}: configure that storage again, start k0s, and repeat `k0s datastore move`",
                site.place()?
            );
        }
        if answer != Answer::Switched {
            site.spec.storage = configured;
        }
    }
    if answer == Answer::Unknown {
        answer = ask(site, etcd, &switch, None).await?;
    }
    if answer == Answer::Stayed {
        Moves::update(&site.paths, |moves| moves.switch = None)?;
    }
    files::complete_switch(&site.paths)
}

/// Returns the storage from before the switch, if the configuration already names the new storage.
fn replaced_storage(site: &Site, switch: &Switch) -> Result<Option<Storage>> {
    let Site { paths, spec, .. } = site;
    let Some(storage) = switch.source.as_ref().map(|source| source.applied_to(&spec.storage)) else {
        return Ok(None);
    };
    let old = storage.datastore(&paths.data_dir)?;
    let new = switch.target.datastore(&spec.storage, paths)?;
    // A database can have many addresses, so compare addresses only if both stores are of the same kind.
    let names_new = site.datastore()?.kind() == new.kind()
        && (old.kind() != new.kind() || site.place()? == existing::place(&new, paths));
    Ok(names_new.then_some(storage))
}

/// Asks the store that `site` names, and the new store, whether the switch has happened. Records the switch if it has.
async fn ask(
    site: &mut Site,
    etcd: &mut Group,
    switch: &Switch,
    patience: Option<Duration>,
) -> Result<Answer> {
    let mut new = NewStore::default();
    let mut old = None;
    let failed = |error: anyhow::Error| tracing::warn!("{}", with_causes(&*error));
    if let Datastore::Raft { .. } = switch.target.datastore(&site.spec.storage, &site.paths)? {
        new.open(site, &switch.target, switch.peer_port, Origin::Existing).await.map_err(failed).ok();
    }
    let reason = format!("{} has restarted during the move", site.name());
    let was_local = site.is_local()?;
    // If the old store is on the local disk, open it now. An old store on a server may be gone permanently, so it is opened
    // below, while the new store is being asked.
    if was_local {
        old = Some(site.open(None, SqlHealth::default(), etcd).await?);
    }
    let of_old = async {
        loop {
            match &old {
                Some(old) if ask_old(old, switch.id, &reason).await => return Ok(Answer::Switched),
                Some(_) => return Ok(Answer::Stayed),
                None => match site.open(None, SqlHealth::default(), etcd).await {
                    Ok(store) => old = Some(store),
                    // `site` names the new store, so the old store cannot be asked.
                    Err(error) if error.downcast_ref().is_some_and(DatastoreError::is_unfinished_copy) => {
                        sleep(ARRIVAL_WITHIN).await;
                        return Err(error);
                    }
                    Err(error) => failed(error),
                },
            }
            sleep(LOOK_AGAIN_AFTER).await;
        }
    };
    let expired = async {
        match patience {
            Some(patience) => sleep(patience).await,
            None => pending().await,
        }
    };
    let answer = tokio::select! {
        answer = of_old => answer?,
        () = ask_new(site, new.open.as_ref(), Some(switch)) => Answer::Switched,
        () = expired => Answer::Unknown,
    };
    if answer == Answer::Switched {
        // The store that `site` names may be the new store, which must not be fenced.
        let is_new = |store: &Store| {
            store.own().is_some_and(|(own, _)| own.identity().cluster_id == switch.cluster_id)
        };
        if let Some(old) = old.as_ref().filter(|old| !was_local && !is_new(old)) {
            fence_server(old).await;
        }
        record_switch(site, switch.clone())?;
    }
    if let Some(mut old) = old {
        old.stop().await;
    }
    new.close().await;
    if answer == Answer::Switched {
        stop_etcd(etcd).await;
    }
    Ok(answer)
}

/// Changes to the new store of a move in which this controller took no part. `old` is the store on the server that the cluster
/// has left, and `record` was read from it. Returns false unless the target is a database that the cluster now uses. If the target
/// is a raft group, the controller must join that group instead.
pub async fn follow_late(site: &mut Site, old: &mut Store, record: &MoveRecord) -> Result<bool> {
    let target = record.secrets(&site.paths)?.target;
    let Some(database) = database(&target.datastore(&site.spec.storage, &site.paths)?) else {
        return Ok(false);
    };
    let Some(found) = MoveRecord::in_database(&database).await? else { return Ok(false) };
    let Some(cluster_id) = leftover::cluster_id(&database).await? else { return Ok(false) };
    let switch = site.switch(record, &Board::of(old.channel()).read().await?.reports, target, cluster_id)?;
    // By now another cluster may use the target database, or this cluster may have moved away from it, too.
    let is_in_use = found.secrets(&site.paths).is_ok() && found.state != MoveState::Switched;
    if !(is_in_use && decide::new_store_shows_switch(&found, &switch)) {
        return Ok(false);
    }
    old.stop().await;
    record_switch(site, switch)?;
    files::complete_switch(&site.paths)?;
    Ok(true)
}
