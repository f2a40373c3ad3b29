//! Blocks all writes, and saves the data for upstream's etcd. A running etcd cannot import keys with their revisions, so the
//! cluster must stop for the return to upstream's k0s.
//!
//! Invariant: all checks that can refuse the export run before the writes are blocked.

use std::io;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use kine_rs::snapshot::Arriving;
use worker::host::paths::Paths;

use crate::backup;
use crate::config::{ClusterSpec, Datastore, peer_url};
use crate::datastore::client::Client;
use crate::datastore::members::Members;
use crate::datastore::{existing, secrets};
use crate::operation::gate::Operation;
use crate::operation::move_record::{Board, PREFIX};
use crate::operation::permit;
use crate::operation::survey::Surveyor;
use crate::os::blocking::blocking;

/// The facts that upstream's k0s needs in addition to the exported snapshot.
pub struct Exported {
    /// The controllers. Witnesses and learners are left out.
    pub members: Vec<EtcdMember>,
    /// The names of the witnesses, which upstream's k0s cannot run.
    pub witnesses: Vec<String>,
    /// The prefix of the cluster's keys, unless it is `/registry`.
    pub prefix: Option<String>,
}

pub struct EtcdMember {
    pub name: String,
    pub peer_url: String,
}

pub async fn run(paths: &Paths, spec: &ClusterSpec, board: &Board, path: &Path) -> Result<Exported> {
    let datastore = spec.datastore(&paths.data_dir)?;
    let socket = paths.datastore_socket();
    ensure!(
        !existing::runs_etcd(&datastore, paths) && !matches!(datastore, Datastore::ExternalEtcd(_)),
        "the data is in etcd already: reinstall upstream's k0s, one controller at a time"
    );
    ensure!(
        matches!(datastore, Datastore::Raft { .. }),
        "an export works only on raft, because etcd needs the addresses and the CA of a raft group: first run `k0s datastore move --to raft`"
    );
    let surveyor = Surveyor::of(paths, spec);
    permit::check(&surveyor, Operation::Export).await?;
    let keyring = secrets::KeyringStore::of(paths)?.read().await?;
    ensure!(
        keyring.is_none_or(|(keyring, _)| keyring.writer.is_none() && keyring.is_settled()),
        "upstream's k0s would not be able to read the encrypted Secrets: first run `k0s secrets-encrypt disable`"
    );
    let members = Members::of(&socket);
    let mut group = members.list().await?.members;
    let ids = members.witnesses().await?;
    let witnesses =
        group.extract_if(.., |member| ids.contains(&member.id)).map(|member| member.name).collect();
    group.retain(|member| !member.is_learner);
    let members = group.into_iter().map(|member| EtcdMember {
        peer_url: member
            .peer_urls
            .first()
            .cloned()
            .unwrap_or_else(|| peer_url(&spec.storage.etcd.peer_address)),
        name: member.name,
    });
    let prefix = Client::of(&socket)?
        .get(PREFIX)
        .await?
        .map(|stored| String::from_utf8_lossy(&stored.value).into_owned());

    let file = std::path::absolute(path)?.display().to_string();
    let directory = atomic_file::directory_of(path);
    ensure!(!path.exists(), "{file} exists: name a new file");
    let mut partial =
        tempfile::NamedTempFile::new_in(directory).with_context(|| format!("cannot write {file}"))?;
    permit::with(&surveyor, Operation::Export, |_| board.fence()).await??;
    let save = async {
        backup::check_current(paths).await?;
        let partial = blocking(move || {
            io::copy(&mut Arriving::from_socket(&socket)?, &mut partial)?;
            kine_rs::bbolt::verify_trailer(partial.as_file())?;
            partial.as_file().sync_all()?;
            anyhow::Ok(partial)
        });
        partial.await?.persist_noclobber(path)?;
        anyhow::Ok(atomic_file::sync_directory(directory)?)
    };
    save.await.with_context(|| {
        format!(
            "the cluster refuses writes now (`k0s etcd alarm disarm` allows them again), but {file} was not saved"
        )
    })?;
    Ok(Exported { members: members.collect(), witnesses, prefix })
}
