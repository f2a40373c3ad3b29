//! The condition of the running datastore for `k0s status`, and its problems: no leader, alarms, lagging members, or an
//! unreachable database.
//!
//! None of the requests made here write to the datastore.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kine_rs::snapshot::FENCE;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use worker::host::paths::Paths;
use worker::host::timed::Deadline;
use worker::status::Datastore;
use worker::status::problems::{Reporter, Severity};

use super::InUse;
use super::members::{Alarm, Group, Members, Progress};
use crate::config::DatastoreKind;

const LOOK_EVERY: Duration = Duration::from_secs(30);
/// The status waits this long for the datastore, which does not answer while it looks for its first leader.
pub(crate) const ANSWERED_WITHIN: Duration = Duration::from_secs(4);
/// If a datastore that has answered before answers no request for this long, it is reported as overdue.
const SILENT_FOR_MAX: Duration = Duration::from_secs(120);
/// Number of log entries by which a member may lag behind the leader. A busy cluster writes this many in a few seconds.
pub const LAG_ENTRIES_MAX: u64 = 5_000;

pub struct Condition {
    in_use: watch::Receiver<InUse>,
    members: Members,
    /// False until this member first has a leader. The wait for that first leader is reported separately.
    has_started: AtomicBool,
    /// The deadline for the datastore's next answer. It is replaced at each answer.
    next_answer: Mutex<Option<Deadline>>,
    own: Reporter,
    others: Reporter,
    full_disks: Reporter,
    /// Directory that exists after this member's data was repaired.
    evidence: PathBuf,
    repair: Reporter,
    quorum: Reporter,
}

impl Condition {
    pub fn new(in_use: watch::Receiver<InUse>, paths: &Paths) -> Arc<Condition> {
        Arc::new(Condition {
            in_use,
            members: Members::of(&paths.datastore_socket()),
            has_started: AtomicBool::new(false),
            next_answer: Mutex::default(),
            own: Reporter::new("datastore"),
            evidence: kine_rs::backend::evidence_directory(&paths.database()),
            repair: Reporter::new("datastore"),
            quorum: Reporter::new("datastore"),
            others: Reporter::new("other controllers"),
            full_disks: Reporter::new("other controllers"),
        })
    }

    /// Keeps the reported problems up to date, even while nobody asks for the status.
    pub async fn follow(self: Arc<Condition>) {
        loop {
            sleep(LOOK_EVERY).await;
            self.examine().await;
        }
    }

    pub async fn examine(&self) -> Datastore {
        let in_use = self.in_use.borrow().clone();
        let kind = if in_use.is_upstream { "etcd".to_owned() } else { in_use.datastore.kind().to_string() };
        if !in_use.is_raft() {
            self.others.resolve();
            self.full_disks.resolve();
            self.quorum.resolve();
        }
        let mut found = Datastore { kind, ..Datastore::default() };
        self.repair.show(
            Severity::Warning,
            self.evidence.exists().then(|| {
                "this controller's data differed from that of the other controllers, and was replaced"
                    .to_owned()
            }),
            &format!("check this machine's memory and disk, then remove {}", self.evidence.display()),
        );
        if in_use.datastore.kind() == DatastoreKind::ExternalEtcd {
            self.expect_answer(None);
        } else {
            // After a timeout, show the fields that were filled in so far.
            timeout(ANSWERED_WITHIN, self.ask(&in_use, &mut found)).await.ok();
        }
        found
    }

    fn expect_answer(&self, deadline: Option<Deadline>) {
        *self.next_answer.lock().expect("no holder panics") = deadline;
    }

