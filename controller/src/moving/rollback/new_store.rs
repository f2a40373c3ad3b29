//! Handles the store that a rollback abandons: checks that no controller uses it, and fences it if it is a database.
//!
//! That store may be lost or damaged, which is the usual reason for a rollback. So a failed query to it only causes a warning.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::join_all;
use kine_rs::backend::{Endpoint, RaftOptions, RaftStart, SqlOptions};
use tokio::time::sleep;
use worker::host::paths::Paths;

use super::{record_of, replace_record, scratch};
use crate::config::Storage;
use crate::datastore::existing::Held;
use crate::datastore::members::Member;
use crate::datastore::moves::{Moves, Rollback, Target};
use crate::datastore::store::Store;
use crate::join::api::is_listening;
use crate::moving::{Site, leftover};
use crate::operation::move_record::{Board, MoveRecord, MoveState, database};

/// How long to wait for the next heartbeat that a running process writes to its database. It is longer than the ten seconds
/// between two heartbeats.
const REPORT_WITHIN: Duration = Duration::from_secs(12);

/// Fails while another controller runs. It checks `others`, which took part in the move. It also checks the controllers that have
/// joined since the move, which the new store lists.
pub async fn check_unused(others: &[String], new_database: Option<&Target>, paths: &Paths) -> Result<()> {
    let api = |name: &String| Some((name.clone(), format!("https://{}", Site::api_address_in(name)?)));
    let mut listeners = Vec::from_iter(others.iter().filter_map(api));
    match other_members(paths).await {
        Ok(members) => {
            listeners.extend(members.into_iter().map(|member| (member.name, member.peer_urls.concat())))
        }
        Err(error) => tracing::warn!("cannot read the members of the new store: {error:#}"),
    }
    let probes = listeners.iter().map(async |(name, url)| is_listening(url).await.then_some(name.as_str()));
    let mut running = join_all(probes).await.into_iter().flatten().next().map(str::to_owned);
    if let (None, Some(database)) = (&running, options(new_database, paths)?) {
        match has_user(&database).await {
            Ok(has_user) => {
                running = has_user.then(|| format!("a machine that uses the {}", database.address))
            }
            Err(error) => {
                tracing::warn!("cannot find out whether a controller still uses the new store: {error:#}")
            }
        }
    }
    ensure!(
        running.is_none(),
        "k0s still runs on {}, so nothing was changed: run `k0s stop` on all controllers and witnesses, and repeat the command",
        running.unwrap_or_default()
    );
    Ok(())
}

/// The other members of the raft group in the data directory, if it has one.
async fn other_members(paths: &Paths) -> Result<Vec<Member>> {
    if Held::read(paths)? != Held::Raft {
        return Ok(Vec::new());
    }
    let member = RaftOptions::new(&paths.database(), &paths.database_dir().join("raft"), RaftStart::Existing);
    scratch::with(Endpoint::Raft(Box::new(member)), paths, async |store: &Store| {
        let (own, members) = store.own().expect("it is ours");
        let mut all = members.known().await?.members;
        all.retain(|member| member.id != own.identity().member_id);
        Ok(all)
    })
    .await
}

/// True if a process uses the database. The last heartbeat of a stopped process stays for a while, so this waits for a newer one.
async fn has_user(database: &SqlOptions) -> Result<bool> {
    let Some(first) = database.reports_of_users().await?.into_iter().max() else { return Ok(false) };
    sleep(REPORT_WITHIN).await;
    Ok(database.reports_of_users().await?.into_iter().any(|report| report > first))
}

/// Marks the abandoned database, so that a controller that starts on it learns of the rollback. The call can be repeated.
pub async fn fence(rollback: &Rollback, paths: &Paths) {
    if let Err(error) = try_fence(rollback, paths).await {
        tracing::warn!(
            "the new database was not fenced (blocked for writes), so a controller could still use it. When the database is \
             reachable again, repeat `k0s \
             datastore rollback`, or drop the database ({error:#})"
        );
    }
}

async fn try_fence(rollback: &Rollback, paths: &Paths) -> Result<()> {
    let Some(database) = options(Moves::read(paths)?.unused.get(&rollback.id), paths)? else { return Ok(()) };
    let Some(found) = MoveRecord::in_database(&database).await? else { return Ok(()) };
    if leftover::cluster_id(&database).await? != rollback.abandoned {
        return Ok(());
    }
    scratch::with(Endpoint::Sql(database), paths, async |store: &Store| {
        if found.id != rollback.id {
            replace_record(store, &record_of(rollback, MoveState::Switched, paths)?).await?;
        }
        Board::of(store.channel()).fence().await
    })
    .await
}

fn options(target: Option<&Target>, paths: &Paths) -> Result<Option<SqlOptions>> {
    let datastore = target.map(|target| target.datastore(&Storage::default(), paths)).transpose()?;
    Ok(datastore.as_ref().and_then(database))
}
