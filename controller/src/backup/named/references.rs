//! Finds the file names in `k0s.yaml` and in a controller's flags. It also finds the file names inside these files. Pure.
//!
//! An argument is recognised by its name, not by whether its value is a file on this machine, because a restore must know which
//! files an archive lacks.

use std::path::{Component, Path, PathBuf};

use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use worker::host::arguments::parse_extra;

use super::NeededBy;
use crate::config::document;
use crate::machine::service;

const KEYS_OF_SECRETS: &str = "encryption-provider-config";
/// Sections of `spec` that have `extraArgs` and `rawArgs`.
const SECTIONS: [(&str, NeededBy); 5] = [
    ("api", NeededBy::ApiServer),
    ("controllerManager", NeededBy::ApiServer),
    ("scheduler", NeededBy::Scheduler),
    ("storage.etcd", NeededBy::K0s),
    ("storage.kine", NeededBy::K0s),
];
/// Flags of k0s whose value is a list of arguments.
const FLAGS: [(&str, NeededBy); 2] =
    [("kube-controller-manager-extra-args", NeededBy::ApiServer), ("kubelet-extra-args", NeededBy::K0s)];
/// If an argument's name has one of these suffixes, its value is a file that the component reads. [`NO_INPUT`] lists the exceptions.
const ENDINGS: [&str; 8] = [
    "file",
    "config",
    "-key",
    "-certificate",
    "-certificate-authority",
    "-manifest",
    "-filepath-nfs",
    "-filepath-hostpath",
];
const NO_INPUT: [&str; 3] = ["log-file", "lock-file", "runtime-config"];
/// Sections or lists of `spec`, with their fields that name a file.
const FIELDS: [(&str, &[&str]); 3] = [
    ("backup.s3", &["caFile", "credentialsFile"]),
    ("extensions.helm.repositories", &["caFile", "certFile", "keyfile"]),
    ("registries", &["caFile", "loginFile"]),
];
const IN_DATA_SOURCE: [&str; 5] = ["passfile", "password_file", "sslcert", "sslkey", "sslrootcert"];
/// In a component's configuration file, these keys have paths that are relative to that file. The keys in
/// [`IN_WORKING_DIRECTORY`] have paths that are relative to the component's working directory instead.
const BESIDE_FILE: [&str; 4] = ["certificate-authority", "client-certificate", "client-key", "tokenFile"];
const IN_WORKING_DIRECTORY: [&str; 8] =
    ["caBundle", "caFile", "certFile", "clientCert", "clientKey", "keyFile", "kubeConfigFile", "kubeconfig"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reference {
    /// The path is absolute, or relative to the data directory, in which the components run. It can have `..` only at its beginning.
    pub path: PathBuf,
    /// The field, the flag or the other file that names this file.
    pub named_by: String,
    pub needed_by: NeededBy,
    /// True for kube-apiserver's `encryption-provider-config`.
    pub has_keys_of_secrets: bool,
}

impl Reference {
    fn new(path: impl AsRef<Path>, named_by: String, needed_by: NeededBy) -> Reference {
        Reference { path: cleaned(path.as_ref()), named_by, needed_by, has_keys_of_secrets: false }
    }
}

/// Returns the files that the configuration and the flags name. The files of the components come first.
pub fn in_configuration(configuration: &[u8], flags: &[String]) -> Vec<Reference> {
    let root = first_document(configuration);
    let at = |path: &str| path.split('.').fold(&root["spec"], |section, name| &section[name]);
    let mut found = Vec::new();
    for (section, needed_by) in SECTIONS {
        let extra = at(section)["extraArgs"].as_object().into_iter().flatten();
        let extra = extra.filter_map(|(name, value)| Some((name.as_str(), value.as_str()?)));
        found.extend(in_arguments(&format!("spec.{section}.extraArgs"), extra, needed_by));
        let raw = raw_arguments(&at(section)["rawArgs"]);
        found.extend(in_arguments(&format!("spec.{section}.rawArgs"), raw, needed_by));
    }
    for (flag, needed_by) in FLAGS {
        let given = service::value(flags, flag).and_then(|text| parse_extra(&text).ok()).unwrap_or_default();
        let given = given.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        found.extend(in_arguments(&format!("--{flag}"), given, needed_by));
    }
    let mut add = |path: &str, field: String| found.push(Reference::new(path, field, NeededBy::K0s));
    for (section, fields) in FIELDS {
        for item in at(section).as_array().map_or(std::slice::from_ref(at(section)), Vec::as_slice) {
            for field in fields {
                add(item[field].as_str().unwrap_or_default(), format!("spec.{section}.{field}"));
            }
        }
    }
    let charts = at("extensions.helm.charts").as_array().into_iter().flatten();
    for name in charts.filter_map(|chart| chart["chartname"].as_str()) {
        if name.starts_with('/') || name.starts_with("./") {
            add(name, "spec.extensions.helm.charts.chartname".to_owned());
        }
    }
    let query = at("storage.kine.dataSource").as_str().and_then(|source| source.rsplit_once('?'));
    for (name, value) in query.unwrap_or_default().1.split('&').filter_map(|pair| pair.split_once('=')) {
        if IN_DATA_SOURCE.contains(&name) && (name, value) != ("sslrootcert", "system") {
            let field = format!("{name} in spec.storage.kine.dataSource");
            add(&percent_decode_str(value).decode_utf8_lossy(), field);
        }
    }
    found.retain(|reference| !reference.path.as_os_str().is_empty());
    found
}

fn in_arguments<'a>(
    field: &str,
    arguments: impl IntoIterator<Item = (&'a str, &'a str)>,
    needed_by: NeededBy,
) -> Vec<Reference> {
    let mut found = Vec::new();
    for (name, value) in arguments {
        if NO_INPUT.contains(&name) || !ENDINGS.iter().any(|ending| name.ends_with(ending)) {
            continue;
        }
        // The value of `tls-sni-cert-key` looks like `a.crt,a.key:example.com`.
        let paths = match name {
            "tls-sni-cert-key" => value.split(':').next().unwrap_or_default().split(',').collect(),
            _ => vec![value],
        };
        found.extend(paths.into_iter().map(|path| Reference {
            has_keys_of_secrets: name == KEYS_OF_SECRETS,
            ..Reference::new(path, format!("{field}[{name}]"), needed_by)
        }));
    }
    found
}

