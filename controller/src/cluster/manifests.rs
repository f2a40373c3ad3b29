//! The directory `<data>/manifests`: reads the stacks in it, writes k0s's own stacks, and detects changes.
//!
//! Each subdirectory is a stack of the same name, whose objects are in the `*.yaml` files directly inside. Invariant: a file or
//! directory that cannot be read causes an error only in its own stack.

pub(crate) mod applier;
pub(crate) mod backlog;
mod changes;
pub(crate) mod schemas;
pub(crate) mod unconfirmed;

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use serde_json::Value;
use sha2::{Digest, Sha256};
use worker::host::files::{self, Access, FileError};

use super::leases;
use super::objects::{self, Manifest};
use crate::config::document::{self, DocumentError, MANIFESTS_BYTES_MAX};
pub use changes::Changes;

const DIRECTORY_MODE: u32 = 0o755;
const FILE_MODE: u32 = 0o644;
/// Stacks that upstream k0s applies from memory. Old releases have left directories of these names, which upstream k0s ignores.
const NOT_FROM_FILES: [&str; 6] =
    ["api-config", "autopilot", "bootstraprbac", "etcd-member", "helm", "windows"];
/// At most this many ignored files are logged, and at most this many paths below a stack are searched for ignored files.
const IGNORED_MAX: usize = 100;
/// Limit of the total size of one stack's files.
const STACK_BYTES_MAX: usize = 4 * MANIFESTS_BYTES_MAX;
/// Limit of a label's value, and so of a stack's name.
const NAME_BYTES_MAX: usize = 63;

/// Content of the directory.
#[derive(Debug, Default)]
pub struct Found {
    pub stacks: BTreeMap<String, Files>,
    /// Files that are not applied, with the reason.
    pub ignored: BTreeMap<PathBuf, &'static str>,
}

/// The files of one stack in the order of their names: the bytes of each, or the reason why it cannot be read.
#[derive(Debug)]
pub struct Files(BTreeMap<PathBuf, Result<Vec<u8>, String>>);

/// The objects of one stack.
#[derive(Debug, Default)]
pub struct Content {
    pub manifests: Vec<Manifest>,
    /// Error messages, each of which names its file. If there are any, `manifests` is incomplete.
    pub errors: Vec<String>,
    /// True if a whole file could not be read or parsed. The other files may depend on it, so the stack is not applied.
    pub is_unreadable: bool,
}

impl Files {
    pub fn checksum(&self) -> [u8; 32] {
        let mut hasher = Sha256::new();
        for (path, content) in &self.0 {
            let bytes = content.as_deref().unwrap_or_else(|error| error.as_bytes());
            hasher.update(path.as_os_str().as_encoded_bytes());
            hasher.update(bytes.len().to_le_bytes());
            hasher.update(bytes);
        }
        hasher.finalize().into()
    }

    pub fn bytes(&self, path: &Path) -> Option<&[u8]> {
        self.0.get(path)?.as_deref().ok()
    }

    pub fn is_unreadable(&self) -> bool {
        self.0.values().any(Result::is_err)
    }

    pub fn content(&self, stack: &str) -> Content {
        let mut content = Content::default();
        for (path, bytes) in &self.0 {
            match bytes
                .as_ref()
                .map_err(String::clone)
                .and_then(|bytes| document::parse_all(bytes).map_err(|error| error.to_string()))
            {
                Ok(documents) => content.add(stack, path, documents),
                Err(error) => {
                    content.errors.push(format!("{} {error}", path.display()));
                    content.is_unreadable = true;
                }
            }
        }
        objects::keep_last_of_each(&mut content.manifests);
        content
    }
}

impl Content {
    /// Returns the content of a stack that k0s applies from memory.
    pub fn built_in(stack: &str, objects: Vec<Value>) -> Content {
        let complete = |object| Manifest::of(stack, object).expect("k0s' own objects are complete");
        Content { manifests: objects.into_iter().map(complete).collect(), ..Content::default() }
    }

    fn add(&mut self, stack: &str, path: &Path, documents: Vec<Value>) {
        for (index, object) in documents.into_iter().flat_map(objects::flattened).enumerate() {
            match Manifest::of(stack, object) {
                Ok(manifest) => self.manifests.push(Manifest { file: Some(path.to_owned()), ..manifest }),
                Err(error) => self.errors.push(format!("{}, object {}: {error}", path.display(), index + 1)),
            }
        }
    }
}

/// Reads every stack.
pub fn read(directory: &Path) -> Result<Found, FileError> {
    let mut found = Found::default();
    for path in entries(directory)?.into_iter().filter(|path| !is_hidden(path)) {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if fs::metadata(&path).is_ok_and(|metadata| !metadata.is_dir()) {
            found.ignore(path, "move it into a directory, whose name becomes the name of its stack");
        } else if NOT_FROM_FILES.contains(&name.as_str()) || name.starts_with(leases::WORKER_CONFIG) {
            found.ignore(path, "k0s reserves the name of its directory");
        } else {
            let files = found.read_stack(&path, &name);
            found.stacks.insert(name, files.unwrap_or_else(|error| Files([(path, Err(error))].into())));
        }
    }
    Ok(found)
}

