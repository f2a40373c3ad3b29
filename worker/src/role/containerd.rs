//! containerd: its configuration, its process, and its API.
//!
//! Invariant: a configuration file that does not begin with `# k0s_managed=true` belongs to the user and is never written. Pods
//! keep running while containerd restarts, because a separate process (the shim) holds them. `role` calls this module, and
//! `images` fills containerd's image store. `database` repairs a damaged database before a start.

mod bolt;
pub mod client;
pub(crate) mod database;
pub(crate) mod drop_ins;
pub(crate) mod named_programs;
mod orphans;

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::{Path, PathBuf};

use rustix::thread::{CapabilitySet, capabilities};

use crate::host::executables::{MissingExecutable, SearchPath};
use crate::host::files::{self, Access, FileError};
use crate::host::paths::Paths;
use crate::host::text;
use crate::supervise::{ComponentSpec, Descendants, Readiness, StopPolicy, component_environment};
use client::Client;
use drop_ins::Texts;

pub const NAME: &str = "containerd";
/// A pod annotation. Pods with the same value share one shim (the process that holds their containers).
pub const SHIM_GROUP: &str = "io.containerd.runc.v2.group";

/// First line of a file that k0s writes, as in upstream.
const MANAGED: &str = "# k0s_managed=true";
const CONFIG_MODE: u32 = 0o644;
/// Mode of the copies of drop-ins. They are private, because a drop-in may contain a registry password.
const COPY_MODE: u32 = 0o600;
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
    /// Writes the configuration, unless the file belongs to the user, and returns the spec of the process.
    ///
    /// The spec's `files_generation` is a hash of all configuration files. After a change the spec therefore differs, and
    /// applying it restarts containerd.
    pub fn component(&self) -> Result<ComponentSpec, ContainerdError> {
        let found = drop_ins::find(&self.paths.containerd_drop_ins());
        self.component_with(&found.into_iter().filter_map(|(path, text)| Some((path, text.ok()?))).collect())
    }

    /// Like [`Containerd::component`], but uses `drop_ins` in place of the files in the drop-in directory.
    pub(crate) fn component_with(&self, drop_ins: &Texts) -> Result<ComponentSpec, ContainerdError> {
        let paths = &self.paths;
        // containerd starts these two programs by name, so check that they exist.
        self.search.find("containerd-shim-runc-v2")?;
        self.search.find("runc")?;
        let config = paths.containerd_config();
        files::ensure_directory(&paths.containerd_drop_ins(), Access::new(DIRECTORY_MODE))?;
        let own = match fs::read(&config) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            read => Some(read.map_err(FileError::on("read", &config))?).filter(|text| !is_managed(text)),
        };
        if own.is_none() {
            let imports =
                imports(drop_ins, &paths.containerd_drop_ins(), &paths.run_dir.join("containerd.d"))?;
            let text = configuration(
                &self.pause_image,
                &paths.containerd_drop_ins(),
                &imports,
                !may_lower_oom_scores(),
            ) + &registries(drop_ins, &registries_dir(paths));
            files::ensure(&config, text.as_bytes(), Access::new(CONFIG_MODE))?;
        }
        let mut generation = DefaultHasher::new();
        (own.as_ref().ok_or(&self.pause_image), drop_ins).hash(&mut generation);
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
            files_generation: generation.finish(),
            ..ComponentSpec::new(NAME, self.search.find(NAME)?)
        })
    }
}

/// The directory that has one subdirectory for each registry in `spec.registries`.
pub(super) fn registries_dir(paths: &Paths) -> PathBuf {
    paths.containerd_dir().join("registries")
}

/// Returns the setting that makes containerd read registry settings from `directory`. Empty if the user has configured another
/// source of registry settings, because containerd accepts only one source.
fn registries(drop_ins: &Texts, directory: &Path) -> String {
    let is_set = |registry: &toml::Value| {
        registry.get("config_path").is_some()
            || registry
                .get("mirrors")
                .and_then(toml::Value::as_table)
                .is_some_and(|mirrors| !mirrors.is_empty())
    };
    let has_own = drop_ins
        .values()
        .flat_map(|text| text.parse())
        .any(|file| named_programs::sections(&file, "registry").any(is_set));
    // containerd reads its default registry directories only if certain other settings are present. A drop-in may contain them.
    let may_use_default = !drop_ins.is_empty()
        && ["/etc/containerd/certs.d", "/etc/docker/certs.d"]
            .iter()
            .any(|default| Path::new(default).exists());
    match has_own || may_use_default {
        true => String::new(),
        false => format!(
            "\n[plugins.\"io.containerd.cri.v1.images\".registry]\nconfig_path = {}\n",
            serde_json::json!(directory.to_string_lossy())
        ),
    }
}

