//! Finds executables by name: in `--bin-dir` or the directory of `k0s fetch`, then among the programs embedded in the k0s binary,
//! then in PATH.
//!
//! The k0s binary can embed all programs, including k0s itself (crate `payload`). A starting node unpacks them to `<data>/bin`
//! ([`stage`]) and then executes the unpacked k0s. Other files in that directory are not used, because upstream k0s leaves
//! the executables of its own release there.
//!
//! Invariant: a file that is the running k0s (reached through a link named `kubectl`) is skipped. Otherwise k0s would start
//! itself endlessly.

use std::env;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};

pub use payload::LAUNCHED_FROM;
use payload::{MARKER, PROGRAM, Payload, PayloadError};

use crate::host::paths::{self, Paths};
use crate::host::{files, logs, progress};

/// Refers to the running executable, even after an upgrade has replaced the file that it was started from.
const OWN_EXECUTABLE: &str = "/proc/self/exe";

/// The name under which `cargo xtask bundle --with-images` stores the system images in a payload.
pub const IMAGES: &str = "images/k0s-images.tar";
const IMAGES_LINK: &str = "k0s-images.tar";

#[derive(Debug, thiserror::Error)]
pub enum MissingExecutable {
    #[error(
        "{name} was not found in {searched}: get the programs and images with `k0s fetch`, or specify the directory that contains them \
         with --bin-dir DIR"
    )]
    NotFound { name: String, searched: String },
    #[error(transparent)]
    Payload(#[from] PayloadError),
    #[error(transparent)]
    Untrusted(#[from] UntrustedDirectory),
}

#[derive(Debug, thiserror::Error)]
#[error(
    "{path} belongs to uid {uid}, who could replace the programs that k0s runs from there: run k0s as that user, or choose another \
     directory with --data-dir"
)]
pub struct UntrustedDirectory {
    path: PathBuf,
    uid: u32,
}