impl Found {
    fn read_stack(&mut self, directory: &Path, name: &str) -> Result<Files, String> {
        let mut files = BTreeMap::new();
        let mut bytes = 0;
        let paths = entries(directory).map_err(|error| unreadable(directory, &error.source))?;
        for path in paths.into_iter().filter(|path| !is_hidden(path)) {
            if path.is_dir() {
                self.ignore(path, "it is in a subdirectory of its stack");
            } else if path.ends_with("kustomization.yaml") {
                self.ignore(
                    path,
                    "k0s does not run kustomize; save the output of `kubectl kustomize` instead",
                );
            } else if path.extension().is_none_or(|extension| extension != "yaml") {
                self.ignore(path, "the name of a manifest must end with .yaml");
            } else {
                let content = read_file(&path);
                bytes += content.as_ref().map_or(0, Vec::len);
                if bytes > STACK_BYTES_MAX {
                    return Err(format!(
                        "has more than {STACK_BYTES_MAX} bytes of manifests: split the stack"
                    ));
                }
                files.insert(path, content);
            }
        }
        if files.is_empty() && directory.is_symlink() {
            // The link may point to a new checkout, which begins as an empty directory. That must not delete the stack.
            return Err(
                "links to a directory without manifests: to delete the stack, remove the link".to_owned()
            );
        }
        if !files.is_empty() && !is_label_value(name) {
            return Err(format!(
                "must be renamed: the name of a stack has at most {NAME_BYTES_MAX} letters, digits, '-', '_' and '.', \
                 and begins and ends with a letter or digit"
            ));
        }
        Ok(Files(files))
    }

    /// Records a file, or the files below a directory, as ignored.
    fn ignore(&mut self, path: PathBuf, why: &'static str) {
        let mut paths = vec![path];
        for _ in 0..IGNORED_MAX {
            let Some(path) = paths.pop().filter(|_| self.ignored.len() < IGNORED_MAX) else { return };
            match entries(&path) {
                Ok(inner) => paths.extend(inner.into_iter().filter(|path| !is_hidden(path))),
                Err(_) => drop(self.ignored.insert(path, why)),
            }
        }
    }
}

fn read_file(path: &Path) -> Result<Vec<u8>, String> {
    let failed = |error| unreadable(path, &error);
    if !fs::metadata(path).map_err(failed)?.is_file() {
        return Err("is not a regular file".to_owned());
    }
    // The file may have been replaced by a pipe since the check, and a blocking open would then wait for a writer.
    let file = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path).map_err(failed)?;
    if file.metadata().map_err(failed)?.len() > MANIFESTS_BYTES_MAX as u64 {
        return Err(DocumentError::TooLarge(MANIFESTS_BYTES_MAX).to_string());
    }
    let mut bytes = Vec::new();
    file.take(MANIFESTS_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).map_err(failed)?;
    Ok(bytes)
}

fn unreadable(path: &Path, error: &io::Error) -> String {
    match fs::read_link(path) {
        Ok(target) => format!("links to {}, which cannot be read: {error}", target.display()),
        Err(_) => format!("cannot be read: {error}"),
    }
}

/// Returns true for hidden files, and for the backups of editors.
fn is_hidden(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().as_encoded_bytes();
    matches!(name, [b'.', ..] | [.., b'~'] | [b'#', .., b'#'])
}

fn is_label_value(name: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_alphanumeric();
    name.len() <= NAME_BYTES_MAX
        && name.starts_with(is_alphanumeric)
        && name.ends_with(is_alphanumeric)
        && name.chars().all(|c| is_alphanumeric(c) || "-_.".contains(c))
}

/// Returns the directory's entries, sorted by name.
fn entries(directory: &Path) -> Result<Vec<PathBuf>, FileError> {
    let failed = |error| FileError::on("read directory", directory)(error);
    let entries = fs::read_dir(directory).map_err(failed)?;
    let paths = entries.map(|entry| entry.map(|entry| entry.path())).collect::<io::Result<_>>();
    let mut paths: Vec<PathBuf> = paths.map_err(failed)?;
    paths.sort();
    Ok(paths)
}

pub fn text(objects: &[Value]) -> String {
    let documents =
        objects.iter().map(|object| document::write(object.as_object().expect("every object is a mapping")));
    documents.collect::<Vec<_>>().join("---\n")
}