/// Returns the paths that containerd must import to get exactly these drop-ins. If a file on disk differs from the wanted text,
/// that text is written to a file in the directory `copies`, and the copy is imported instead.
fn imports(drop_ins: &Texts, directory: &Path, copies: &Path) -> Result<Vec<PathBuf>, FileError> {
    let mut imports = Vec::new();
    for (path, text) in drop_ins {
        if path.is_file() && fs::read(path).is_ok_and(|bytes| bytes == text.as_bytes()) {
            imports.push(path.clone());
            continue;
        }
        let copy = copies.join(path.file_name().expect("it is an entry of a directory"));
        files::ensure_directory(copies, Access::new(DIRECTORY_MODE))?;
        files::ensure(&copy, text.as_bytes(), Access::new(COPY_MODE))?;
        imports.push(copy);
    }
    let is_everything =
        drop_ins::entries(directory).iter().filter(|path| drop_ins::is_drop_in(path)).eq(&imports);
    Ok(if is_everything { vec![directory.join("*.toml")] } else { imports })
}

/// Returns true if k0s manages the configuration file. That is the case if the file begins with [`MANAGED`] (in any encoding that an
/// editor may have used), or if a power cut has left the file empty.
pub(crate) fn is_managed(config: &[u8]) -> bool {
    text::decode(config).is_ok_and(|text| text.lines().next().is_none_or(|first| first.trim_end() == MANAGED))
}

/// True if this process may lower OOM scores. Containers of important pods get a lower OOM score than k0s has. In some virtual
/// machines and containers not even root may lower a score, and every container of such a pod would then fail to start.
fn may_lower_oom_scores() -> bool {
    capabilities(None).is_ok_and(|own| own.effective.contains(CapabilitySet::SYS_RESOURCE))
}

/// `restrict_oom_scores` keeps containers at the OOM score of containerd or above it.
fn configuration(
    pause_image: &str,
    drop_ins: &Path,
    imports: &[PathBuf],
    restrict_oom_scores: bool,
) -> String {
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
        imports = imports.iter().map(|path| quoted(&path.to_string_lossy())).collect::<Vec<_>>().join(", "),
        pause_image = quoted(pause_image),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configuration_of_the_user_is_recognised_by_its_first_line() {
        assert!(is_managed(configuration("pause:1", Path::new("/d"), &[], false).as_bytes()));
        assert!(!is_managed(b"version = 3\n# k0s_managed=true\n"));
    }

    #[test]
    fn containerd_imports_the_directory_only_while_it_can_use_every_file_as_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let imports = |used: &[&str]| {
            let used = used.iter().map(|name| (at(name), "version = 3".to_owned())).collect();
            imports(&used, dir.path(), &at("copies")).unwrap()
        };
        fs::write(at("a.toml"), "version = 3").unwrap();
        assert_eq!(imports(&["a.toml"]), [at("*.toml")]);
        fs::write(at("b.toml"), "\u{feff}version = 3").unwrap();
        assert_eq!(imports(&["a.toml"]), [at("a.toml")]);
        assert_eq!(imports(&["a.toml", "b.toml"]), [at("a.toml"), at("copies/b.toml")]);
        assert_eq!(fs::read(at("copies/b.toml")).unwrap(), b"version = 3");
    }

    #[test]
    fn mirrors_of_the_user_exclude_the_directory_of_registries() {
        assert!(registries(&Texts::new(), Path::new("/r")).ends_with("config_path = \"/r\"\n"));
        let own = Texts::from([("a".into(), "plugins.cri.registry.mirrors.a.endpoint = []".to_owned())]);
        assert_eq!(registries(&own, Path::new("/r")), "");
    }
}
