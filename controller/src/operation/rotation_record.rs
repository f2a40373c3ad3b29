//! The record of the last rotation of certificates and keys.
//!
//! ```text
//! rotate ─► Trust ──────► Issue ──────► Renew ──────► Waiting ─► drop-old ─► Drop ──────► Done
//!           controllers,  controllers   system pods,  machines               controllers,
//!           nodes                       nodes         that return            nodes
//! ```
//! `k0s certificate` writes the record and watches it. The leader gives one machine after the other its turn
//! (`rotation::leader`). A controller takes its turn in `rotation::own_keys`, and a node in `worker::role::trust`.
//!
//! Invariant: nothing is signed with a new key before every running controller trusts it, and a controller that starts updates
//! its keys before its API server starts. Only the operator begins the *drop*, which removes the keys that are not in use.
//!
//! A controller's files never return to an earlier stage, but the datastore can. So each controller keeps the last record that it
//! has applied, and writes that record again if the datastore has an earlier one.

mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use worker::host::causes::with_causes;
use worker::host::files::{self, Access};

pub use self::store::{KEY, RotationStore};
use crate::pki::journal::{Id, Journal, Stage};
use crate::pki::seal::Seal;
use crate::pki::succession::{Key, Successor, fingerprint};

pub const SUBJECT: &str = "rotation of keys";
const FORMAT: &[u8] = b"k0s-rotation-1:";
/// A file in `pki`. It holds the last rotation record that this controller has applied, if that rotation had new keys.
const APPLIED: &str = "rotation.last";
/// If this environment variable is `1`, the controller runs even with a key that the cluster has dropped.
const ACCEPT: &str = "K0S_ACCEPT_DROPPED_KEYS";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Phase {
    Trust,
    Issue,
    Renew,
    Waiting,
    Drop,
    #[default]
    Done,
}

/// The default stands for a cluster that has had no rotation. Times are seconds since 1970.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RotationRecord {
    pub id: Id,
    pub phase: Phase,
    /// Fingerprints of the new keys. Empty if only leaf certificates are replaced.
    pub keys: BTreeMap<Key, String>,
    /// Fingerprints of the keys that are being replaced. The phase `Drop` moves them to `dropped`, which lists every key that a
    /// rotation has ever removed.
    old: BTreeSet<String>,
    dropped: BTreeSet<String>,
    /// The cancelled rotations. A cancelled rotation removes its new keys instead of the old ones. All of them are listed, because
    /// a controller that was powered off may have missed any of the cancellations.
    cancelled: Vec<Id>,
    /// The new keys and certificates in hex, encrypted with the old `ca.key` and `sa.key`. The phase `Drop` clears this field.
    sealed: String,
    /// The stage that each controller has reached, by the name of its lease.
    pub reached: BTreeMap<String, Stage>,
    /// The controller whose turn it is, and the time of its last sign of life.
    pub controller: Option<(String, i64)>,
    /// The nodes whose turn it is, each with the time at which its turn began.
    pub nodes: BTreeMap<String, i64>,
    pub pod: Option<Replaced>,
    /// The time at which the phase `Renew` began. Pods that were created earlier have started with the old keys.
    pub issued_at: i64,
    /// True while the leader replaces the system pods because the CA was renewed or replaced without a rotation. In that case,
    /// `issued_at` stays 0 until newly created pods receive the changed CA.
    pub has_outdated_pods: bool,
    /// True until a scheduled backup contains the current keys.
    pub lacks_archive: bool,
    /// A description of the current work, which is shown to the operator.
    pub activity: String,
}

/// A system pod whose replacement is not ready yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replaced {
    pub name: String,
    pub node: String,
    pub workload: String,
    /// The workload's pods that were ready before the replacement, including this pod if it was ready. For a DaemonSet, only
    /// the pods on the same node are listed.
    pub ready: BTreeSet<String>,
}

impl Phase {
    pub fn stage(self) -> Stage {
        match self {
            Phase::Trust => Stage::Trust,
            Phase::Issue | Phase::Renew | Phase::Waiting => Stage::Issue,
            Phase::Drop | Phase::Done => Stage::Drop,
        }
    }

    pub fn meaning(self) -> &'static str {
        match self {
            Phase::Trust => "machines learn to trust the new keys",
            Phase::Issue => "controllers begin to use the new keys",
            Phase::Renew => "system pods and nodes get new credentials",
            Phase::Waiting => "the new keys are in use, and the old ones are still trusted",
            Phase::Drop => "machines drop the keys that are not in use",
            Phase::Done => "done",
        }
    }
}

