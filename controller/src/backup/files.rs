//! Notices when the files that a restore needs (keys, manifests, configuration) change, and uploads them to the backup target.

use std::convert::Infallible;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use backoff::Backoff;
use jiff::Timestamp;
use sha2::{Digest, Sha256};
use tokio::time::sleep;
use worker::host::timed::Deadline;
use worker::status::problems::Severity;

use super::condition::{InCharge, TARGET_WITHIN};
use super::named::{NamedFiles, NeededBy};
use super::names::{FILES, checksum};
use super::scheduled::Job;
use super::term::Term;
use super::{CHANGING, origin, take};
use crate::os::blocking::blocking;
use crate::pki::leaves;

/// The datastore key that is written before the files are uploaded. This write gives the files a revision, and makes the recorder
/// upload the datastore's changes up to that revision.
pub const KEY: &str = "/k0s/backup/files";
const LOOK_EVERY: Duration = Duration::from_secs(2);
const RETRY: Backoff = Backoff::new(LOOK_EVERY, Duration::from_secs(60));

/// A file with its inode, its size, and the time of its last change.
type Stamp = (PathBuf, u64, u64, (i64, i64));

/// Tracks a digest of the files that a restore needs. It reads their content only when a [`Stamp`] has changed.
#[derive(Default)]
pub struct Files {
    stamps: Vec<Stamp>,
    /// The files that the configuration referred to when a change was last detected.
    named: Vec<PathBuf>,
    /// The files that the configuration refers to, but that a backup would lack.
    lacks: Vec<String>,
    pub digest: String,
}

impl Files {
    pub async fn look(&mut self, job: &Job, in_charge: &InCharge) {
        let mut own = std::mem::take(self);
        let job = job.clone();
        *self = blocking(move || {
            own.update(&job);
            own
        })
        .await;
        in_charge.named_files.show(
            Severity::Warning,
            (!self.lacks.is_empty()).then(|| self.lacks.join("; ")),
            "if possible, fix the file, or its path in the configuration. Otherwise keep your own off-site copy of the missing files or \
             keys",
        );
    }

    fn update(&mut self, job: &Job) {
        let mut stamps = Vec::new();
        let directories = CHANGING.map(|name| job.paths.data_dir.join(name));
        for path in directories.iter().chain(&job.config_file).chain([&origin::file(&job.paths)]) {
            stamp(path, &mut stamps);
        }
        self.named.iter().filter(|path| path.is_file()).for_each(|path| stamp(path, &mut stamps));
        stamps.retain(|(path, ..)| {
            !path.strip_prefix(job.paths.pki_dir()).is_ok_and(leaves::is_issued_at_start)
        });
        if !job.settings.continuous {
            // Ignore the manifests that k0s writes itself. They change with the number of nodes, and such a change is
            // not worth a new archive.
            let own: Vec<_> =
                job.own_stacks.iter().map(|stack| job.paths.manifests_dir().join(stack)).collect();
            stamps.retain(|(path, ..)| !own.iter().any(|stack| path.starts_with(stack)));
        }
        stamps.sort();
        stamps.dedup();
        if stamps == self.stamps && !self.digest.is_empty() {
            return;
        }
        let configuration = job.current_configuration();
        let named = NamedFiles::on_machine(&configuration, &job.paths);
        let paths = Vec::from_iter(named.paths().map(|(path, _)| path));
        if paths != self.named {
            self.named = paths;
            self.digest.clear();
            return self.update(job);
        }
        // Files with login credentials may be renewed every hour. Do not take an archive for each renewal, because so many archives
        // would cause the scheduled archives to be deleted early.
        let waits_for_archive = |path: &Path| {
            !job.settings.continuous
                && !directories.iter().any(|directory| path.starts_with(directory))
                && named.paths().any(|(named, needed_by)| named == path && needed_by == NeededBy::K0s)
        };
        let mut hash = Sha256::new_with_prefix(configuration);
        for (path, ..) in &stamps {
            if Some(path) != job.config_file.as_ref() && !waits_for_archive(path) {
                hash.update(path.as_os_str().as_encoded_bytes());
                // Ignore a file that cannot be read, because the error is reported when the archive is written.
                File::open(path).and_then(|mut file| io::copy(&mut file, &mut hash)).ok();
            }
        }
        self.stamps = stamps;
        self.lacks = named.lacks().iter().map(ToString::to_string).collect();
        self.digest = checksum(&hash.finalize());
    }
}

/// Collects a `Stamp` for each file below `path`. Hidden files, such as those of editors and git, are skipped. In a loop of
/// symlinks, the recursion ends at the kernel's limit on nested symlinks.
fn stamp(path: &Path, stamps: &mut Vec<Stamp>) {
    match fs::metadata(path) {
        Ok(found) if found.is_file() => {
            stamps.push((path.to_owned(), found.ino(), found.len(), (found.ctime(), found.ctime_nsec())))
        }
        _ => {
            let entries = fs::read_dir(path).into_iter().flatten().flatten();
            entries
                .filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."))
                .for_each(|entry| stamp(&entry.path(), stamps));
        }
    }
}

/// Uploads the files when a new series of backups begins, and after each change of the files.
pub async fn send(term: &Term<'_>, in_charge: &InCharge) -> Infallible {
    let mut files = Files::default();
    let mut sent = String::new();
    let mut retry = RETRY;
    let problem = in_charge.failure("the configuration and the manifests");
    loop {
        let _deadline = Deadline::new("the backup of the configuration and the manifests", 2 * TARGET_WITHIN);
        files.look(term.job, in_charge).await;
        if files.digest != sent {
            let upload = async {
                let moment = (Timestamp::now(), term.datastore.put(KEY, files.digest.clone().into()).await?);
                let write = move |job: &Job, out: &mut dyn io::Write| {
                    take::write_files(out, &job.paths, &job.current_configuration()).map(|()| moment)
                };
                term.upload(&term.job.target()?, FILES, write).await
            };
            match problem.unless(upload.await) {
                Some(_) => (sent, retry) = (files.digest.clone(), RETRY),
                None => sleep(retry.next_pause()).await,
            }
        }
        sleep(LOOK_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::config::BackupSpec;
    use crate::datastore::tests::Machine;

    #[test]
    fn a_new_key_is_a_change_at_once_and_a_new_login_only_with_continuous_backups() {
        let machine = Machine::with_keys();
        let keys = machine.paths.data_dir.join("keys.yaml");
        let login = machine.paths.data_dir.join("login");
        let spec = json!({"api": {"extraArgs": {"encryption-provider-config": keys}}, "registries": [{"loginFile": login}]});
        for continuous in [false, true] {
            let job = Job {
                paths: machine.paths.clone(),
                settings: BackupSpec { continuous, ..BackupSpec::default() },
                configuration: json!({"spec": spec}).to_string(),
                config_file: None,
                own_stacks: Vec::new(),
            };
            let mut files = Files::default();
            files.update(&job);
            assert_eq!(files.lacks.len(), 2);
            for (file, is_change) in [(&keys, true), (&login, continuous)] {
                let before = files.digest.clone();
                fs::write(file, "new").unwrap();
                files.update(&job);
                assert_eq!(files.digest != before, is_change, "{file:?}");
            }
            assert!(files.lacks.is_empty());
            [&keys, &login].iter().for_each(|file| fs::remove_file(file).unwrap());
        }
    }
}
