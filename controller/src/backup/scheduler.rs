//! Takes the archives of `spec.backup`, and deletes old files.
//!
//! Invariant: the target and the datastore say what is due, so any controller can go on after a kill. Nothing is deleted before a new archive was
//! read back, and no file of another cluster or with another kind of name ever is.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs::File;
use std::io::{self, Seek};
use std::time::Duration;

use backoff::Backoff;
use jiff::{SignedDuration, Timestamp};
use sha2::{Digest, Sha256};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use worker::host::causes::with_causes;
use worker::status::problems::{Reporter, Severity};

use super::catalog::{self, Archive, Catalog, Changes, Stored, cluster_of};
use super::condition::{InCharge, Monitor};
use super::scheduled::Scheduled;
use super::target::Target;
use super::{encryption, reader, recorder, take};
use crate::blocking::blocking;
use crate::config::{Location, Schedule};
use crate::key_rotation::Store;

const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));
/// The target is searched for missing files this often.
const CHECK_EVERY: Duration = Duration::from_secs(3600);
/// The clock may be set, so it is read this often.
const CLOCK_EVERY: Duration = Duration::from_secs(30);
/// Pause between two looks for a rotation of keys.
const KEYS_EVERY: Duration = Duration::from_secs(10);
/// Younger changes stay, because the next controller finds its series by them.
const CHANGES_KEPT_MIN: SignedDuration = SignedDuration::from_mins(10);

impl Scheduled {
    pub async fn run(&self) -> Infallible {
        self.run_with(&Monitor::default()).await
    }

    pub(crate) async fn run_with(&self, monitor: &Monitor) -> Infallible {
        let in_charge = InCharge::new(monitor, self.settings.continuous);
        let place = Reporter::new("spec.backup.target");
        if matches!(self.settings.target.parse(), Ok(Location::Directory(path)) if path.starts_with(&self.paths.data_dir))
        {
            let message = "is inside the data directory: `k0s reset` deletes it, and a restore needs that directory empty";
            place.report(Severity::Warning, message, "choose a directory on another disk, or a bucket");
        }
        let (announcer, series) = watch::channel(String::new());
        tokio::select! {
            never = self.take_archives(series, &in_charge) => never,
            never = recorder::run(self, &announcer, &in_charge), if self.settings.continuous => never,
        }
    }

    /// `series` is the one that the changes go to. It is empty while there is none.
    async fn take_archives(&self, mut series: watch::Receiver<String>, in_charge: &InCharge) -> Infallible {
        let problem = Reporter::new("backup");
        let (mut retry, mut unverified) = (RETRY, None);
        if self.settings.continuous {
            series.wait_for(|series| !series.is_empty()).await.ok();
        }
        loop {
            let current = series.borrow_and_update().clone();
            match self.round(&current, &mut unverified, in_charge).await {
                Ok(due) => {
                    problem.resolve();
                    retry.reset();
                    tokio::select! {
                        _ = timeout(CHECK_EVERY, until(due)) => {}
                        Ok(()) = series.changed() => {}
                        () = self.until_keys_change() => {}
                    }
                }
                Err(error) => {
                    let message = format!("cannot save an archive to {}: {error}", self.settings.target);
                    problem.report(Severity::Error, message, "see spec.backup; k0s tries again");
                    sleep(retry.next_pause()).await;
                }
            }
        }
    }

    async fn until_keys_change(&self) {
        while !Store::in_datastore(&self.paths).read().await.is_ok_and(|(rotation, _)| rotation.lacks_archive)
        {
            sleep(KEYS_EVERY).await;
        }
    }

