//! A term is the period in which one process writes one series of backups. This module begins a term, detects changes of the
//! clock, and uploads the term's archives.
//!
//! Invariant: a series is first recorded in the datastore. Then its link (the empty file that begins it) is uploaded, and only
//! then its other files.

use std::fs::File;
use std::io::{self, Seek, Write};
use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use sha2::{Digest, Sha256};
use tokio::time::{Instant, timeout};
use worker::host::causes::with_causes;

use super::catalog::{Catalog, Detail};
use super::changes::{self, revision_of};
use super::lineage::{Lineage, Moment};
use super::names::{self, Archive, Changes, Kind, LINKS, Link, Stored, cluster_of, number_of};
use super::ownership::{Candidate, Refusal};
use super::record::BackupRecord;
use super::scheduled::Job;
use super::take::BackupError;
use super::target::Target;
use super::{encryption, prune, reader};
use crate::datastore::client::{self, Client};
use crate::os::blocking::blocking;

/// If the system clock drifts further than this from the monotonic clock, it is assumed to have been set.
const DRIFT_MAX: Duration = Duration::from_secs(2);
const TAIL_WITHIN: Duration = Duration::from_secs(20);

pub struct Term<'a> {
    pub job: &'a Job,
    pub datastore: Client,
    pub link: Link,
    pub begun: Instant,
    /// The revision just before the first change of this series.
    pub after: i64,
    /// True if the target's previous writer may be another cluster that is still running. This cluster may then be a copy of that cluster.
    pub may_be_copy: bool,
}

