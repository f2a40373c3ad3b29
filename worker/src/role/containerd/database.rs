//! Renames a damaged database of containerd before containerd starts, so that the node recovers after a power cut.
//!
//! Invariant: the file is touched only if `bolt` finds damage in it while this process holds the file's lock. The file is renamed last,
//! so the next start repeats an interrupted repair. The image bundles are imported again because the new database lacks their images.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use time::OffsetDateTime;

use super::bolt::{self, Fault};
use super::{Containerd, drop_ins, orphans};
use crate::host::files::FileError;
use crate::host::paths::Paths;
use crate::status::problems::{Reporter, Severity};

const METADATA: &str = "io.containerd.metadata.v1.bolt/meta.db";
/// Prefix of the name that a damaged database file is renamed to.
const DAMAGED: &str = "meta.db.damaged-";
/// The directories with the unpacked layers of images and containers. Each has a database of its own, whose keys contain serial
/// numbers from the main database. A new main database would assign the same numbers again, and they would collide.
const SNAPSHOTTERS: [&str; 2] =
    ["io.containerd.snapshotter.v1.overlayfs", "io.containerd.snapshotter.v1.native"];
const OF_SNAPSHOTTER: &str = "metadata.db";

/// A damaged file, which no other process can open as a database while this value exists.
struct Damaged {
    _lock: File,
    fault: Fault,
}

/// Does nothing if the database is healthy, absent, unreadable or in use.
pub(crate) async fn repair(containerd: &Containerd) -> Result<(), FileError> {
    let root = containerd.paths.containerd_dir();
    let file = root.join(METADATA);
    let Some(damaged) = examine(&file) else { return Ok(()) };
    tracing::error!(
        "containerd's database {} is damaged ({}): stopping its containers, and beginning with an empty database",
        file.display(),
        damaged.fault
    );
    orphans::remove(containerd).await;
    tokio::task::spawn_blocking(move || set_aside(&root)).await.expect("it does not panic")
}

fn examine(path: &Path) -> Option<Damaged> {
    let file = File::open(path).ok()?;
    flock(&file, FlockOperation::NonBlockingLockExclusive).ok()?;
    match bolt::check(&file).err()? {
        Fault::Unreadable(error) => {
            tracing::warn!("cannot check {}: {error}", path.display());
            None
        }
        fault => Some(Damaged { _lock: file, fault }),
    }
}

fn set_aside(root: &Path) -> Result<(), FileError> {
    for directory in SNAPSHOTTERS.map(|name| root.join(name)) {
        let layers = drop_ins::entries(&directory.join("snapshots"));
        let removed = layers.iter().try_for_each(fs::remove_dir_all);
        match removed.and_then(|()| fs::remove_file(directory.join(OF_SNAPSHOTTER))) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            removed => removed.map_err(FileError::on("empty", &directory))?,
        }
    }
    let file = root.join(METADATA);
    let kept = file.with_file_name(format!("{DAMAGED}{}", OffsetDateTime::now_utc().unix_timestamp()));
    fs::rename(&file, kept).map_err(FileError::on("rename", &file))
}

/// Describes the damage that keeps containerd from running, with its remedy. Call it only while containerd is failing.
pub(crate) fn damage(paths: &Paths) -> Option<(String, String)> {
    let root = paths.containerd_dir();
    let describe = |file: PathBuf| Some(format!("{} is damaged: {}", file.display(), examine(&file)?.fault));
    if let Some(message) = describe(root.join(METADATA)) {
        return Some((
            message,
            "restart k0s, which renames the damaged file and imports the image bundles again".to_owned(),
        ));
    }
    let message = SNAPSHOTTERS.iter().find_map(|name| describe(root.join(name).join(OF_SNAPSHOTTER)))?;
    let remedy = format!(
        "stop k0s, move {} away, and reboot the machine; images that are in no bundle must then be pulled or imported again",
        root.display()
    );
    Some((message, remedy))
}

/// Reports a repair for as long as the damaged file is kept.
pub(crate) fn report_repair(paths: &Paths, reporter: &Reporter) {
    let is_kept =
        |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(DAMAGED));
    let directory = paths.containerd_dir().join(METADATA).with_file_name("");
    let message = drop_ins::entries(&directory).into_iter().rfind(is_kept).map(|kept| {
        format!(
            "was damaged, so k0s has kept it as {}, restarted this node's pods and imported the image bundles again; all other \
             images must be pulled or imported again",
            kept.display()
        )
    });
    let remedy = "import the images that are not in any registry, and then delete the damaged file to clear this warning";
    reporter.show(Severity::Warning, message, remedy);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::executables::SearchPath;
    use crate::host::paths::PathChoices;

    #[tokio::test]
    async fn only_a_damaged_database_that_nobody_uses_is_set_aside() {
        let dir = tempfile::tempdir().unwrap();
        let choices = PathChoices { data_dir: Some(dir.path().to_owned()), ..Default::default() };
        let paths = Paths::resolve(choices, false).unwrap().with_run_dir(dir.path().join("run"));
        let file = paths.containerd_dir().join(METADATA);
        let layer = paths.containerd_dir().join(SNAPSHOTTERS[0]).join("snapshots/1");
        for directory in [&layer, &file.with_file_name("")] {
            fs::create_dir_all(directory).unwrap();
        }
        let containerd = Containerd {
            search: SearchPath::of(&paths),
            paths,
            log_level: String::new(),
            environment: Vec::new(),
            pause_image: String::new(),
        };
        fs::write(&file, bolt::tests::healthy()).unwrap();
        repair(&containerd).await.unwrap();
        assert!(file.exists() && damage(&containerd.paths).is_none());

        fs::write(&file, "damaged").unwrap();
        let user = File::open(&file).unwrap();
        flock(&user, FlockOperation::LockExclusive).unwrap();
        repair(&containerd).await.unwrap();
        assert!(file.exists() && layer.exists());

        flock(&user, FlockOperation::Unlock).unwrap();
        repair(&containerd).await.unwrap();
        let left = drop_ins::entries(&file.with_file_name(""));
        assert!(!file.exists() && !layer.exists());
        assert_eq!(fs::read_to_string(&left[0]).unwrap(), "damaged");
    }
}