    /// Takes an archive if one is due, and returns the time of the next. `unverified` names one that could not be read back.
    async fn round(
        &self,
        series: &str,
        unverified: &mut Option<String>,
        in_charge: &InCharge,
    ) -> io::Result<Timestamp> {
        let (target, cluster) = (self.target()?, self.cluster().await?);
        if let Some(name) = unverified {
            target.delete(name).await?;
            *unverified = None;
        }
        let schedule: Schedule = self.settings.schedule.parse().map_err(io::Error::other)?;
        let next = |time: Timestamp| schedule.next_after(time).unwrap_or(Timestamp::MAX);
        let mut catalog = Catalog::of_archives(&target).await?;
        catalog.archives.retain(|archive| cluster_of(&archive.series) == cluster);
        // One from the future was taken with another clock.
        let newest = catalog.archives.iter().rfind(|archive| archive.time <= Timestamp::now()).cloned();
        in_charge.note(|condition| condition.last_archive = newest.as_ref().map(|archive| archive.time));
        let rotations = Store::in_datastore(&self.paths);
        let (rotation, _) = rotations.read().await?;
        if let Some(newest) =
            newest.filter(|newest| next(newest.time) > Timestamp::now() && !rotation.lacks_archive)
        {
            if series.is_empty() {
                return Ok(next(newest.time));
            }
            catalog.add_changes(&target, |file| file.series == series && file.last > newest.revision).await?;
            if newest.series == series && catalog.chain(&newest).after_gap.is_none() {
                return Ok(next(newest.time));
            }
        }

        let series = if series.is_empty() { self.new_series().await? } else { series.to_owned() };
        take::check_current(&self.paths).await.map_err(|error| io::Error::other(with_causes(&error)))?;
        let own = self.clone();
        let (archive, content) = blocking(move || own.write(series)).await?;
        *unverified = Some(archive.file.name.clone());
        target.put(&archive.file.name, content).await?;
        reader::check(&target, &archive.file).await?;
        *unverified = None;
        tracing::info!("saved the archive {} to {}", archive.file.name, self.settings.target);
        in_charge.note(|condition| condition.last_archive = Some(archive.time));
        if rotation.lacks_archive {
            rotations.update(&rotation, |rotation| rotation.lacks_archive = false).await?;
        }
        catalog.archives.push(archive.clone());
        self.prune(&target, catalog, &archive)
            .await
            .map_err(|error| io::Error::other(format!("it was saved, but old files stay: {error}")))?;
        Ok(next(Timestamp::now()))
    }

    /// Writes to the data directory first, so that a slow target does not hold back the datastore's compaction.
    fn write(&self, series: String) -> io::Result<(Archive, File)> {
        let mut file = tempfile::tempfile_in(&self.paths.data_dir)?;
        let keys = &self.settings.encrypt_to;
        let (time, revision) = encryption::write(&mut file, keys, |out| {
            take::write_without_images(out, &self.paths, &self.configuration)
                .map_err(|error| io::Error::other(with_causes(&error)))
        })?;
        let mut hash = Sha256::new();
        file.rewind()?;
        let size = io::copy(&mut file, &mut hash)?;
        file.rewind()?;
        let name = Archive::name(time, &series, revision, &hash.finalize(), !keys.is_empty());
        Ok((Archive { time, series, revision, file: Stored { name, size } }, file))
    }

    async fn prune(&self, target: &Target, catalog: Catalog, new: &Archive) -> io::Result<()> {
        let now = Timestamp::now();
        let (kept, old) = catalog::retain(catalog.archives, self.settings.keep, &new.file.name, now);
        let unfinished = catalog
            .others
            .iter()
            .filter(|file| file.is_unfinished() && file.name.contains(cluster_of(&new.series)));
        for file in old.iter().map(|archive| &archive.file).chain(unfinished) {
            target.delete(&file.name).await?;
        }
        let mut needed_after = BTreeMap::new();
        for archive in &kept {
            let revision = needed_after.entry(&archive.series).or_insert(archive.revision);
            *revision = archive.revision.min(*revision);
        }
        let is_old = |file: &Changes| {
            cluster_of(&file.series) == cluster_of(&new.series)
                && now.duration_since(file.time) > CHANGES_KEPT_MIN
                && needed_after.get(&file.series).is_none_or(|revision| file.last <= *revision)
        };
        let mut old = Catalog::default();
        old.add_changes(target, is_old).await?;
        for changes in old.changes {
            target.delete(&changes.file.name).await?;
        }
        Ok(())
    }
}

async fn until(due: Timestamp) {
    while let Ok(left) = Duration::try_from(due.duration_since(Timestamp::now())) {
        sleep(left.min(CLOCK_EVERY)).await;
    }
}
