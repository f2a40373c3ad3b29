//! The checks that each controller runs before a move changes anything.

use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use kine_rs::backend::SqlOptions;
use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{AuthUserListRequest, RangeRequest, StatusRequest};
use tokio::net::{TcpListener, TcpStream};
use tonic::transport::Channel;
use worker::host::paths::Paths;

use super::leftover::{self, Leftover};
use super::site::Site;
use super::team::{Team, within};
use super::{agreement, limits};
use crate::config::{Datastore, ExternalCluster};
use crate::datastore::client::{Client, failed};
use crate::datastore::moves::Moves;
use crate::operation::move_record::{Step, answer, database};
use crate::operation::upgrade_record::UpgradeRecord;

/// Extra free disk space for the log of a new member, and for the writes during the move.
const SPARE_BYTES: u64 = 256 << 20;
const CONNECT_WITHIN: Duration = Duration::from_secs(5);

/// Returns the size of the old store, once all controllers have passed their checks.
pub async fn run(team: &Team<'_>, site: &Site, old: Channel, target: &Datastore) -> Result<u64> {
    let Site { paths, spec, .. } = site;
    ensure!(!UpgradeRecord::is_on_trial(paths), "an upgrade is on trial: wait for the end of the trial");
    for flag in ["etcd-servers", "etcd-servers-overrides"] {
        ensure!(
            !spec.api.extra_args.contains_key(flag)
                && crate::plan::last_value(&spec.api.raw_args, flag).is_none(),
            "its kube-apiserver has the argument {flag}, so it would not use the new store: remove the argument from spec.api"
        );
    }
    let status = answer(MaintenanceClient::new(old.clone()).status(StatusRequest {}))
        .await?
        .map_err(failed)?
        .into_inner();
    ensure!(status.errors.is_empty(), "the datastore reports {}: see `k0s status`", status.errors.join(", "));
    let size = status.db_size.unsigned_abs();
    let database = database(target);
    disk(paths, size * (u64::from(team.leads()) + u64::from(database.is_none())))?;
    if let Some(database) = database {
        ensure!(
            !site.is_sole,
            "--sole-controller needs raft or SQLite: restart this controller without that flag"
        );
        match team.leads() {
            true => {
                vacant(&database, team.record.from, paths).await?;
                database.check_writable().await?;
            }
            false => drop(database.is_empty().await?),
        }
    }
    if let Datastore::ExternalEtcd(external) = site.datastore()? {
        let users = answer(AuthClient::new(old.clone()).user_list(AuthUserListRequest {})).await?;
        users
            .map_err(failed)
            .context("the etcd user needs the role root, because the move takes a snapshot and makes etcd refuse writes")?;
        only_tenant(&old.clone().into(), &external).await?;
    }
    let port = team.record.peer_port;
    let mut listener = None;
    if let Datastore::Raft { peer_address, .. } = target {
        let bound = TcpListener::bind((peer_address.as_str(), port)).await;
        listener = Some(bound.with_context(|| {
            format!(
                "raft cannot listen on port {port} of {peer_address} (spec.storage.etcd.peerAddress{})",
                if port == crate::config::PEER_PORT { "" } else { ", --interim-port" }
            )
        })?);
    }
    agreement::check(team, site, old.clone(), size).await?;
    team.meet(Step::Checked).await;
    if team.leads() {
        limits::check(team, &old.into()).await?;
    }
    for (name, address) in team.others().into_iter().filter(|_| listener.is_some()) {
        let connected = async {
            anyhow::Ok(
                within(CONNECT_WITHIN, "no answer", TcpStream::connect((address.as_str(), port))).await??,
            )
        };
        connected.await.with_context(|| {
            format!("open port {port} between the controllers: {name} is unreachable at {address}")
        })?;
    }
    team.meet(Step::Connected).await;
    Ok(size)
}

fn disk(paths: &Paths, bytes: u64) -> Result<()> {
    let directory =
        Some(paths.database_dir()).filter(|directory| directory.exists()).unwrap_or(paths.data_dir.clone());
    let found = rustix::fs::statvfs(&directory)?;
    let free = found.f_bavail * found.f_frsize;
    let needed = bytes + SPARE_BYTES;
    ensure!(
        bytes == 0 || free >= needed,
        "{} has {} MiB free, and the move needs {} MiB: free some disk space",
        directory.display(),
        free >> 20,
        needed >> 20
    );
    // The old store's files are renamed after the switch. The switch cannot be undone, so check now that renaming can work.
    for old in super::files::of_store(paths)?.into_iter().chain([paths.etcd_dir().join("member/snap")]) {
        if let (Ok(own), Some(Ok(parent))) = (old.symlink_metadata(), old.parent().map(std::fs::metadata)) {
            ensure!(
                !own.is_dir() || own.dev() == parent.dev(),
                "{} is a mount point, which cannot be renamed: mount its parent instead",
                old.display()
            );
        }
    }
    Ok(())
}

/// Checks that the target database is empty. It may also hold a copy of the store `in_use`, if a failed move has left that copy.
pub async fn vacant(database: &SqlOptions, in_use: u64, paths: &Paths) -> Result<()> {
    if database.is_empty().await? {
        return Ok(());
    }
    let name = &database.address;
    match leftover::find(database, in_use, &Moves::read(paths)?.unused).await?.map(|found| found.kind) {
        Some(Leftover::Copy { of }) if of == in_use => Ok(()),
        Some(Leftover::Copy { .. }) => bail!(
            "the {name} is not empty: an earlier move has left a copy of another datastore there; if you do not need that copy, \
             remove it with `k0s datastore prune`"
        ),
        Some(Leftover::Retired) => {
            bail!("the {name} is not empty: remove this cluster's old data with `k0s datastore prune`")
        }
        Some(Leftover::InUse) => bail!("the cluster uses the {name} already, under another address"),
        Some(Leftover::Unknown) | None => bail!("the {name} is not empty: name a new or empty one"),
    }
}

/// The prefix of kube-apiserver's keys in the external etcd.
pub fn prefix(external: &ExternalCluster) -> String {
    format!("/{}", external.etcd_prefix.trim_matches('/'))
}

/// Refuses an etcd that has keys of other clients. After the move, k0s makes that etcd refuse all writes, including theirs.
async fn only_tenant(etcd: &Client, external: &ExternalCluster) -> Result<()> {
    let own = [
        format!("{}/", prefix(external).trim_end_matches('/')),
        "/k0s/".to_owned(),
        "compact_rev_key".to_owned(),
    ];
    let mut from = vec![0];
    loop {
        let request = RangeRequest {
            key: from.into(),
            range_end: "\0".into(),
            limit: 1,
            keys_only: true,
            ..RangeRequest::default()
        };
        let Some(first) = answer(etcd.keys().range(request)).await?.map_err(failed)?.into_inner().kvs.pop()
        else {
            return Ok(());
        };
        let Some(prefix) = own.iter().find(|prefix| first.key.starts_with(prefix.as_bytes())) else {
            bail!(
                "the etcd has keys of another client, such as {:?}. After a move, the etcd refuses all writes, so first move those \
                 keys elsewhere or delete them",
                String::from_utf8_lossy(&first.key)
            );
        };
        from = [prefix.as_bytes(), b"\xff"].concat().max([&first.key[..], b"\0"].concat());
    }
}
