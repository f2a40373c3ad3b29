//! Collects the secret values that this machine knows. A value can then be hidden even where a log quotes it without a field name.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::Secret;
use kube::api::ListParams;
use serde_json::Value;
use tokio::time::timeout;
use tower::BoxError;
use worker::host::causes::with_causes;
use worker::host::paths::Paths;

use super::known::{BYTES_MIN, Known};
use super::{FILE_BYTES_MAX, Options, containerd_files, entries, redact, tail, variables};
use crate::config::{HIDDEN, K0sConfig, spellings};
use crate::kubernetes::api_client;

/// The number of Secrets in one page of a list. It is small, because each Secret may hold 1 MiB.
const PAGE: u32 = 40;
const PAGE_WITHIN: Duration = Duration::from_secs(30);
/// Keys of Secrets whose values are public.
const PUBLIC: [&str; 7] =
    ["namespace", "ca.crt", "tls.crt", "token-id", "description", "expiration", "auth-extra-groups"];
const ONLY_BY_FORM: &str =
    "some values of Secrets may not be redacted (they are recognised only by their format or name)";

/// Returns the known secrets. `pid` is the process id of the running k0s.
pub async fn known(options: &Options, pid: Option<u64>) -> Known {
    let paths = &options.paths;
    let mut known = of_machine(paths, pid);
    let mut has_all_secrets = false;
    if let Some(Ok(config)) = &options.config {
        known.add_hidden(&config.to_document(), &shown(config));
        for file in config.spec.registries.iter().map(|registry| Path::new(&registry.login_file)) {
            known.add(&if file.is_file() { tail(file, FILE_BYTES_MAX) } else { String::new() });
        }
        match add_all_secrets(&mut known, paths, config).await {
            Ok(()) => has_all_secrets = true,
            Err(error) => {
                tracing::warn!("{ONLY_BY_FORM}, since the Secrets cannot be read: {}", with_causes(&*error))
            }
        }
    }
    if !has_all_secrets && variables::secrets_of_pods(paths, |secret| known.add_secret(secret)).await.is_err()
    {
        variables::of_containers(paths).iter().for_each(|value| known.add(value));
    }
    if known.has_overflowed {
        tracing::warn!("{ONLY_BY_FORM}, since the cluster has too many Secrets");
    }
    known
}

async fn add_all_secrets(known: &mut Known, paths: &Paths, config: &K0sConfig) -> Result<(), BoxError> {
    let secrets = kube::Api::<Secret>::all(api_client::admin(paths, &config.spec.api)?);
    let mut next = ListParams::default().fields("type!=helm.sh/release.v1").limit(PAGE);
    loop {
        let page = timeout(PAGE_WITHIN, secrets.list(&next)).await??;
        page.items.into_iter().for_each(|secret| known.add_secret(secret));
        let Some(token) = page.metadata.continue_.filter(|token| !token.is_empty()) else { return Ok(()) };
        next = next.continue_token(&token);
    }
}

/// The secrets in this machine's files.
fn of_machine(paths: &Paths, pid: Option<u64>) -> Known {
    let mut known = Known::new();
    let mut files = containerd_files(paths);
    files.extend(
        pid.into_iter()
            .flat_map(|pid| ["environ", "cmdline"].map(|file| PathBuf::from(format!("/proc/{pid}/{file}")))),
    );
    files.extend(
        entries(&paths.containerd_dir().join("registries"))
            .iter()
            .map(|registry| registry.join("hosts.toml")),
    );
    files.extend(
        [paths.pki_dir(), paths.pki("etcd"), "/etc/k0s".into()]
            .iter()
            .flat_map(|directory| entries(directory)),
    );
    for file in files {
        known.add_parts(&tail(&file, FILE_BYTES_MAX).replace('\0', "\n"));
    }
    // The Secrets of this node's pods.
    let volumes = entries(&paths.kubelet_dir().join("pods"))
        .into_iter()
        .flat_map(|pod| entries(&pod.join("volumes/kubernetes.io~secret")));
    for file in volumes
        .flat_map(|volume| entries(&volume.join("..data")))
        .filter(|file| !PUBLIC.iter().any(|key| file.ends_with(key)))
    {
        known.add(&fs::read_to_string(file).unwrap_or_default());
    }
    known
}

