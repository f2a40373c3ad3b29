//! Begins or cancels a move: checks the cluster as a whole, and writes the record. Each controller then runs its own `checks`.
//!
//! Conflicts with other operations are decided in `operation::gate`. `k0s datastore move` calls this.

use anyhow::{Context, Result, bail, ensure};
use worker::host::paths::Paths;

use super::site::Site;
use crate::cluster;
use crate::config::{ClusterSpec, Datastore, PEER_PORT};
use crate::datastore::existing;
use crate::datastore::members::{Member, Members, Voters};
use crate::datastore::moves::Target;
use crate::kubernetes::api_client;
use crate::operation::gate::Operation;
use crate::operation::move_record::{Board, MoveRecord, MoveState, Secrets, Seen, Step};
use crate::operation::permit::{self, Permit};
use crate::operation::rotation_record::RotationStore;
use crate::operation::survey::Surveyor;
use crate::os::fault;
use crate::pki::member;

pub struct Request<'a> {
    pub paths: &'a Paths,
    pub spec: &'a ClusterSpec,
    pub target: &'a Target,
    pub is_dry_run: bool,
    /// The operator has confirmed that only this cluster uses the external etcd.
    pub is_only_client: bool,
    /// The peer port that a new raft group uses while upstream's etcd still occupies the usual port.
    pub interim_port: u16,
}

/// The action that `k0s datastore move` takes, given the stored record. A repeated command does not begin a second move.
#[derive(Debug, PartialEq, Eq)]
enum Intent {
    Begin,
    Follow(u64),
    Nothing,
}

/// The parts of a request that are compared with the stored record.
struct Asked<'a> {
    to: &'a str,
    is_dry_run: bool,
    /// True if this controller already uses the target storage.
    is_in_use: bool,
}

impl Request<'_> {
    /// The target's name in the record and in messages.
    pub fn name(&self) -> Result<String> {
        let new = self.new_datastore()?;
        Ok(if self.target.data_source.is_empty() {
            new.kind().to_string()
        } else {
            existing::place(&new, self.paths)
        })
    }

    /// Returns the id of the move to watch, or `None` if the cluster uses the target already.
    pub async fn begin(&self, board: &Board, seen: &Seen) -> Result<Option<u64>> {
        let Request { paths, spec, .. } = self;
        let old = spec.datastore(&paths.data_dir)?;
        let new = self.new_datastore()?;
        let is_in_use =
            existing::place(&old, paths) == existing::place(&new, paths) && !existing::runs_etcd(&old, paths);
        match intent(&Asked { to: &self.name()?, is_dry_run: self.is_dry_run, is_in_use }, seen) {
            Intent::Begin => {}
            Intent::Follow(id) => return Ok(Some(id)),
            Intent::Nothing => return Ok(None),
        }
        let surveyor = Surveyor::of(paths, spec);
        permit::check(&surveyor, Operation::Move).await?;
        let record = self.record(&old, &new, seen.cluster_id).await?;
        let write = async |permit: Permit| {
            if matches!(old, Datastore::ExternalEtcd(_)) && !self.is_dry_run {
                copy_rotation_record(paths, spec).await?;
            }
            fault::step("write the record of the move")?;
            board.replace(seen, &record, &permit.unchanged).await
        };
        if !permit::with(&surveyor, Operation::Move, write).await?? {
            permit::check(&surveyor, Operation::Move).await?;
            bail!("another operation has begun at the same moment: repeat the command");
        }
        Ok(Some(record.id))
    }

    fn new_datastore(&self) -> Result<Datastore> {
        Ok(self.target.datastore(&self.spec.storage, self.paths)?)
    }

    /// Checks the cluster, and builds the record of the move. `from` is the cluster id of the old store.
    async fn record(&self, old: &Datastore, new: &Datastore, from: u64) -> Result<MoveRecord> {
        let controllers = self.check(old, new).await?;
        let is_raft = matches!(new, Datastore::Raft { .. });
        // In a move away from upstream's etcd, the new raft group reuses that etcd's CA, which all controllers already have.
        let ca =
            is_raft.then(|| member::authority(&self.paths.pki_dir(), &self.spec.storage.etcd)).transpose()?;
        let secrets =
            Secrets { target: self.target.clone(), ca: ca.map(|ca| [ca.pem.certificate, ca.pem.key]) };
        Ok(MoveRecord {
            id: rand::random(),
            state: MoveState::Running,
            from,
            to: self.name()?,
            leader: Site::name_with(self.spec),
            controllers,
            peer_port: if is_raft && existing::runs_etcd(old, self.paths) {
                self.interim_port
            } else {
                PEER_PORT
            },
            is_dry_run: self.is_dry_run,
            sealed: secrets.seal(self.paths)?,
            marked_at: None,
        })
    }

    /// Checks the cluster as a whole, and returns the controllers that must take part.
    async fn check(&self, old: &Datastore, new: &Datastore) -> Result<Vec<String>> {
        let Request { paths, spec, .. } = self;
        let is_external = matches!(old, Datastore::ExternalEtcd(_));
        ensure!(
            !is_external || self.is_only_client || self.is_dry_run,
            "the external etcd will refuse writes after the move: confirm with --no-other-clients that only this cluster uses it"
        );
        let client = api_client::admin(paths, &spec.api)?;
        if let Some(reason) = cluster::too_old(&client).await.context("the Kubernetes API must answer")? {
            bail!(reason);
        }
        let controllers = match old {
            Datastore::Sqlite { .. } => vec![Site::name_with(spec)],
            Datastore::Raft { .. } => {
                let members = Members::of(&paths.datastore_socket());
                let Voters { controllers, witnesses } = members.voter_names().await?;
                ensure!(
                    witnesses.is_empty(),
                    "only raft has witnesses: first run `k0s etcd leave` on each witness ({}), and then run this command on a controller \
                     ({})",
                    witnesses.join(", "),
                    controllers.join(", ")
                );
                let name = |member: Member| {
                    if member.name.is_empty() { member.peer_urls.concat() } else { member.name }
                };
                members.list().await?.members.into_iter().map(name).collect()
            }
            // If the cluster has only one controller, it may have no lease.
            _ => Some(cluster::all_running(&client).await?)
                .filter(|all| !all.is_empty())
                .unwrap_or_else(|| vec![Site::name_with(spec)]),
        };
        ensure!(
            new.kind().is_shared() || controllers.len() == 1,
            "SQLite is for one controller, but the cluster has {}: remove the other controllers first",
            controllers.join(", ")
        );
        Ok(controllers)
    }
}

