//! `k0s datastore move`. The command writes the record and watches it; the controllers do the work.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use tokio::time::{Instant, sleep};
use worker::host::paths::Paths;
use worker::host::progress;

use super::Controller;
use crate::cli::instance::Located;
use crate::cli::print;
use crate::cluster;
use crate::config::{ClusterSpec, Datastore, Kine, PEER_PORT, Secret, Source, StorageType, hidden_in};
use crate::datastore::existing;
use crate::datastore::members::Members;
use crate::datastore::moves::Target;
use crate::kubernetes::api_client;
use crate::kubernetes::resources::etcd_member::EtcdMember;
use crate::moving::Site;
use crate::operation::gate::Operation;
use crate::operation::move_record::{Board, MoveRecord, MoveState, Secrets, Step};
use crate::operation::permit::{self, Permit};
use crate::operation::rotation_record::RotationStore;
use crate::operation::survey::Surveyor;
use crate::pki::member;

const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Longer than the controllers wait for each other.
const UNCHANGED_MAX: Duration = Duration::from_secs(90);

#[derive(Debug, Args)]
pub struct Move {
    /// The new storage
    #[arg(long, value_parser = ["raft", "sqlite", "postgres", "mysql"], required_unless_present = "cancel")]
    to: Option<String>,
    /// URL of the database, without a password
    #[arg(long, value_name = "URL")]
    data_source: Option<Secret>,
    /// Take the database from this k0s.yaml
    #[arg(long, short, value_name = "FILE", conflicts_with = "data_source")]
    config: Option<PathBuf>,
    /// Only check
    #[arg(long)]
    dry_run: bool,
    /// Confirm that only this cluster uses the external etcd
    #[arg(long)]
    no_other_clients: bool,
    /// Port of raft while upstream's etcd has 2380
    #[arg(long, value_name = "PORT", default_value_t = 2382, value_parser = clap::value_parser!(u16).range(1..))]
    interim_port: u16,
    /// End the move in flight
    #[arg(long, conflicts_with_all = ["to", "dry_run"])]
    cancel: bool,
}

impl Move {
    pub(super) async fn run(self, controller: &Controller, located: &Located) -> anyhow::Result<()> {
        let Controller { paths, spec, board } = controller;
        let seen = board.read().await.context("the datastore must run (`k0s status`), and in an etcd with authentication k0s needs the role root")?;
        let in_flight = seen.record.clone().filter(|record| record.state.is_in_flight());
        let Some(kind) = &self.to else {
            let id = in_flight.context("no move is in flight")?.id;
            let ended = board.end(id, "it was cancelled".to_owned()).await?;
            ensure!(
                ended.is_some_and(|record| matches!(record.state, MoveState::Failed(_))),
                "the cluster has switched already"
            );
            return print("The move is cancelled.\n");
        };
        let target = self.target(kind.parse()?, located)?;
        let old = spec.datastore(&paths.data_dir)?;
        let new = target.datastore(&spec.storage, paths)?;
        let is_upstream = existing::runs_etcd(&old, paths);
        let place = existing::place(&new, paths);
        let to = if target.data_source.is_empty() { new.kind().to_string() } else { place.clone() };
        let arrived =
            seen.record.as_ref().filter(|record| record.state == MoveState::Arrived && record.to == to);
        let is_moving = in_flight.is_some();
        let id = if let Some(record) =
            in_flight.filter(|record| (&record.to, record.is_dry_run) == (&to, self.dry_run))
        {
            record.id
        } else if existing::place(&old, paths) == place && !is_upstream && !is_moving {
            let Some(record) =
                arrived.filter(|_| seen.reports.values().any(|report| report.step != Step::Done))
            else {
                return print(&format!("The cluster uses {to} already.\n"));
            };
            record.id
        } else {
            let surveyor = Surveyor::of(paths, spec);
            permit::check(&surveyor, Operation::Move).await?;
            let controllers = self.check(controller, &old, &new).await?;
            let is_raft = matches!(new, Datastore::Raft { .. });
            // Upstream's etcd keeps its CA, which all controllers have.
            let ca = is_raft.then(|| member::authority(&paths.pki_dir(), &spec.storage.etcd)).transpose()?;
            let record = MoveRecord {
                id: rand::random(),
                state: MoveState::Running,
                from: seen.cluster_id,
                to: to.clone(),
                leader: Site::name_with(spec),
                controllers,
                peer_port: if is_upstream && is_raft { self.interim_port } else { PEER_PORT },
                is_dry_run: self.dry_run,
                sealed: Secrets { target: target.clone(), ca: ca.map(|ca| [ca.pem.certificate, ca.pem.key]) }
                    .seal(paths)?,
            };
            let write = async |permit: Permit| {
                if matches!(old, Datastore::ExternalEtcd(_)) && !self.dry_run {
                    copy_rotation_record(paths, spec).await?;
                }
                board.replace(&seen, &record, &permit.unchanged).await
            };
            if !permit::with(&surveyor, Operation::Move, write).await?? {
                permit::check(&surveyor, Operation::Move).await?;
                bail!("another operation has begun at the same moment: repeat the command");
            }
            record.id
        };
        watch(board, id).await?;
        if self.dry_run {
            return print(&format!("The cluster can move to {to}.\n"));
        }
        if !matches!(new, Datastore::Raft { .. }) {
            // They would only mislead. A cluster that never had members lacks the kind.
            let members = EtcdMember::api(&api_client::admin(paths, &spec.api)?);
            members.delete_collection(&Default::default(), &Default::default()).await.ok();
        }
        print(&format!("The cluster uses {to}.\n"))?;
        if !(is_upstream && matches!(new, Datastore::Raft { .. })) {
            print(&format!("On each controller, {}.\n", target.remedy()))?;
        }
        print("When `k0s check` passes, remove the old data with `k0s datastore prune` on each controller.\n")
    }

