//! A controller's share of a rotation of keys. When it is the controller's turn, it updates its key files, restarts its components,
//! and writes its progress to the rotation record.
//!
//! This code keeps running while the API server restarts, so it is not one of the parts of `cluster`.
//! `operation::rotation_record` describes the invariant.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;
use tokio::sync::{mpsc, oneshot};
use worker::host::paths::Paths;
use worker::status::problems::{Reporter, Severity};

use super::certificates::{Certificates, Change};
use crate::config::ClusterSpec;
use crate::datastore::secrets;
use crate::kubernetes::reconcile::{Decision, Failure, Memory, Part, Subject};
use crate::operation::rotation_record::{Phase, RotationRecord, RotationStore, SUBJECT};
use crate::os::fault;
use crate::pki::journal::{self, Id, Stage};
use crate::pki::succession::Key;

const LOOK_EVERY: Duration = Duration::from_secs(1);
const IDLE_LOOK_EVERY: Duration = Duration::from_secs(5);
/// Seconds between two signs of life in the rotation record during this controller's turn. They are needed because the controller
/// cannot renew its lease while its API server is down.
const SIGN_EVERY: i64 = 10;
/// Time limit for a restart of the components. It is longer than they may take to stop and to start.
const RESTART_WITHIN: Duration = Duration::from_secs(1800);

/// A request to the task that owns the components.
pub enum Order {
    Change(Box<Change>, oneshot::Sender<Result<(), String>>),
    /// Stops the components permanently, with this reason. An API server that still trusts a dropped key would admit anyone who
    /// has that key.
    Halt(String),
}

pub struct OwnKeys {
    store: RotationStore,
    paths: Paths,
    /// Name of this controller's lease.
    name: String,
    orders: mpsc::Sender<Order>,
    /// The running components use the keys of this rotation, at this stage.
    applied: Memory<Option<(Id, Stage)>>,
}

#[derive(Default)]
pub struct Facts {
    record: RotationRecord,
    name: String,
    is_applied: bool,
    has_journal: bool,
    /// The error message, if this controller still uses a key that the cluster has dropped.
    missed: Option<String>,
    /// True if the record in the datastore is at an earlier stage than this controller's files.
    is_overtaken: bool,
    now: i64,
}

#[derive(Debug)]
pub enum Step {
    PutBack,
    Apply,
    Note,
    SignOfLife,
    Halt(String),
}

impl OwnKeys {
    pub fn new(paths: &Paths, spec: &ClusterSpec, name: &str) -> (OwnKeys, mpsc::Receiver<Order>) {
        let store = RotationStore::of(paths, spec);
        let (orders, taken) = mpsc::channel(1);
        (
            OwnKeys {
                store,
                paths: paths.clone(),
                name: name.to_owned(),
                orders,
                applied: Memory::default(),
            },
            taken,
        )
    }