/// Returns the configuration with its secrets hidden, as well as the free-form fields that may contain secrets.
pub fn shown(config: &K0sConfig) -> Value {
    fn hide(value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(hide),
            Value::Object(fields) => fields.iter_mut().for_each(|(name, value)| match name.as_str() {
                "content" | "annotations" | "staticPodURLHeader" => *value = HIDDEN.into(),
                _ => hide(value),
            }),
            _ => {}
        }
    }
    let mut document = config.to_shown_document();
    hide(&mut document);
    document
}

impl Known {
    fn add_hidden(&mut self, whole: &Value, shown: &Value) {
        match whole {
            Value::String(text) if whole != shown => self.add(text),
            Value::Array(items) => {
                items.iter().enumerate().for_each(|(n, item)| self.add_hidden(item, &shown[n]))
            }
            Value::Object(fields) => {
                fields.iter().for_each(|(name, value)| self.add_hidden(value, &shown[name]))
            }
            _ => {}
        }
    }

    fn add_secret(&mut self, secret: Secret) {
        for (_, value) in secret.data.into_iter().flatten().filter(|(key, _)| !PUBLIC.contains(&key.as_str()))
        {
            // Also add the value in Base64, which is how the Secret object itself contains it.
            self.insert(STANDARD.encode(&value.0).as_bytes());
            self.add(str::from_utf8(&value.0).unwrap_or_default());
        }
    }

    /// Adds a value and each of its lines, because a log may have only one line of it.
    fn add(&mut self, secret: &str) {
        let secret = secret.trim();
        if secret.starts_with("-----BEGIN") && secret.contains('\n') {
            return self.add_pem(secret);
        }
        self.add_spellings(secret);
        if secret.contains('\n') {
            secret.lines().for_each(|line| self.add_spellings(line.trim()));
        }
        self.add_parts(secret);
    }

    /// Adds each line of a PEM block as it is. Other encodings are not needed, because `redact` recognises a whole key by its format.
    /// Text between and after the blocks is added as an ordinary secret.
    fn add_pem(&mut self, text: &str) {
        let mut is_in_block = false;
        for line in text.lines().map(str::trim) {
            if line.starts_with("-----") {
                is_in_block = line.starts_with("-----BEGIN") && line.ends_with("-----");
            } else if is_in_block {
                self.insert(line.as_bytes());
            } else {
                self.add(line);
            }
        }
    }

    fn add_parts(&mut self, text: &str) {
        for part in redact::by_form(text).filter_map(|span| text.get(span)) {
            let part = part.trim_matches(['"', '\'', '\\']);
            part.lines().filter(|line| !line.starts_with("-----")).for_each(|line| self.add_spellings(line));
            STANDARD
                .decode(part)
                .into_iter()
                .flat_map(String::from_utf8)
                .for_each(|login| self.add_spellings(&login));
        }
    }

    /// Adds a secret in all the encodings in which it may appear. For `USER:PASSWORD`, also adds the password alone.
    fn add_spellings(&mut self, secret: &str) {
        let password = secret
            .split_once(':')
            .map(|(_, password)| password)
            .filter(|rest| !rest.starts_with([' ', '/', '\n']));
        for secret in [secret].into_iter().chain(password).filter(|secret| secret.len() >= BYTES_MIN) {
            spellings(secret).iter().for_each(|spelling| self.insert(spelling.as_bytes()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_after_a_certificate_is_hidden_in_every_spelling() {
        let mut known = Known::new();
        known.add("-----BEGIN CERTIFICATE-----\nMIIBfirstline\n-----END CERTIFICATE-----\nadmin:hu sh/12\n");
        let redactor = redact::Redactor::new(known);
        for spelling in ["MIIBfirstline", "hu sh/12", "hu%20sh%2F12", "aHUgc2gvMTI="] {
            assert_eq!(redactor.in_text(spelling), HIDDEN);
        }
    }
}