/// Writes one file of a stack, or removes it if `text` is `None`. The user's files in the same directory are kept.
/// Returns true if the file has changed.
pub fn write(path: &Path, text: Option<&str>) -> Result<bool, FileError> {
    let directory = path.parent().expect("it is a file in the directory of its stack");
    let Some(text) = text else {
        return match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(FileError::on("remove", path)(error))
            }
            removed => {
                // This fails, and keeps the directory, if the user has files in it.
                fs::remove_dir(directory).unwrap_or_default();
                Ok(removed.is_ok())
            }
        };
    };
    let is_same = path.is_file() && fs::read(path).is_ok_and(|old| old == text.as_bytes());
    files::ensure_directory(directory, Access::new(DIRECTORY_MODE))?;
    files::ensure(path, text.as_bytes(), Access::new(FILE_MODE)).map(|()| !is_same)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use rustix::fs::{CWD, FileType, Mode, mknodat};
    use serde_json::json;

    use super::*;

    const OBJECT: &str = "{apiVersion: v1, kind: A, metadata: {name: mine}}";

    fn put(directory: &Path, file: &str, text: &str) {
        let path = directory.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn content(directory: &Path, stack: &str) -> Content {
        read(directory).unwrap().stacks.remove(stack).unwrap().content(stack)
    }

    #[test]
    fn written_manifests_are_read_and_a_users_files_survive_their_removal() {
        let dir = tempfile::tempdir().unwrap();
        let object = |name: &str| json!({"apiVersion": "v1", "kind": "A", "metadata": {"name": name}, "text": "a\n  b\n"});
        let names = || content(dir.path(), "dns").manifests.into_iter().map(|m| m.name).collect::<Vec<_>>();
        let checksum = || read(dir.path()).unwrap().stacks["dns"].checksum();
        let path = dir.path().join("dns/dns.yaml");
        write(&path, Some(&text(&[object("x"), object("y")]))).unwrap();
        put(dir.path(), "dns/mine.yaml", &format!("kind: List\nitems: [{OBJECT}]\n---\n{OBJECT}"));
        assert_eq!(names(), ["x", "y", "mine"]);
        assert_eq!(content(dir.path(), "dns").manifests[0].object["text"], "a\n  b\n");
        let before = checksum();

        write(&path, None).unwrap();
        assert_eq!(names(), ["mine"]);
        assert_ne!(checksum(), before);
        fs::remove_file(dir.path().join("dns/mine.yaml")).unwrap();
        write(&path, None).unwrap();
        assert!(read(dir.path()).unwrap().stacks.is_empty());
    }

    #[test]
    fn a_file_that_cannot_be_read_is_an_error_of_its_stack_alone() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        for stack in ["good", "dangling", "pipe", "huge", "broken", "my stack"] {
            put(dir.path(), &format!("{stack}/a.yaml"), OBJECT);
        }
        symlink("gone", at("dangling/b.yaml")).unwrap();
        mknodat(CWD, at("pipe/b.yaml"), FileType::Fifo, Mode::RWXU, 0).unwrap();
        fs::File::create(at("huge/b.yaml")).unwrap().set_len(1 << 32).unwrap();
        put(dir.path(), "broken/b.yaml", "kind: [");
        symlink("gone", at("away")).unwrap();
        fs::create_dir(at(".empty")).unwrap();
        symlink(".empty", at("cloning")).unwrap();
        for (stack, error) in [
            ("dangling", "dangling/b.yaml links to gone, which cannot be read"),
            ("pipe", "pipe/b.yaml is not a regular file"),
            ("huge", "huge/b.yaml is larger than"),
            ("broken", "broken/b.yaml is not valid YAML"),
            ("my stack", "my stack must be renamed"),
            ("away", "away links to gone"),
            ("cloning", "cloning links to a directory without manifests"),
        ] {
            let content = content(dir.path(), stack);
            assert!(content.is_unreadable && content.errors[0].contains(error), "{content:?}");
        }
        let good = content(dir.path(), "good");
        assert_eq!((good.manifests.len(), good.errors.len()), (1, 0));
    }

    #[test]
    fn files_that_are_not_applied_are_named_unless_an_editor_has_made_them() {
        let dir = tempfile::tempdir().unwrap();
        let ignored = [
            "helm/a.yaml",
            "s/a.YAML",
            "s/a.json",
            "s/a.yml",
            "s/kustomization.yaml",
            "s/sub/a.yaml",
            "top.yaml",
        ];
        for file in ignored.iter().chain(&["s/a.yaml~", "s/.a.yaml.swp", "s/#a.yaml#", "s/.git/HEAD"]) {
            put(dir.path(), file, OBJECT);
        }
        let found = read(dir.path()).unwrap();
        assert_eq!(found.ignored.into_keys().collect::<Vec<_>>(), ignored.map(|file| dir.path().join(file)));
        assert!(content(dir.path(), "s").manifests.is_empty());
    }
}
