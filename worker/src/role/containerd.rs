//! containerd: its configuration, its process, and its API.
//!
//! Invariant: a configuration file without our first line belongs to the user and is never written. Pods keep running while
//! containerd restarts, because a process of their own (the shim) holds them. Called by `role`; `images` fills its store.

pub mod client;

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::{Path, PathBuf};

use rustix::thread::{CapabilitySet, capabilities};

use crate::host::executables::{MissingExecutable, SearchPath};
use crate::host::files::{self, Access, FileError};
use crate::host::paths::Paths;
use crate::supervise::{ComponentSpec, Descendants, Readiness, StopPolicy, component_environment};
use client::Client;

pub const NAME: &str = "containerd";
/// Annotation of pods: those with the same value share one process that holds their containers (the shim).
pub const SHIM_GROUP: &str = "io.containerd.runc.v2.group";

/// First line of a file that k0s writes, as in upstream.
const MANAGED: &str = "# k0s_managed=true";
const CONFIG_MODE: u32 = 0o644;
const DIRECTORY_MODE: u32 = 0o755;

#[derive(Debug, thiserror::Error)]
pub enum ContainerdError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Missing(#[from] MissingExecutable),
}

/// Everything that containerd's process and configuration depend on.
#[derive(Debug, Clone)]
pub struct Containerd {
    pub paths: Paths,
    pub search: SearchPath,
    pub log_level: String,
    pub environment: Vec<(String, String)>,
    /// Image of the process that holds a pod's namespaces.
    pub pause_image: String,
}

impl Containerd {
    /// Writes the configuration, unless it is the user's, and describes the process.
    ///
    /// The generation of the result covers the content of all configuration files, so a component made after a change is
    /// another one, and applying it restarts containerd.
    pub fn component(&self) -> Result<ComponentSpec, ContainerdError> {
        let paths = &self.paths;
        // containerd starts them by name.
        self.search.find("containerd-shim-runc-v2")?;
        self.search.find("runc")?;
        let config = paths.containerd_config();
        files::ensure_directory(&paths.containerd_drop_ins(), Access::new(DIRECTORY_MODE))?;
        if is_managed(&config)? {
            let restricted = !may_lower_oom_scores();
            let text = configuration(&self.pause_image, &paths.containerd_drop_ins(), restricted);
            files::ensure(&config, text.as_bytes(), Access::new(CONFIG_MODE))?;
        }
        let socket = paths.containerd_socket();
        let client = Client::new(&socket);
        let argument = |name: &str, path: &Path| format!("--{name}={}", path.display());
        Ok(ComponentSpec {
            args: vec![
                argument("root", &paths.containerd_dir()),
                argument("state", &paths.containerd_run_dir()),
                argument("address", &socket),
                argument("config", &config),
                format!("--log-level={}", self.log_level),
            ],
            env: component_environment(NAME, self.environment.iter().cloned(), &paths.staged_bin_dir()),
            working_dir: paths.data_dir.clone(),
            readiness: Readiness::probe(move || {
                let client = client.clone();
                async move { client.runtime_is_ready().await }
            }),
            stop: StopPolicy { descendants: Descendants::Keep, ..StopPolicy::default() },
            files_generation: self.generation()?,
            ..ComponentSpec::new(NAME, self.search.find(NAME)?)
        })
    }

    /// Hash of the names and contents of all configuration files.
    fn generation(&self) -> Result<u64, FileError> {
        let mut hash = DefaultHasher::new();
        for file in configuration_files(&self.paths)? {
            let content = fs::read(&file).map_err(FileError::on("read", &file))?;
            (file, content).hash(&mut hash);
        }
        Ok(hash.finish())
    }
}

fn configuration_files(paths: &Paths) -> Result<Vec<PathBuf>, FileError> {
    let drop_ins = paths.containerd_drop_ins();
    let entries = fs::read_dir(&drop_ins)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>())
        .map_err(FileError::on("list", &drop_ins))?;
    let mut files = vec![paths.containerd_config()];
    files.extend(entries.into_iter().filter(|file| file.extension().is_some_and(|end| end == "toml")));
    files.sort();
    Ok(files)
}

/// Returns true if the file does not exist or begins with our line.
fn is_managed(config: &Path) -> Result<bool, FileError> {
    match fs::read_to_string(config) {
        Ok(text) => Ok(text.lines().next() == Some(MANAGED)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(FileError::on("read", config)(error)),
    }
}

/// Containers of important pods get a lower OOM score than k0s has. In some virtual machines and containers not even root may do
/// that, and then every such container would fail to start.
fn may_lower_oom_scores() -> bool {
    capabilities(None).is_ok_and(|own| own.effective.contains(CapabilitySet::SYS_RESOURCE))
}

/// `restrict_oom_scores` keeps containers at the OOM score of containerd or above it.
fn configuration(pause_image: &str, drop_ins: &Path, restrict_oom_scores: bool) -> String {
    // Basic strings of TOML are written like those of JSON.
    let quoted = |text: &str| serde_json::Value::from(text).to_string();
    format!(
        "{MANAGED}\n\
         # k0s writes this file at every start. Put your settings into {drop_ins}, or remove the first line to keep your changes.\n\
         version = 3\n\
         imports = [{imports}]\n\
         \n\
         [plugins.\"io.containerd.cri.v1.images\".pinned_images]\n\
         sandbox = {pause_image}\n\
         \n\
         [plugins.\"io.containerd.cri.v1.runtime\"]\n\
         restrict_oom_score_adj = {restrict_oom_scores}\n\
         \n\
         [plugins.\"io.containerd.cri.v1.runtime\".containerd.runtimes.runc]\n\
         pod_annotations = [\"{SHIM_GROUP}\"]\n",
        drop_ins = drop_ins.display(),
        imports = quoted(&drop_ins.join("*.toml").display().to_string()),
        pause_image = quoted(pause_image),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configuration_of_the_user_is_recognised_by_its_first_line() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("containerd.toml");
        assert!(is_managed(&file).unwrap());
        fs::write(&file, configuration("pause:1", dir.path(), false)).unwrap();
        assert!(is_managed(&file).unwrap());
        fs::write(&file, "version = 3\n# k0s_managed=true\n").unwrap();
        assert!(!is_managed(&file).unwrap());
    }
}