impl RotationRecord {
    /// Returns the record of the next rotation. `dir` contains the keys in use.
    pub fn begin(&self, dir: &Path, successors: &BTreeMap<Key, Successor>) -> io::Result<RotationRecord> {
        let mut next = RotationRecord {
            id: Id { number: self.id.number + 1, random: rand::random() },
            phase: if successors.is_empty() { Phase::Issue } else { Phase::Trust },
            dropped: self.dropped.clone(),
            cancelled: self.cancelled.clone(),
            has_outdated_pods: self.has_outdated_pods,
            sealed: hex::encode(seal(dir)?.close(successors)?),
            ..RotationRecord::default()
        };
        for (kind, successor) in successors {
            let new = fingerprint(&successor.key).map_err(io::Error::other)?;
            next.old.extend(in_use(dir, *kind).filter(|old| *old != new));
            next.dropped.remove(&new);
            next.keys.insert(*kind, new);
        }
        Ok(next)
    }

    pub fn enter(&mut self, phase: Phase) {
        (self.phase, self.controller, self.pod) = (phase, None, None);
        self.activity.clear();
        if phase != Phase::Waiting {
            self.nodes.clear();
        }
        if phase >= Phase::Drop {
            self.sealed.clear();
            self.dropped.append(&mut self.old);
        }
    }

    /// Cancels the rotation, which must be in the phase `Trust`. If it is a controller's turn, that controller keeps its turn,
    /// because there might be no leader left that could give out the next turn.
    pub fn cancel(&mut self) {
        let turn = self.controller.take();
        self.cancelled.push(self.id);
        self.old.clear();
        self.enter(Phase::Drop);
        self.controller = turn;
    }

    pub fn is_cancelled(&self) -> bool {
        self.cancelled.contains(&self.id)
    }

    pub fn replaces(&self, kind: Key) -> bool {
        self.keys.contains_key(&kind)
    }

    /// True if pods receive one of the replaced keys, or something that such a key has signed.
    pub fn concerns_pods(&self) -> bool {
        self.replaces(Key::Cluster) || self.replaces(Key::ServiceAccount)
    }

    pub fn has_reached(&self, controller: &str, stage: Stage) -> bool {
        self.reached.get(controller) >= Some(&stage)
    }

    /// The text with which a node reports that it has completed this stage. `None` if nodes have nothing to do in the stage.
    pub fn step_of_nodes(&self, stage: Stage) -> Option<String> {
        let has_work = self.replaces(Key::Cluster)
            || stage == Stage::Issue && (self.concerns_pods() || self.keys.is_empty());
        has_work.then(|| format!("{}-{:08x}-{stage:?}", self.id.number, self.id.random))
    }

    /// Returns the rotation record that was last applied to the key files in `dir`, if that record is further advanced than `self`.
    pub fn overtaken_in(&self, dir: &Path) -> Option<RotationRecord> {
        let applied: RotationRecord = serde_json::from_slice(&fs::read(dir.join(APPLIED)).ok()?).ok()?;
        let is_further = applied.id.number > self.id.number
            || applied.id == self.id && applied.phase.stage() > self.phase.stage();
        is_further.then_some(applied)
    }

    /// Updates the files of the three CAs and the service-account key to this record's stage. Blocks.
    pub fn apply(&self, dir: &Path) -> io::Result<()> {
        self.change_keys(dir)?;
        if self.keys.is_empty() || self.overtaken_in(dir).is_some() {
            return Ok(());
        }
        files::ensure(&dir.join(APPLIED), &serde_json::to_vec(self)?, Access::new(0o600))
            .map_err(|error| io::Error::other(with_causes(&error)))
    }

    fn change_keys(&self, dir: &Path) -> io::Result<()> {
        let failed = |error| io::Error::other(with_causes(&error));
        match Journal::read(dir).map_err(failed)? {
            Some(own) if own.stage == Stage::Trust && self.cancelled.contains(&own.id) => {
                own.undo(dir).map_err(failed)?
            }
            Some(own) if own.id == self.id => return own.advance(dir, self.phase.stage()).map_err(failed),
            Some(earlier) if earlier.id.number < self.id.number => {
                earlier.advance(dir, Stage::Drop).map_err(failed)?
            }
            // The datastore was set back to a time before the rotation that this controller's journal describes. Both the old and
            // the new keys stay trusted.
            Some(_) => Journal::remove(dir).map_err(failed)?,
            None => {}
        }
        self.check_dropped(dir)?;
        if self.sealed.is_empty() || self.keys.is_empty() {
            return Ok(());
        }
        let successors = seal(dir)?.open(&hex::decode(&self.sealed).unwrap_or_default()).ok_or_else(|| {
            let message = "pki/ca.key and pki/sa.key are not those that the rotation began with: copy pki from another controller";
            io::Error::new(io::ErrorKind::InvalidData, message)
        })?;
        Journal::begin(dir, self.id, successors)
            .and_then(|journal| journal.advance(dir, self.phase.stage()))
            .map_err(failed)
    }