#[derive(Debug, thiserror::Error)]
pub enum StageError {
    #[error(transparent)]
    Untrusted(#[from] UntrustedDirectory),
    #[error(transparent)]
    Payload(#[from] PayloadError),
    #[error("cannot run {program}, which was just unpacked; is its file system mounted with noexec?")]
    Restart { program: PathBuf, source: io::Error },
}

/// The places that are searched.
#[derive(Debug, Clone)]
pub struct SearchPath {
    bin_dir: Option<PathBuf>,
    /// Directory of the running executable, if it was unpacked there together with the other programs.
    unpacked: Option<PathBuf>,
    /// The k0s binary, which may embed programs.
    bundle: PathBuf,
    data_dir: PathBuf,
    staged: PathBuf,
    in_path: Vec<PathBuf>,
}

/// Path of the installed k0s binary: the binary that this process was unpacked from, or else the running executable.
pub fn installed_file() -> io::Result<PathBuf> {
    env::var_os(LAUNCHED_FROM).map_or_else(env::current_exe, |file| Ok(file.into()))
}

/// True if the k0s binary embeds programs.
pub fn has_programs_inside() -> bool {
    Payload::open(&bundle()).is_ok_and(|payload| payload.is_some())
}

fn bundle() -> PathBuf {
    env::var_os(LAUNCHED_FROM).map_or_else(|| OWN_EXECUTABLE.into(), PathBuf::from)
}

/// Unpacks the programs embedded in the k0s binary to `<data>/bin`, once per release. The caller has locked the data directory.
///
/// Embedded system images get a link in `<data>/images`, where a worker finds them like the user's own image bundles. If k0s
/// itself is among the programs, this process executes the unpacked copy and starts again. The reason is that a first start runs
/// from memory, which takes 34 MB that the kernel can't reclaim. Pass `is_repeatable: false` to prevent that restart if this
/// process has consumed input that can't be read again, such as stdin.
pub fn stage(paths: &Paths, is_repeatable: bool) -> Result<(), StageError> {
    let Some(payload) = Payload::open(&bundle())? else { return Ok(()) };
    let staged = paths.staged_bin_dir();
    check_owners(&paths.data_dir, &staged)?;
    unpack(&payload, &staged)?;
    if payload.has(IMAGES) {
        link_images(&staged, paths)?;
    }
    let program = staged.join(PROGRAM);
    // Compare the path that `/proc/self/exe` names. Under qemu-user, following the link leads to the emulator, and k0s would
    // re-execute itself for ever.
    let runs_staged = env::current_exe().is_ok_and(|own| paths::same_file(&own, &program));
    if !is_repeatable || !payload.has(PROGRAM) || runs_staged {
        return Ok(());
    }
    logs::flush();
    let source = payload::in_place_of_this(&program).env(logs::REPEATS_START, "1").exec();
    Err(StageError::Restart { program, source })
}

/// Links the system images that were unpacked to `dir` into the images directory, where a worker finds them.
pub fn link_images(dir: &Path, paths: &Paths) -> Result<(), PayloadError> {
    let images = dir.join(IMAGES);
    let link = paths.images_dir().join(IMAGES_LINK);
    let linked = fs::create_dir_all(paths.images_dir()).and_then(|()| payload::replace_link(&images, &link));
    linked.map_err(|source| PayloadError::Link { path: link, source })
}

/// Refuses directories that belong to another user, and links that another user has put in place of the directories. Unpacked
/// files are recognised only by their sizes, so their content can be trusted only if the directories can be trusted.
fn check_owners(data_dir: &Path, staged: &Path) -> Result<(), UntrustedDirectory> {
    for path in [data_dir, staged] {
        let mut found = [fs::symlink_metadata(path), fs::metadata(path)].into_iter().flatten();
        if let Some(untrusted) = found.find(|found| !files::is_trusted(found)) {
            return Err(UntrustedDirectory { path: path.to_owned(), uid: untrusted.uid() });
        }
    }
    Ok(())
}

fn unpack(payload: &Payload, dir: &Path) -> Result<(), PayloadError> {
    if payload.is_unpacked(dir) {
        return Ok(());
    }
    tracing::info!("unpacking the programs of this release to {}", dir.display());
    let bar = progress::bytes("unpacking", Some(payload.unpacked_bytes()));
    payload.unpack_with_progress(dir, &|bytes| bar.inc(bytes))
}

/// Finds a program of the host in PATH.
pub fn in_path(name: &str) -> Option<PathBuf> {
    directories_of(env::var_os("PATH").as_deref())
        .into_iter()
        .map(|directory| directory.join(name))
        .find(|file| is_executable(file))
}

impl SearchPath {
    pub fn of(paths: &Paths) -> SearchPath {
        SearchPath {
            bin_dir: paths.bin_dir.clone().or_else(|| fetched(paths)),
            unpacked: directory_of_unpacked(),
            bundle: bundle(),
            data_dir: paths.data_dir.clone(),
            staged: paths.staged_bin_dir(),
            in_path: directories_of(env::var_os("PATH").as_deref()),
        }
    }

    /// Returns `environment` with `PATH` set to this search path, for programs that start other programs by name.
    pub fn in_environment(&self, mut environment: Vec<(String, String)>) -> Vec<(String, String)> {
        environment.retain(|(name, _)| name != "PATH");
        let joined = env::join_paths(self.bin_dir.iter().chain(&self.in_path))
            .ok()
            .and_then(|path| path.into_string().ok());
        environment.extend(joined.map(|path| ("PATH".to_owned(), path)));
        environment
    }

    /// # Errors
    /// If the executable is not found anywhere, or is embedded in the k0s binary but cannot be unpacked.
    pub fn find(&self, name: &str) -> Result<PathBuf, MissingExecutable> {
        let first = self.bin_dir.iter().chain(&self.unpacked).find_map(|directory| usable(directory, name));
        if let Some(found) = first {
            return Ok(found);
        }
        if let Some(payload) = Payload::open(&self.bundle)?
            && payload.has(name)
        {
            return Ok(self.unpacked(&payload)?.join(name));
        }
        self.in_path.iter().find_map(|directory| usable(directory, name)).ok_or_else(|| {
            let searched = match &self.bin_dir {
                Some(bin_dir) => format!("{} or PATH", bin_dir.display()),
                None => "PATH".to_owned(),
            };
            MissingExecutable::NotFound { name: name.to_owned(), searched }
        })
    }

    /// Returns a directory into which the embedded programs are unpacked: `<data>/bin` if a node has already unpacked this release
    /// there, or else a directory in the user's cache.
    fn unpacked(&self, payload: &Payload) -> Result<PathBuf, MissingExecutable> {
        let trusted = check_owners(&self.data_dir, &self.staged);
        if trusted.is_ok() && payload.is_unpacked(&self.staged) {
            return Ok(self.staged.clone());
        }
        let directory = match cache_directory() {
            Some(directory) => directory,
            None => trusted.map(|()| self.staged.clone())?,
        };
        unpack(payload, &directory)?;
        Ok(directory)
    }
}

fn fetched(paths: &Paths) -> Option<PathBuf> {
    let dir = paths.fetched_dir();
    (dir.is_dir() && check_owners(&paths.data_dir, &dir).is_ok() && !has_programs_inside()).then_some(dir)
}

/// Returns the directory of the running executable, if that executable was unpacked from the k0s binary. An upgrade may have
/// replaced the k0s binary since then, but the programs in this directory are still those of the running release.
fn directory_of_unpacked() -> Option<PathBuf> {
    let own = env::current_exe().ok()?;
    let directory = own.parent()?;
    directory.join(MARKER).exists().then(|| directory.to_owned())
}

/// The directory into which short-lived commands unpack programs on a machine that is not a node.
pub fn cache_directory() -> Option<PathBuf> {
    let set = |name| env::var_os(name).map(PathBuf::from).filter(|directory| directory.is_absolute());
    let caches = set("XDG_CACHE_HOME").or_else(|| set("HOME").map(|home| home.join(".cache")))?;
    Some(caches.join("k0s/bin"))
}

/// An empty entry of PATH means the working directory, which is never intended here.
fn directories_of(variable: Option<&OsStr>) -> Vec<PathBuf> {
    variable.into_iter().flat_map(env::split_paths).filter(|directory| directory.is_absolute()).collect()
}

fn usable(directory: &Path, name: &str) -> Option<PathBuf> {
    let file = directory.join(name);
    let is_k0s = |own: &Path| paths::same_file(own, &file);
    let is_other = !is_k0s(Path::new(OWN_EXECUTABLE)) && !is_k0s(&bundle());
    (is_executable(&file) && is_other).then_some(file)
}

fn is_executable(file: &Path) -> bool {
    fs::metadata(file).is_ok_and(|m| m.is_file() && m.permissions().mode() & 0o111 != 0)
}

#[cfg(test)]
pub mod tests {
    use payload::Content;

    use super::*;

    pub fn executable(path: &Path, mode: u32) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "").unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }

