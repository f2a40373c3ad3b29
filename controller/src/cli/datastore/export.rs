//! `k0s datastore export`: saves the data with `moving::export`, and prints the commands that load it into upstream's etcd.

use std::path::PathBuf;

use clap::Args;

use super::Controller;
use crate::cli::print;
use crate::moving::export::{self, Exported};

#[derive(Debug, Args)]
pub struct Export {
    /// New file for the snapshot
    file: PathBuf,
}

impl Export {
    pub(super) async fn run(self, Controller { paths, spec, board }: &Controller) -> anyhow::Result<()> {
        let Exported { members, witnesses, prefix } = export::run(paths, spec, board, &self.file).await?;
        let file = std::path::absolute(&self.file)?.display().to_string();
        let cluster =
            Vec::from_iter(members.iter().map(|member| format!("{}={}", member.name, member.peer_url)))
                .join(",");
        let mut text = format!(
            "The cluster refuses writes, and {file} has all its data. Copy that to every controller, and stop k0s on all.\n\
             On each, enter the data directory, move db, datastore* and etcd away, run its line, and start upstream's k0s:\n"
        );
        for member in &members {
            let flags = [
                ["--name", &member.name],
                ["--initial-advertise-peer-urls", &member.peer_url],
                ["--initial-cluster", &cluster],
                ["--data-dir", "etcd"],
            ];
            text += &format!(
                "etcdutl snapshot restore {}\n",
                shlex::try_join([file.as_str()].into_iter().chain(flags.concat()))?
            );
        }
        if let Some(prefix) = prefix {
            text += &format!("Upstream's k0s needs spec.api.extraArgs.etcd-prefix: {prefix}\n");
        }
        for name in witnesses {
            eprintln!(
                "Warning: the witness {name} is left out, because upstream's k0s has no witnesses: stop k0s there too, and do not \
                 start it again. The new etcd cluster has {} of this cluster's voters",
                members.len()
            );
        }
        print(&text)
    }
}
