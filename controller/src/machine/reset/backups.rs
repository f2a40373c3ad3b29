//! Lists the backups that a reset is about to delete, before the reset changes anything.
//!
//! Called by `reset` and `preview`.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use flate2::read::GzDecoder;

use super::directories;

/// Levels of directories that are searched.
const DEPTH_MAX: u8 = 5;
/// The search skips these directories, because they can contain millions of files that belong to containers.
const OF_CONTAINERS: [&str; 3] = ["containerd", "kubelet", "pods"];
/// The name of the first entry in our backup archives. It identifies an archive that the user has renamed.
const FIRST_ENTRY: &[u8] = b"etcd-snapshot.db\0";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Archive,
    Target,
    OldData,
}

/// Warns of each backup in these files and directories.
pub fn announce(deleted: &[PathBuf]) {
    descriptions(deleted).iter().for_each(|backup| tracing::warn!("this reset deletes {backup}"));
}

/// Describes each backup in these files and directories.
pub fn descriptions(deleted: &[PathBuf]) -> Vec<String> {
    let describe = |(path, kind): (PathBuf, Kind)| {
        let what = match kind {
            Kind::Archive => "the backup archive",
            Kind::Target => "the scheduled backups in",
            Kind::OldData => "the old data that a restore or a datastore move has left in",
        };
        format!("{what} {}", path.display())
    };
    find(deleted).into_iter().map(describe).collect()
}

fn find(deleted: &[PathBuf]) -> BTreeSet<(PathBuf, Kind)> {
    let mut found = BTreeSet::new();
    deleted.iter().for_each(|path| search(path, DEPTH_MAX, &mut found));
    found
}

fn search(path: &Path, depth: u8, found: &mut BTreeSet<(PathBuf, Kind)>) {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let parent = atomic_file::directory_of(path);
    let is_old_data = name.starts_with("retired-") || name == "replacing" || name == "state.db.moved";
    if is_old_data && parent.ends_with("db") {
        found.insert((path.to_owned(), Kind::OldData));
    } else if path.is_file() {
        if name.starts_with("k0s_scheduled_") {
            found.insert((parent.to_owned(), Kind::Target));
        } else if name.starts_with("k0s_backup_") || is_archive(path) {
            found.insert((path.to_owned(), Kind::Archive));
        }
    } else if depth > 0 && !OF_CONTAINERS.contains(&&*name) {
        // Skip unreadable directories, which the reset reports later. Also skip symlinks and mounts, because the reset does
        // not delete the files behind them.
        for entry in fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path()) {
            if !entry.is_symlink() && !directories::is_mount_point(&entry) {
                search(&entry, depth - 1, found);
            }
        }
    }
}

fn is_archive(file: &Path) -> bool {
    let mut name = [0; FIRST_ENTRY.len()];
    File::open(file).and_then(|file| GzDecoder::new(file).read_exact(&mut name)).is_ok()
        && name == FIRST_ENTRY
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_are_found_by_name_or_content_but_not_behind_links() {
        let dir = tempfile::tempdir().unwrap();
        let archive = include_bytes!("../../../../conformance/fixtures/backup.tar.gz").as_slice();
        for (name, content) in [
            ("data/upgrade/backup.tar.gz", archive),
            ("data/mine/before-friday", archive),
            ("data/k0s_backup_1.tar.gz.age", b"encrypted"),
            ("data/target/k0s_scheduled_1.tar.gz", archive),
            ("data/target/k0s_scheduled_2.tar.gz", archive),
            ("data/db/retired-by-restore-1/pki/ca.key", b"key"),
            ("data/manifests/retired-app/app.yaml", b"text"),
            ("data/charts/app.tar.gz", b"chart"),
            ("elsewhere/k0s_backup_2.tar.gz", archive),
        ] {
            let file = dir.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, content).unwrap();
        }
        let data = dir.path().join("data");
        std::os::unix::fs::symlink(dir.path().join("elsewhere"), data.join("link")).unwrap();
        let expected = [
            ("db/retired-by-restore-1", Kind::OldData),
            ("k0s_backup_1.tar.gz.age", Kind::Archive),
            ("mine/before-friday", Kind::Archive),
            ("target", Kind::Target),
            ("upgrade/backup.tar.gz", Kind::Archive),
        ];
        assert_eq!(
            find(std::slice::from_ref(&data)),
            expected.map(|(name, kind)| (data.join(name), kind)).into()
        );
    }
}