    /// A search path that covers `bins`, the executable `k0s` and `path`, all below `dir`.
    pub fn search(dir: &Path) -> SearchPath {
        SearchPath {
            bin_dir: Some(dir.join("bins")),
            unpacked: None,
            bundle: dir.join("k0s"),
            data_dir: dir.to_owned(),
            staged: dir.join("data/bin"),
            in_path: directories_of(Some(&env::join_paths([Path::new(""), &dir.join("path")]).unwrap())),
        }
    }

    #[test]
    fn bin_dir_comes_before_path_and_leftovers_of_upstream_are_not_used() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        let search = search(dir.path());
        executable(&at("k0s"), 0o755);

        executable(&at("data/bin/kubectl"), 0o755);
        let error = search.find("kubectl").unwrap_err().to_string();
        assert!(error.contains("bins or PATH"), "{error}");
        executable(&at("path/kubectl"), 0o755);
        assert_eq!(search.find("kubectl").unwrap(), at("path/kubectl"));
        executable(&at("bins/kubectl"), 0o644);
        assert_eq!(search.find("kubectl").unwrap(), at("path/kubectl"));
        executable(&at("bins/kubectl"), 0o755);
        assert_eq!(search.find("kubectl").unwrap(), at("bins/kubectl"));
    }

    #[test]
    fn programs_inside_k0s_come_before_path_and_after_bin_dir() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        let search = search(dir.path());
        executable(&at("kubernetes"), 0o755);
        let content =
            Content { name: "kubernetes".into(), source: at("kubernetes"), links: vec!["kubectl".into()] };
        payload::append(&at("kubernetes"), vec![content], &at("k0s")).unwrap();
        executable(&at("path/kubectl"), 0o755);
        executable(&at("path/mount"), 0o755);

        Payload::open(&at("k0s")).unwrap().unwrap().unpack(&at("data/bin")).unwrap();
        assert_eq!(search.find("kubectl").unwrap(), at("data/bin/kubectl"));
        assert_eq!(search.find("mount").unwrap(), at("path/mount"));
        executable(&at("bins/kubectl"), 0o755);
        assert_eq!(search.find("kubectl").unwrap(), at("bins/kubectl"));
    }

    #[test]
    fn the_launcher_looks_where_a_node_with_default_directories_unpacks() {
        let paths = Paths::resolve(Default::default(), true).unwrap();
        assert_eq!(paths.staged_bin_dir(), Path::new(payload::DEFAULT_DIR));
    }

    #[test]
    fn this_executable_under_another_name_is_skipped() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(env::current_exe().unwrap(), dir.path().join("kubectl")).unwrap();
        assert_eq!(usable(dir.path(), "kubectl"), None);
    }
}
