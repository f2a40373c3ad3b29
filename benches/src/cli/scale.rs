//! `benches scale`, which `cargo xtask scale` calls with the paths of everything it has built.

use std::num::{NonZeroU32, NonZeroUsize};
use std::path::{PathBuf, absolute};

use anyhow::Result;
use benches::scale::{Scale, Storage};
use benches::server::{Kind, Program};
use clap::Args;

#[derive(Args)]
pub struct Options {
    /// Our k0s
    #[arg(long)]
    k0s: PathBuf,
    /// Directory with the Kubernetes binaries and kwok
    #[arg(long)]
    upstream: PathBuf,
    /// Directory for the cluster's data and logs
    #[arg(long)]
    work_dir: PathBuf,
    #[arg(long)]
    storage: Storage,
    /// Our kine, or etcd: a datastore outside of k0s, in place of --storage
    #[arg(long)]
    external: Option<PathBuf>,
    /// Number of members of the external datastore
    #[arg(long, default_value = "1", requires = "external")]
    members: NonZeroUsize,
    #[arg(long)]
    nodes: NonZeroU32,
    #[arg(long)]
    pods: NonZeroU32,
    /// Number of times that all pods are replaced
    #[arg(long)]
    replacements: u32,
}

impl Options {
    pub async fn run(self) -> Result<()> {
        let Self { k0s, upstream, work_dir, storage, external, members, nodes, pods, replacements } = self;
        let external = external.map(absolute).transpose()?.map(|path| {
            let kind = if path.ends_with("etcd") { Kind::Etcd } else { Kind::Raft };
            Program { members: members.get(), ..Program::new(kind, path) }
        });
        let (k0s, upstream, work_dir) = (absolute(k0s)?, absolute(upstream)?, absolute(work_dir)?);
        Scale { k0s, upstream, work_dir, storage, external, nodes, pods, replacements }.run().await
    }
}
