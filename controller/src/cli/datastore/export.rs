//! `k0s datastore export`: the way back to upstream's k0s. etcd cannot be filled at given revisions while it runs, so this needs a stop.

use std::io;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use clap::Args;
use kine_rs::snapshot::Arriving;

use super::Controller;
use crate::backup;
use crate::cli::print;
use crate::config::{Datastore, peer_url};
use crate::datastore::client::Client;
use crate::datastore::members::Members;
use crate::datastore::{existing, secrets};
use crate::operation::gate::Operation;
use crate::operation::move_record::PREFIX;
use crate::operation::permit;
use crate::operation::survey::Surveyor;
use crate::os::blocking::blocking;

#[derive(Debug, Args)]
pub struct Export {
    /// New file for the snapshot
    file: PathBuf,
}

impl Export {
    pub(super) async fn run(self, Controller { paths, spec, board }: &Controller) -> anyhow::Result<()> {
        let datastore = spec.datastore(&paths.data_dir)?;
        let socket = paths.datastore_socket();
        ensure!(
            !existing::runs_etcd(&datastore, paths) && !matches!(datastore, Datastore::ExternalEtcd(_)),
            "the data is in etcd already: put upstream's k0s back, one controller at a time"
        );
        ensure!(
            matches!(datastore, Datastore::Raft { .. }),
            "etcd needs the addresses and the CA of a raft group: first run `k0s datastore move --to raft`"
        );
        let surveyor = Surveyor::of(paths, spec);
        permit::check(&surveyor, Operation::Export).await?;
        let keyring = secrets::KeyringStore::of(paths)?.read().await?;
        ensure!(
            keyring.is_none_or(|(keyring, _)| keyring.writer.is_none() && keyring.is_settled()),
            "upstream's k0s could not read the Secrets: first run `k0s secrets-encrypt disable`"
        );
        let members = Members::of(&socket);
        let mut group = members.list().await?.members;
        let witnesses = members.witnesses().await?;
        group.retain(|member| !witnesses.contains(&member.id) && !member.is_learner);
        let url = |urls: &[String]| {
            urls.first().cloned().unwrap_or_else(|| peer_url(&spec.storage.etcd.peer_address))
        };
        let cluster =
            Vec::from_iter(group.iter().map(|member| format!("{}={}", member.name, url(&member.peer_urls))))
                .join(",");
        let prefix = Client::of(&socket)?.get(PREFIX).await?;

        let file = std::path::absolute(&self.file)?.display().to_string();
        let directory = atomic_file::directory_of(&self.file);
        ensure!(!self.file.exists(), "{file} exists: name a new file");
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
            partial.await?.persist_noclobber(&self.file)?;
            anyhow::Ok(atomic_file::sync_directory(directory)?)
        };
        save.await.with_context(|| {
            format!(
                "the cluster refuses writes now (`k0s etcd alarm disarm` ends that), but {file} was not saved"
            )
        })?;

        let mut text = format!(
            "The cluster refuses writes, and {file} has all its data. Copy that to every controller, and stop k0s on all.\n\
             On each, enter the data directory, move db, datastore* and etcd away, run its line, and start upstream's k0s:\n"
        );
        for member in &group {
            let url = url(&member.peer_urls);
            let flags = [
                ["--name", &member.name],
                ["--initial-advertise-peer-urls", &url],
                ["--initial-cluster", &cluster],
                ["--data-dir", "etcd"],
            ];
            text += &format!(
                "etcdutl snapshot restore {}\n",
                shlex::try_join([file.as_str()].into_iter().chain(flags.concat()))?
            );
        }
        if let Some(prefix) = prefix {
            text += &format!(
                "It needs spec.api.extraArgs.etcd-prefix: {}\n",
                String::from_utf8_lossy(&prefix.value)
            );
        }
        print(&text)
    }
}