fn intent(asked: &Asked<'_>, seen: &Seen) -> Intent {
    let is_unfinished = seen.reports.values().any(|report| report.step != Step::Done);
    match &seen.record {
        Some(record) if record.state.is_in_flight() => {
            match record.to == asked.to && record.is_dry_run == asked.is_dry_run {
                true => Intent::Follow(record.id),
                // `operation::gate` will refuse this move, with a message that names the move in flight.
                false => Intent::Begin,
            }
        }
        _ if !asked.is_in_use => Intent::Begin,
        Some(record) if record.state == MoveState::Arrived && record.to == asked.to && is_unfinished => {
            Intent::Follow(record.id)
        }
        _ => Intent::Nothing,
    }
}

/// Cancels the move in flight. Returns the recorded reason, which also says if a copy of the data may remain in the target.
pub async fn cancel(board: &Board, seen: &Seen) -> Result<String> {
    let in_flight = seen.record.as_ref().filter(|record| record.state.is_in_flight());
    let ended =
        board.end(in_flight.context("no move is in flight")?.id, "it was cancelled".to_owned()).await?;
    match ended.map(|record| record.state) {
        Some(MoveState::Failed(reason)) => Ok(reason),
        _ => bail!("the cluster has switched already to the new storage, so the move cannot be cancelled"),
    }
}

/// Copies the record of the last key rotation from a Secret to a key of the datastore. On an external etcd, k0s keeps the record
/// in the Secret. On k0s's own storages, it keeps the record under that key.
async fn copy_rotation_record(paths: &Paths, spec: &ClusterSpec) -> Result<()> {
    let (rotation, version) = RotationStore::of(paths, spec).read().await?;
    if version > 0 {
        let store = RotationStore::in_datastore(paths);
        store.replace(store.read().await?.1, &rotation).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::decide::tests::record;
    use super::*;
    use crate::operation::move_record::Report;

    #[test]
    fn a_repeated_command_follows_its_move_and_begins_no_second_one() {
        let id = record(MoveState::Running).id;
        for (state, step, to, is_in_use, expected) in [
            (MoveState::Running, Step::Begun, "raft", false, Intent::Follow(id)),
            (MoveState::Running, Step::Begun, "sqlite", true, Intent::Begin),
            (MoveState::Failed(String::new()), Step::Held, "raft", false, Intent::Begin),
            (MoveState::Arrived, Step::Held, "raft", true, Intent::Follow(id)),
            (MoveState::Arrived, Step::Done, "raft", true, Intent::Nothing),
            (MoveState::Arrived, Step::Done, "sqlite", false, Intent::Begin),
        ] {
            let reports = [("a".to_owned(), Report { step, ..Report::default() })].into();
            let seen = Seen { record: Some(record(state)), reports, ..Seen::default() };
            assert_eq!(
                intent(&Asked { to, is_dry_run: false, is_in_use }, &seen),
                expected,
                "{:?} {to}",
                seen.record
            );
        }
    }
}