    /// Updates the key files to match the rotation record, and retries until that works. No component runs yet, so this controller
    /// need not wait for its turn to restart.
    pub async fn catch_up(&self, certificates: &mut Certificates) {
        let problem = Reporter::new(SUBJECT);
        while !self.store.needs_api()
            && let Err(failure) = self.try_catch_up(certificates).await
        {
            problem.report(Severity::NotReady, format!("kube-apiserver cannot start yet: {failure}"), "");
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    async fn try_catch_up(&self, certificates: &mut Certificates) -> Result<(), Failure> {
        self.put_back().await?;
        let Facts { record, has_journal, missed, .. } = self.facts().await?;
        if record.phase == Phase::Done && !has_journal {
            return Ok(missed.map_or(Ok(()), Err)?);
        }
        certificates.change(self.prepare(&record).await?).await?;
        *self.applied.get() = Some((record.id, record.phase.stage()));
        Ok(())
    }

    /// Replaces the datastore's record if it is behind this controller's files. The leader then repeats the rest of that rotation.
    async fn put_back(&self) -> Result<(), Failure> {
        let (stored, version) = self.store.read().await?;
        let Some(applied) = stored.overtaken_in(&self.paths.pki_dir()) else { return Ok(()) };
        let has_new_seal = applied.phase.stage() == Stage::Drop && applied.replaces(Key::ServiceAccount);
        if has_new_seal && !self.store.needs_api() {
            unless_unopened(secrets::KeyringStore::of(&self.paths)?.seal_anew().await)?;
        }
        if !self.store.replace(version, &applied).await? {
            return Err(Failure::Transient(
                "the state of the rotation was changed at the same moment".to_owned(),
            ));
        }
        tracing::warn!(
            "the datastore had reverted to an earlier stage of a rotation of keys. The rotation now continues with this controller's keys"
        );
        Ok(())
    }

    async fn facts(&self) -> Result<Facts, Failure> {
        let (record, _) = self.store.read().await?;
        Ok(Facts {
            name: self.name.clone(),
            is_applied: *self.applied.get() == Some((record.id, record.phase.stage())),
            has_journal: self.paths.pki(journal::FILE).exists(),
            missed: record.check_dropped(&self.paths.pki_dir()).err().map(|error| error.to_string()),
            is_overtaken: record.overtaken_in(&self.paths.pki_dir()).is_some(),
            now: Timestamp::now().as_second(),
            record,
        })
    }

    async fn prepare(&self, record: &RotationRecord) -> Result<Change, Failure> {
        if record.replaces(Key::ServiceAccount) && !self.store.needs_api() {
            // The keyring (the keys that encrypt Secrets) may be encrypted with the service-account key, whose file is about to be written.
            unless_unopened(secrets::KeyringStore::of(&self.paths)?.keep_seal().await)?;
        }
        let new_leaves = match record.phase == Phase::Trust
            || record.is_cancelled()
            || record.has_reached(&self.name, Stage::Issue)
        {
            true => BTreeSet::new(),
            false => {
                Key::ALL.into_iter().filter(|kind| record.keys.is_empty() || record.replaces(*kind)).collect()
            }
        };
        Ok(Change { record: record.clone(), new_leaves })
    }
}

/// Ignores the error if it says that this controller cannot decrypt the keyring, so that the rotation continues. `secrets_keys`
/// reports that error.
fn unless_unopened(outcome: std::io::Result<()>) -> std::io::Result<()> {
    outcome.or_else(|error| if error.kind() == std::io::ErrorKind::InvalidData { Ok(()) } else { Err(error) })
}

impl Part for OwnKeys {
    type Facts = Facts;
    type Step = (Step, RotationRecord);

    fn subject(&self) -> Subject {
        Subject::warning(SUBJECT)
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        // Outside of a rotation, ignore the failure. The datastore's monitor already reports a datastore that does not answer.
        self.facts().await.or_else(|failure| {
            if self.paths.pki(journal::FILE).exists() { Err(failure) } else { Ok(Facts::default()) }
        })
    }

    fn decide(
        Facts { record, name, is_applied, has_journal, missed, is_overtaken, now }: Facts,
        decision: &mut Decision<(Step, RotationRecord)>,
    ) {
        let phase = record.phase;
        let subject = Subject::error("keys of this controller");
        decision.again_after =
            Some(if matches!(phase, Phase::Waiting | Phase::Done) { IDLE_LOOK_EVERY } else { LOOK_EVERY });
        if is_overtaken {
            decision.step(subject, (Step::PutBack, record));
            return;
        }
        if let Some(reason) = missed.filter(|_| !has_journal) {
            decision.step(subject, (Step::Halt(reason), record));
            return;
        }
        let turn = record.controller.as_ref().filter(|(asked, _)| *asked == name);
        if turn.is_some_and(|(_, sign)| (now - sign).abs() >= SIGN_EVERY) {
            decision.step(subject.clone().key("sign of life"), (Step::SignOfLife, record.clone()));
        }
        if phase == Phase::Done {
            // The file `pki/rotation.json` remains if this controller was cut off from the others during the phase `Drop`.
            if has_journal {
                decision.step(subject, (Step::Apply, record)).within(RESTART_WITHIN);
            }
            return;
        }
        decision.problem(Subject::warning(SUBJECT).remedy("see `k0s certificate status`"), phase.meaning());
        if !record.has_reached(&name, phase.stage()) && (is_applied || turn.is_some()) {
            decision
                .step(subject, (if is_applied { Step::Note } else { Step::Apply }, record))
                .within(RESTART_WITHIN);
        }
    }

    async fn act(&self, (step, record): &(Step, RotationRecord)) -> Result<(), Failure> {
        let name = &self.name;
        let stage = record.phase.stage();
        match step {
            Step::PutBack => self.put_back().await?,
            Step::Apply => {
                let (answer, answered) = oneshot::channel();
                self.orders.send(Order::Change(Box::new(self.prepare(record).await?), answer)).await.ok();
                answered.await.map_err(|_| Failure::Unknown)??;
                *self.applied.get() = Some((record.id, stage));
            }
            Step::Halt(reason) => {
                self.orders.send(Order::Halt(reason.clone())).await.ok();
            }
            Step::Note => {
                fault::step(format_args!("{stage:?}: note that this controller is done"))?;
                self.store.update(record, |record| record.reached.extend([(name.clone(), stage)])).await?
            }
            Step::SignOfLife => {
                let sign = |record: &mut RotationRecord| {
                    if let Some((_, sign)) = record.controller.as_mut().filter(|(asked, _)| asked == name) {
                        *sign = Timestamp::now().as_second();
                    }
                };
                self.store.update(record, sign).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_controller_changes_its_keys_only_in_its_turn() {
        for (phase, turn, is_applied, has_journal, expected) in [
            (Phase::Done, ("", 0), false, false, &[][..]),
            (Phase::Trust, ("other", 0), false, false, &["trust"]),
            (Phase::Trust, ("own", 0), false, false, &["Apply", "trust"]),
            (Phase::Trust, ("own", -20), false, true, &["SignOfLife", "Apply", "trust"]),
            (Phase::Waiting, ("", 0), true, true, &["Note", "still trusted"]),
            (Phase::Done, ("", 0), false, true, &["Apply"]),
        ] {
            let mut facts = Facts { name: "own".to_owned(), is_applied, has_journal, ..Facts::default() };
            (facts.record.phase, facts.record.controller) = (phase, Some((turn.0.to_owned(), turn.1)));
            Decision::of::<OwnKeys>(facts).check(|(step, _)| format!("{step:?}"), expected);
        }
        let overtaken = Facts { has_journal: true, is_overtaken: true, ..Facts::default() };
        Decision::of::<OwnKeys>(overtaken).check(|(step, _)| format!("{step:?}"), &["PutBack"]);
        let missed = Facts { missed: Some("dropped".to_owned()), ..Facts::default() };
        Decision::of::<OwnKeys>(missed).check(|(step, _)| format!("{step:?}"), &["Halt"]);
    }
}