    async fn ask(&self, in_use: &InUse, found: &mut Datastore) {
        if let Some(outage) = in_use.health.report().outage {
            self.expect_answer(None);
            let remedy = "check the database server and the network to it";
            return self.own.report(Severity::NotReady, outage.reason, remedy);
        }
        // An error means that the datastore has not started yet.
        let Ok(status) = self.members.status().await else { return };
        self.expect_answer(Some(Deadline::new("the request for the datastore's status", SILENT_FOR_MAX)));
        found.size_bytes = Some(status.db_size);
        found.alarms = status.alarms.clone();
        let is_raft = in_use.datastore.kind() == DatastoreKind::Raft;
        if is_raft {
            let role = match status.member_id() {
                own if own == status.leader => "leader",
                own if self.members.witnesses().await.is_ok_and(|witnesses| witnesses.contains(&own)) => {
                    "witness"
                }
                _ => "follower",
            };
            found.role = Some(if status.is_learner { "learner" } else { role }.to_owned());
        }
        if is_raft && status.leader == 0 {
            let severity =
                if self.has_started.load(Ordering::Relaxed) { Severity::NotReady } else { Severity::Waiting };
            let remedy = "start the other controllers, and check that they reach each other on port 2380 and have the same pki/etcd/ca.crt";
            return self.own.report(
                severity,
                "has no leader, because most controllers are unreachable",
                remedy,
            );
        }
        self.has_started.store(true, Ordering::Relaxed);
        let is_fenced = found.alarms.iter().any(|alarm| alarm == "CORRUPT")
            && self.members.alarms().await.is_ok_and(|all| all.iter().any(|alarm| alarm.member_id == FENCE));
        match found.alarms.first() {
_ if is_fenced => self.own.report(Severity::NotReady, "refuses writes, because it was exported", "continue with upstream's k0s. You \
    can cancel the export with `k0s etcd alarm disarm`, but only if no controller has started upstream's k0s yet"),
            None => self.own.resolve(),
            Some(alarm) if alarm == "NOSPACE" => self.own.report(
                Severity::NotReady,
                "refuses writes because of the alarm NOSPACE: a controller's disk is full, or the data has reached its quota",
                "free disk space, and writes resume. If the data has reached its quota, run `k0s etcd compact`, `defrag` and `alarm disarm`",
            ),
            Some(alarm) if alarm == "LOSTCOMMITS" => self.own.report(
                Severity::Error,
                "continued after its database had lost acknowledged writes",
                "apply your last changes again, then run `k0s etcd alarm disarm`",
            ),
            Some(alarm) => {
                let message = format!("refuses writes because of the alarm {alarm}");
                self.own.report(
                    Severity::NotReady,
                    message,
                    "remove its cause, then run `k0s etcd alarm disarm`",
                );
            }
        }
        if is_raft
            && let (Ok(progress), Ok(group)) = tokio::join!(self.members.progress(), self.members.known())
        {
            found.lag_entries = Some(progress.last.saturating_sub(status.raft_applied_index));
            let voters = group.members.iter().filter(|member| !member.is_learner).count();
            self.quorum.show(
                Severity::Warning,
                (voters == 2).then(|| "has two voters, so it stops when either voter fails".to_owned()),
                "add a third voter: another controller, or a small machine that runs `k0s controller --witness`",
            );
            match laggards(&progress, &group).as_slice() {
                [] => self.others.resolve(),
                laggards => {
                    let remedy = "run `k0s status` on that controller. If the controller is gone for good, remove it with `k0s etcd leave \
                        --peer-address`";
                    self.others.report(Severity::Error, laggards.join(", "), remedy);
                }
            }
            // A NOSPACE alarm because of the quota applies to all members, and was already reported above.
            if found.alarms.iter().any(|alarm| alarm == "NOSPACE") {
                self.full_disks.resolve();
            } else if let Ok(alarms) = self.members.alarms().await {
                let remedy = "free disk space on that member. Until then, the loss of another member can stop all writes";
                let message = full_disks(&alarms, &group);
                found.alarms.extend(message.as_ref().map(|_| "NOSPACE".to_owned()));
                self.full_disks.show(Severity::Warning, message, remedy);
            }
        }
    }
}

/// Names the members whose disk is full. Only the leader knows these alarms, so they are missing from another member's status.
fn full_disks(alarms: &[Alarm], group: &Group) -> Option<String> {
    let full = alarms.iter().filter(|alarm| alarm.kind == "NOSPACE");
    let names = Vec::from_iter(full.filter_map(|alarm| Some(group.member(alarm.member_id)?.name.as_str())));
    (!names.is_empty()).then(|| format!("the disk of {} is full (alarm NOSPACE)", names.join(" and of ")))
}

/// Returns a message for each voter that takes no part in writes or lags behind.
pub fn laggards(progress: &Progress, group: &Group) -> Vec<String> {
    let mut laggards = Vec::new();
    for member in &progress.members {
        // Skip learners, which are expected to lag until they have finished joining.
        let Some(voter) = group.member(member.id).filter(|known| !known.is_learner) else { continue };
        if !member.active {
            laggards.push(format!("{} takes no part in writes", voter.name));
        } else if progress.last.saturating_sub(member.matched) > LAG_ENTRIES_MAX {
            laggards.push(format!("{} lags by more than {LAG_ENTRIES_MAX} entries", voter.name));
        }
    }
    laggards
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_member_with_a_full_disk_is_named() {
        let group =
            from_value(json!({"members": [{"ID": "1", "name": "c1"}, {"ID": "2", "name": "witness"}]}))
                .unwrap();
        let alarm = |member_id, kind: &str| Alarm { member_id, kind: kind.to_owned() };
        assert_eq!(full_disks(&[alarm(1, "CORRUPT")], &group), None);
        assert_eq!(
            full_disks(&[alarm(2, "NOSPACE")], &group).unwrap(),
            "the disk of witness is full (alarm NOSPACE)"
        );
    }

    #[test]
    fn voters_that_are_unreachable_or_far_behind_are_named() {
        let members = [(1, 9000, true), (2, 9000, false), (3, 10, true), (4, 0, false)];
        let reached =
            members.map(|(id, matched, active)| json!({"id": id, "matched": matched, "active": active}));
        let known = members
            .map(|(id, ..)| json!({"ID": id.to_string(), "name": format!("c{id}"), "isLearner": id == 4}));
        let progress = from_value(json!({"leader": 1, "last": 9001, "members": reached})).unwrap();
        let group = from_value(json!({"members": known})).unwrap();
        assert_eq!(
            laggards(&progress, &group),
            ["c2 takes no part in writes", "c3 lags by more than 5000 entries"]
        );
    }
}