    /// Fails if `dir` still uses a key that the cluster has dropped, which means that this controller has missed a whole rotation.
    /// Its API server would accept credentials that the old key has signed.
    pub fn check_dropped(&self, dir: &Path) -> io::Result<()> {
        if self.dropped.is_empty() || std::env::var_os(ACCEPT).is_some_and(|value| value == "1") {
            return Ok(());
        }
        let is_dropped = |kind: &Key| in_use(dir, *kind).is_some_and(|key| self.dropped.contains(&key));
        let Some((_, file)) = Key::ALL.into_iter().find(is_dropped).map(Key::files) else { return Ok(()) };
        let message = format!(
            "the cluster has dropped the key in pki/{file} in a key rotation. Copy pki from another controller or restore a later \
             backup, and restart k0s. \
             To use this key again, set {ACCEPT}=1"
        );
        Err(io::Error::new(io::ErrorKind::InvalidData, message))
    }
}

/// The fingerprint of a key in `dir`.
pub fn in_use(dir: &Path, kind: Key) -> Option<String> {
    fingerprint(&fs::read_to_string(dir.join(kind.files().1)).ok()?).ok()
}

fn seal(dir: &Path) -> io::Result<Seal> {
    Seal::derived(FORMAT, &[Key::Cluster, Key::ServiceAccount].map(|kind| dir.join(kind.files().1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_controller_remembers_the_drop_when_the_datastore_has_gone_back() {
        let key = || rcgen::KeyPair::generate().unwrap().serialize_pem();
        let old = key();
        let [own, was_off] = [(); 2].map(|()| {
            let dir = tempfile::tempdir().unwrap();
            ["ca.key", "sa.key"].iter().for_each(|name| fs::write(dir.path().join(name), &old).unwrap());
            dir
        });
        fs::write(own.path().join("sa.key"), key()).unwrap();
        let before = RotationRecord::default();
        let new = Successor { public: String::new(), key: key(), bridge: String::new() };
        let mut waiting = before.begin(own.path(), &[(Key::Cluster, new)].into()).unwrap();
        waiting.enter(Phase::Waiting);
        waiting.apply(own.path()).unwrap();
        assert_eq!(waiting.overtaken_in(own.path()), None);
        let mut dropping = waiting.clone();
        dropping.enter(Phase::Drop);
        dropping.apply(own.path()).unwrap();

        for earlier in [before, waiting] {
            earlier.check_dropped(was_off.path()).unwrap();
            let put_back = earlier.overtaken_in(own.path()).unwrap();
            put_back.apply(own.path()).unwrap();
            assert!(put_back.check_dropped(was_off.path()).is_err());
        }
        dropping.enter(Phase::Done);
        assert_eq!(dropping.overtaken_in(own.path()), None);
    }

    #[test]
    fn a_controller_catches_up_unless_it_was_off_from_before_the_start_until_the_drop() {
        let key = || rcgen::KeyPair::generate().unwrap().serialize_pem();
        let old = key();
        let new = Successor { public: String::new(), key: key(), bridge: String::new() };
        let [early, late, too_late] = [(); 3].map(|()| {
            let dir = tempfile::tempdir().unwrap();
            ["ca.key", "sa.key"].iter().for_each(|name| fs::write(dir.path().join(name), &old).unwrap());
            dir
        });
        let both = [(Key::Cluster, new.clone()), (Key::ServiceAccount, new)].into();
        let mut record = RotationRecord::default().begin(early.path(), &both).unwrap();
        assert!(!serde_json::to_string(&record).unwrap().contains("PRIVATE"));
        record.apply(early.path()).unwrap();
        assert_eq!(in_use(early.path(), Key::Cluster), fingerprint(&old).ok());
        let mut cancelled = record.clone();
        cancelled.cancel();
        record.apply(too_late.path()).unwrap();
        cancelled.begin(late.path(), &BTreeMap::new()).unwrap().apply(too_late.path()).unwrap();
        assert_eq!(in_use(too_late.path(), Key::Cluster), fingerprint(&old).ok());
        record.enter(Phase::Waiting);
        record.apply(late.path()).unwrap();
        record.enter(Phase::Drop);

        let next = record.begin(late.path(), &BTreeMap::new()).unwrap();
        next.apply(early.path()).unwrap();
        for dir in [early, late] {
            assert_eq!(in_use(dir.path(), Key::Cluster).as_ref(), record.keys.get(&Key::Cluster));
        }
        assert!(
            next.apply(too_late.path())
                .unwrap_err()
                .to_string()
                .contains("has dropped the key in pki/ca.key")
        );
    }
}