    fn target(&self, kind: StorageType, located: &Located) -> anyhow::Result<Target> {
        if matches!(kind, StorageType::Raft | StorageType::Sqlite) {
            ensure!(
                self.data_source.is_none() && self.config.is_none(),
                "{kind} is kept in the data directory: leave out --data-source and --config"
            );
            return Ok(Target::of(kind, None));
        }
        let kine = match (&self.data_source, &self.config) {
            (Some(url), _) => {
                ensure!(
                    hidden_in(url.reveal()) == url.reveal(),
                    "--data-source has a password, which other users could see: use its parameter password_file, or --config"
                );
                Kine { data_source: url.clone(), ..Kine::default() }
            }
            (None, Some(file)) => {
                let kine = located.config_of(&Source::from_flag(Some(file)))?.spec.storage.kine;
                kine.with_context(|| format!("{} has no spec.storage.kine.dataSource", file.display()))?
            }
            (None, None) => bail!("name the database with --data-source or --config"),
        };
        Ok(Target::of(kind, Some(&kine)))
    }

    /// Checks the cluster as a whole, and returns the controllers that must take part.
    async fn check(
        &self,
        Controller { paths, spec, .. }: &Controller,
        old: &Datastore,
        new: &Datastore,
    ) -> anyhow::Result<Vec<String>> {
        let is_external = matches!(old, Datastore::ExternalEtcd(_));
        ensure!(
            !is_external || self.no_other_clients || self.dry_run,
            "the external etcd takes no writes after the move: confirm with --no-other-clients that only this cluster uses it"
        );
        let client = api_client::admin(paths, &spec.api)?;
        if let Some(reason) = cluster::too_old(&client).await.context("the Kubernetes API must answer")? {
            bail!(reason);
        }
        let controllers = match old {
            Datastore::Sqlite { .. } => vec![Site::name_with(spec)],
            Datastore::Raft { .. } => {
                let members = Members::of(&paths.datastore_socket());
                ensure!(
                    members.witnesses().await?.is_empty(),
                    "only raft has witnesses: first run `k0s etcd leave` on each"
                );
                let name = |member: crate::datastore::members::Member| {
                    if member.name.is_empty() { member.peer_urls.concat() } else { member.name }
                };
                members.list().await?.members.into_iter().map(name).collect()
            }
            // The only controller may have no lease.
            _ => Some(cluster::all_running(&client).await?)
                .filter(|all| !all.is_empty())
                .unwrap_or_else(|| vec![Site::name_with(spec)]),
        };
        ensure!(
            new.kind().is_shared() || controllers.len() == 1,
            "SQLite is for one controller, and the cluster has {}: remove the others first",
            controllers.join(", ")
        );
        Ok(controllers)
    }
}

/// Our storages keep the record of the last rotation under a key, and an external etcd has it in a Secret.
async fn copy_rotation_record(paths: &Paths, spec: &ClusterSpec) -> anyhow::Result<()> {
    let (rotation, version) = RotationStore::of(paths, spec).read().await?;
    if version > 0 {
        let store = RotationStore::in_datastore(paths);
        store.replace(store.read().await?.1, &rotation).await?;
    }
    Ok(())
}

/// Shows the progress until the move has ended on all controllers.
async fn watch(board: &Board, id: u64) -> anyhow::Result<()> {
    let mut shown = String::new();
    let mut bar = None;
    let mut news = (Vec::new(), Instant::now());
    let mut outstanding = String::new();
    while news.1.elapsed() < UNCHANGED_MAX {
        sleep(LOOK_EVERY).await;
        let Ok(seen) = board.read().await else {
            outstanding = "this controller's datastore does not answer".to_owned();
            continue;
        };
        let record = seen.record.filter(|record| record.id == id).context("another move has begun since")?;
        let late = Vec::from_iter(
            seen.reports
                .iter()
                .filter(|(_, report)| report.step != Step::Done)
                .map(|(name, _)| name.as_str()),
        );
        outstanding = "the controllers do not go on".to_owned();
        let (work, done, total) = match record.state {
            MoveState::Failed(reason) => bail!("the old datastore stays in use: {reason}"),
            MoveState::Checked => return Ok(()),
            MoveState::Arrived if late.is_empty() => return Ok(()),
            MoveState::Arrived => {
                outstanding =
                    format!("the cluster uses {}, but {} has yet to follow", record.to, late.join(", "));
                ("switched; retiring the old store".to_owned(), 0, 0)
            }
            _ => seen.reports.get(&record.leader).and_then(|leader| leader.progress.clone()).unwrap_or((
                "checking all controllers".to_owned(),
                0,
                0,
            )),
        };
        let revisions = Vec::from_iter(seen.reports.values().map(|report| report.revision));
        if revisions != news.0 {
            news = (revisions, Instant::now());
        }
        if work != shown {
            drop(bar.take());
            let new = bar.insert(if total > 0 {
                progress::bytes(&work, Some(total))
            } else {
                progress::waiting(&work)
            });
            if new.is_hidden() {
                eprintln!("{work}");
            }
            shown = work;
        }
        bar.iter().for_each(|bar| bar.set_position(done));
    }
    bail!("{outstanding}: see `k0s status` on each, and repeat the command when all run")
}
