//! The status of a rotation, with everything that still depends on the old keys.

use std::fmt;

use anyhow::{Context, ensure};
use clap::ValueEnum;
use serde::Serialize;

use super::Controller;
use crate::operation::rotation_record::{Phase, RotationRecord};
use crate::pki::succession::Key;
use crate::rotation::leader::survey::{self, Dependents};

/// The plain-text output shows at most this many names of each kind.
const SHOWN_MAX: usize = 50;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    Controllers,
    Nodes,
    Pods,
    Tokens,
    Backup,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// The sequence number of this rotation in the cluster, or 0 if there has been no rotation.
    number: u32,
    phase: Phase,
    cancelled: bool,
    activity: String,
    keys: Vec<Key>,
    dependents: Dependents,
    lacks_archive: bool,
}

impl Report {
    pub(super) async fn of(controller: &Controller, record: &RotationRecord) -> anyhow::Result<Report> {
        let has_ended_leaves = record.phase == Phase::Done && record.keys.is_empty() && record.id.number > 0;
        let dependents = match record.phase == Phase::Waiting || has_ended_leaves {
            true => survey::dependents(&controller.client()?, record)
                .await
                .context("cannot list what depends on the old keys")?,
            false => Dependents::default(),
        };
        Ok(Report {
            number: record.id.number,
            phase: record.phase,
            cancelled: record.is_cancelled(),
            activity: record.activity.clone(),
            keys: record.keys.keys().copied().collect(),
            dependents,
            lacks_archive: record.phase == Phase::Waiting && record.lacks_archive && controller.has_backups,
        })
    }

    /// Fails if anything but the ignored kinds depends on the old keys.
    pub fn check(&self, ignored: &[Kind]) -> anyhow::Result<()> {
        let sections = self.sections();
        let left: String = sections
            .iter()
            .filter(|(kind, _)| !ignored.contains(kind))
            .map(|(_, text)| text.as_str())
            .collect();
        let kinds: Vec<_> = sections.iter().map(|(kind, _)| format!("{kind:?}").to_lowercase()).collect();
        ensure!(
            left.is_empty(),
            "the old keys are still needed\n{left}\nTo drop the old keys anyway, add --ignore={}",
            kinds.join(",")
        );
        Ok(())
    }

    fn sections(&self) -> Vec<(Kind, String)> {
        let Dependents { controllers, nodes, pods, token_secrets } = &self.dependents;
        let archive = Vec::from_iter(self.lacks_archive.then(|| "spec.backup.target".to_owned()));
        let all = [
            (
                Kind::Controllers,
                controllers,
                "Controllers without the new keys. Start them. If a controller is gone, delete its Lease in kube-node-lease",
            ),
            (
                Kind::Nodes,
                nodes,
                "Nodes without the new keys. Start or upgrade them now, or they will need a new token once the old CA is dropped",
            ),
            (
                Kind::Pods,
                pods,
                "Older pods. Their token and CA files are renewed. Replace the pods that read these files only once",
            ),
            (
                Kind::Tokens,
                token_secrets,
                "Token Secrets of the old key. Create them again, and hand out the new tokens",
            ),
            (Kind::Backup, &archive, "No archive has the new keys yet. Wait until k0s has written one to"),
        ];
        let section = |(kind, names, title): (Kind, &Vec<String>, &str)| {
            let more = (names.len() > SHOWN_MAX).then(|| {
                format!("and {} more: see `k0s certificate status -o json`", names.len() - SHOWN_MAX)
            });
            let lines: String =
                names.iter().take(SHOWN_MAX).chain(&more).map(|name| format!("  {name}\n")).collect();
            (!names.is_empty()).then(|| (kind, format!("\n{title}:\n{lines}")))
        };
        all.into_iter().filter_map(section).collect()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.phase == Phase::Done && !self.activity.is_empty() {
            writeln!(f, "The cluster's CA has changed. Now: {}", self.activity)?;
        }
        if self.number == 0 {
            return writeln!(f, "Rotation: none");
        }
        let keys: Vec<_> = self.keys.iter().map(Key::to_string).collect();
        writeln!(
            f,
            "Rotation: {}",
            if keys.is_empty() { "the certificates of the machines".to_owned() } else { keys.join(", ") }
        )?;
        if self.cancelled {
            writeln!(f, "Cancelled: the old keys stay in use")?;
        }
        if self.phase == Phase::Done {
            writeln!(f, "Phase: Done")?;
            let absent = [&self.dependents.controllers[..], &self.dependents.nodes].concat().join(", ");
            return if absent.is_empty() {
                Ok(())
            } else {
                writeln!(f, "Machines that have not taken part: {absent}")
            };
        }
        writeln!(f, "Phase: {:?} ({})", self.phase, self.phase.meaning())?;
        if !self.activity.is_empty() {
            writeln!(f, "Now: {}", self.activity)?;
        }
        self.sections().iter().try_for_each(|(_, text)| f.write_str(text))?;
        if self.phase == Phase::Waiting {
            let exported = [
                (Key::Cluster, "kubeconfigs and join tokens"),
                (Key::ServiceAccount, "tokens of `kubectl create token`"),
            ];
            writeln!(f)?;
            for (_, things) in exported.iter().filter(|(kind, _)| self.keys.contains(kind)) {
                writeln!(f, "k0s cannot count the {things} that you have handed out: make them again.")?;
            }
            writeln!(f, "End the rotation with `k0s certificate drop-old`.")?;
        }
        Ok(())
    }
}