/// The names and values in a list such as `["--a=b", "--c", "d"]`.
fn raw_arguments(words: &Value) -> Vec<(&str, &str)> {
    let mut arguments: Vec<(&str, &str)> = Vec::new();
    for word in words.as_array().into_iter().flatten().filter_map(Value::as_str) {
        match (word.strip_prefix("--"), arguments.last_mut()) {
            (Some(flag), _) => arguments.push(flag.split_once('=').unwrap_or((flag, ""))),
            (None, Some((_, value))) if value.is_empty() => *value = word,
            (None, _) => {}
        }
    }
    arguments
}

/// Returns the files that a component's file refers to, such as a kubeconfig's certificates or the kubeconfig of a webhook.
pub fn in_file(file: &Reference, content: &[u8]) -> Vec<Reference> {
    if file.needed_by == NeededBy::K0s {
        return Vec::new();
    }
    let root = first_document(content);
    let directory = file.path.parent().unwrap_or(Path::new(""));
    let mut paths = Vec::new();
    let mut waiting = vec![&root];
    while let Some(value) = waiting.pop() {
        waiting.extend(value.as_array().into_iter().flatten());
        for (key, value) in value.as_object().into_iter().flatten() {
            let is_of_plugin = key == "path" && root["kind"] == "AdmissionConfiguration";
            match value.as_str().filter(|path| !path.is_empty()) {
                Some(path) if is_of_plugin || BESIDE_FILE.contains(&key.as_str()) => {
                    paths.push(directory.join(path))
                }
                Some(path) if IN_WORKING_DIRECTORY.contains(&key.as_str()) => paths.push(path.into()),
                _ => waiting.push(value),
            }
        }
    }
    let reference = |path| Reference::new(path, file.path.display().to_string(), file.needed_by);
    paths.into_iter().map(reference).collect()
}

/// The names of the KMS providers in an EncryptionConfiguration.
pub fn kms_providers(content: &[u8]) -> Vec<String> {
    let root = first_document(content);
    let resources = root["resources"].as_array().into_iter().flatten();
    let providers = resources.filter_map(|resource| resource["providers"].as_array()).flatten();
    providers.filter_map(|provider| Some(provider["kms"]["name"].as_str()?.to_owned())).collect()
}

/// An EncryptionConfiguration without its KMS providers. `None` if the content is not such a configuration.
pub fn without_kms(content: &[u8]) -> Option<String> {
    let mut root = first_document(content);
    for resource in root.get_mut("resources")?.as_array_mut()? {
        let providers = resource.get_mut("providers")?.as_array_mut()?;
        providers.retain(|provider| provider["kms"].is_null());
        if providers.is_empty() {
            providers.push(json!({"identity": {}}));
        }
    }
    Some(root.to_string())
}

/// Returns the first YAML document that is a mapping, or null for a file that is not YAML, such as a certificate.
fn first_document(content: &[u8]) -> Value {
    let documents = document::parse_all(content).unwrap_or_default();
    documents.into_iter().find(Value::is_object).unwrap_or_default()
}

/// Resolves `.` and `..` by the names alone, as Go's `filepath.Clean` does.
fn cleaned(path: &Path) -> PathBuf {
    let mut clean = PathBuf::new();
    for part in path.components() {
        match (part, clean.components().next_back()) {
            (Component::CurDir, _) | (Component::ParentDir, Some(Component::RootDir)) => {}
            (Component::ParentDir, Some(Component::Normal(_))) => drop(clean.pop()),
            _ => clean.push(part),
        }
    }
    clean
}