impl<'a> Term<'a> {
    /// Begins a new series of backups. `last` is this process's previous term, if it had one.
    pub async fn begin(job: &'a Job, last: Option<&Term<'_>>) -> io::Result<Result<Term<'a>, Refusal>> {
        let target = job.target()?;
        let datastore = job.datastore()?;
        let place = job.location()?.to_string();
        let catalog = Catalog::read(&target, Detail::Outline).await?;
        let cluster = job.cluster(&datastore, &catalog).await?;
        let none = Lineage::default();
        let lineage = catalog.clusters.get(&cluster).unwrap_or(&none);
        let machine = job.machine();
        // The previous attempt to begin a series of backups may have been interrupted after it had uploaded the first file (the link).
        // Confirm that series now.
        BackupRecord::update(&datastore, |record| {
            lineage.links().any(|link| record.confirm(&link.series, &place))
        })
        .await?;
        let record = BackupRecord::read(&datastore).await?;
        let revision = datastore.revision().await?;
        let was_writing = last.is_some_and(|last| last.link.series == record.series);
        let candidate =
            Candidate { record: &record, target: &place, machine: &machine, revision, was_writing };
        let mut judged = candidate.succeed(lineage, !catalog.clusters.is_empty());
        if let Ok(next) = &mut judged
            && let Some((file, _)) = next.after
        {
            match has_tail(&datastore, file, revision).await? {
                Some(true) if job.settings.continuous => {}
                Some(false) if next.kind != Kind::Adopted && lineage.head().is_some() => {
                    judged = Err(Refusal::Ahead)
                }
                _ => next.after = None,
            }
        }
        if matches!(judged, Err(Refusal::Ahead)) {
            BackupRecord::update(&datastore, |record| record.is_behind = true).await?;
        }
        let next = match judged {
            Ok(next) => next,
            Err(refusal) => return Ok(Err(refusal)),
        };
        let series = match number_of(&record.pending) == Some(next.number) {
            true => record.pending.clone(),
            false => names::series(&cluster, next.number, rand::random()),
        };
        let may_be_copy = next.kind == Kind::Restored
            || next.kind == Kind::Resumed && lineage.head().is_some_and(|head| head.machine != machine);
        let uptime = lineage.uptime().max(record.uptime).max(last.map(Term::uptime).unwrap_or_default());
        let (after, shared) = next.after.map_or((revision, 0), |(file, shared)| (file.last, shared));
        let link = Link {
            series,
            kind: next.kind,
            parent: next.parent,
            shared,
            time: Timestamp::now(),
            uptime,
            machine,
        };
        let term = Term { job, datastore, link, begun: Instant::now(), after, may_be_copy };
        let claimed = term.claim(&target, &record, &place).await;
        if claimed.is_err() && !may_be_copy {
            // The target may be full, so delete expired files before the next attempt.
            prune::run(job, &target, &catalog, &cluster, (&record.saved, uptime)).await.ok();
        }
        claimed.map(|()| Ok(term))
    }

    async fn claim(&self, target: &Target, seen: &BackupRecord, place: &str) -> io::Result<()> {
        let series = &self.link.series;
        let announce = |record: &mut BackupRecord| {
            let is_unchanged = (&record.series, &record.pending, record.wants_adoption)
                == (&seen.series, &seen.pending, seen.wants_adoption);
            is_unchanged.then(|| record.pending.clone_from(series)).is_some()
        };
        if BackupRecord::update(&self.datastore, announce).await? {
            target.put_bytes(&self.link.name(), Bytes::new()).await?;
            if BackupRecord::update(&self.datastore, |record| record.confirm(series, place)).await? {
                return Ok(());
            }
        }
        Err(io::Error::other(
            "another controller has started writing a new series of backups at the same moment",
        ))
    }

    pub fn cluster(&self) -> &str {
        cluster_of(&self.link.series)
    }

    pub fn uptime(&self) -> Duration {
        self.link.uptime + self.begun.elapsed()
    }

    /// Returns the current time, or `None` if somebody has changed the clock. Such a change ends this series of backups.
    pub fn now(&self) -> Option<Timestamp> {
        let now = Timestamp::now();
        (now.duration_since(self.link.time + self.begun.elapsed()).unsigned_abs() <= DRIFT_MAX).then_some(now)
    }

    /// True while this process owns the target. That is the case while the cluster has begun no newer series of backups there.
    pub async fn is_owner(&self, target: &Target) -> io::Result<bool> {
        let mut names = Vec::new();
        target.list(LINKS, |name, _| names.push(name)).await?;
        Ok(self.own_in(&Catalog::of(names.into_iter(), Detail::Outline)).is_some())
    }

    /// Returns the cluster's lineage (all its series of backups), or `None` if this process no longer owns the target.
    pub fn own_in<'b>(&self, catalog: &'b Catalog) -> Option<&'b Lineage> {
        catalog
            .clusters
            .get(self.cluster())
            .filter(|lineage| lineage.head().is_some_and(|head| head.series == self.link.series))
    }

    /// Uploads an archive, and reads it back. The archive is written to the data directory first, so that a slow target does not
    /// hold back the datastore's compaction.
    pub async fn upload(
        &self,
        target: &Target,
        prefix: &str,
        write: impl FnOnce(&Job, &mut dyn Write) -> Result<Moment, BackupError> + Send + 'static,
    ) -> io::Result<Archive> {
        let job = self.job.clone();
        let stage = move || -> io::Result<(File, _, _, _)> {
            let mut file = tempfile::tempfile_in(&job.paths.data_dir)?;
            let mut hash = Sha256::new();
            let moment = encryption::write(&mut file, &job.settings.encrypt_to, |out| {
                write(&job, out).map_err(|error| io::Error::other(with_causes(&error)))
            })?;
            file.rewind()?;
            let size = io::copy(&mut file, &mut hash)?;
            Ok((file, size, hash.finalize(), moment))
        };
        let (content, size, sha256, (time, revision)) = blocking(stage).await?;
        if self.now().is_none() || !self.is_owner(target).await? {
            return Err(io::Error::other(
                "this machine's clock was changed, or another controller or cluster has taken over the backup \
                target",
            ));
        }
        let series = self.link.series.clone();
        let is_encrypted = !self.job.settings.encrypt_to.is_empty();
        let file =
            Stored { name: Archive::name(prefix, time, &series, revision, &sha256, is_encrypted), size };
        target.put(&file.name, content).await?;
        if let Err(error) = reader::check(target, &file).await {
            // If the deletion fails, the next archive supersedes this damaged one.
            target.delete(&file.name).await.ok();
            return Err(error);
        }
        Ok(Archive { time, series, revision, file })
    }
}

/// Checks whether the file's last revision has the same content in the datastore. Returns `None` if the datastore
/// has compacted that revision.
async fn has_tail(datastore: &Client, file: &Changes, current: i64) -> io::Result<Option<bool>> {
    if file.last > current {
        return Ok(Some(false));
    }
    let compare = async {
        // Watch from one revision earlier, because deletions may be missing at the compacted revision itself.
        let mut replies = datastore.watch(file.last - 1).await?;
        while let Some(mut reply) = replies.message().await.map_err(client::failed)? {
            if reply.compact_revision > 0 {
                return Ok(None);
            }
            if reply.events.last().is_some_and(|event| revision_of(event) >= file.last) {
                reply.events.retain(|event| revision_of(event) == file.last);
                return Ok(Some(changes::tail(&reply.events) == file.tail));
            }
        }
        Err(io::Error::other("the datastore has ended the watch"))
    };
    timeout(TAIL_WITHIN, compare).await?
}
