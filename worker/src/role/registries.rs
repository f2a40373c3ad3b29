//! Keeps containerd's registry files in sync with a Secret in the cluster. containerd reads the files at each pull, so no restart
//! is needed.
//!
//! The leading controller generates the files from `spec.registries` (`cluster::registries` in crate `controller`). The node keeps
//! its files while the API is unreachable.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use backoff::Backoff;
use futures::StreamExt;
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use kube::runtime::watcher::watch_object;
use tokio::time::{sleep, timeout};
use tower::BoxError;

use super::Config;
use super::connection::Connection;
use super::containerd::{self, drop_ins};
use super::failures::Failures;
use super::jitter;
use crate::host::causes::with_causes;
use crate::host::files::{self, Access};
use crate::status::problems::{Reporter, Severity};

const SECRET: &str = "k0s-registries";
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15));
/// Shortest interval of reconnecting. A client keeps the certificate that it was made with, and would not pick up a renewed certificate.
const RECONNECT_EVERY: Duration = Duration::from_secs(900);
/// Interval at which a failed write is retried, and at which k0s checks whether containerd uses the files.
const LOOK_EVERY: Duration = Duration::from_secs(20);

/// File contents, keyed by directory and then by file name.
type Files = BTreeMap<String, BTreeMap<String, String>>;

pub(super) async fn follow(config: &Config, connection: &Connection) -> Infallible {
    let reporter = Reporter::new("registries");
    let failures = Failures::new("watch the settings of registries");
    let mut retry = RETRY;
    loop {
        // Controllers that run the release `+k0s.100` refuse this watch.
        let watch = async {
            let client = connection.client().await.map_err(|error| failures.log(error)).ok()?;
            let mut secrets = pin!(watch_object(Api::<Secret>::namespaced(client, "kube-system"), SECRET));
            let mut secret = failures.note(secrets.next().await?)?;
            retry.reset();
            loop {
                apply(secret.as_ref(), config, &reporter);
                if let Ok(changed) = timeout(LOOK_EVERY, secrets.next()).await {
                    secret = failures.note(changed?)?;
                }
            }
        };
        let _: Result<Option<()>, _> = timeout(jitter::lengthened(RECONNECT_EVERY), watch).await;
        sleep(jitter::lengthened(retry.next_pause())).await;
    }
}

fn apply(secret: Option<&Secret>, config: &Config, reporter: &Reporter) {
    let directory = containerd::registries_dir(&config.paths);
    let json =
        secret.and_then(|secret| secret.data.as_ref()?.get("files")).map_or(&b"{}"[..], |files| &files.0);
    // Discard the parser's error, because it could quote registry credentials.
    let wanted = serde_json::from_slice(json).map_err(|_| format!("the Secret {SECRET} is damaged").into());
    if let Err(error) = wanted.and_then(|wanted| write(&directory, &wanted)) {
        return reporter.report(Severity::Error, with_causes(&*error), "");
    }
    let paths = &config.paths;
    let shown = directory.display().to_string();
    let is_used = || {
        let texts = drop_ins::find(&paths.containerd_drop_ins())
            .into_values()
            .chain([drop_ins::read(&paths.containerd_config())]);
        config.own_runtime.is_none() && texts.flatten().any(|text| text.contains(&shown))
    };
    let unused = (secret.is_some() && !is_used())
        .then(|| "this node's runtime uses its own registry settings instead of spec.registries".to_owned());
    reporter.show(
        Severity::Warning,
        unused,
        &format!("remove containerd's registry.mirrors, and set its registry.config_path to {shown}"),
    );
}

fn write(directory: &Path, wanted: &Files) -> Result<(), BoxError> {
    let is_name = |name: &String| !name.is_empty() && !name.contains('/') && !name.starts_with('.');
    if !wanted.iter().all(|(host, files)| is_name(host) && files.keys().all(is_name)) {
        return Err(format!(
            "the Secret {SECRET} contains a path where a host name or file name is expected"
        )
        .into());
    }
    for (host, texts) in wanted {
        files::ensure_directory(&directory.join(host), Access::new(0o700))?;
        // The CA files sort before `hosts.toml`, so they exist before the file that refers to them.
        for (name, text) in texts {
            files::ensure(&directory.join(host).join(name), text.as_bytes(), Access::new(0o600))?;
        }
    }
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.path().is_dir() && !wanted.contains_key(&*entry.file_name().to_string_lossy()) {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_follow_the_secret_and_stay_in_their_directory() {
        let dir = tempfile::tempdir().unwrap();
        let directory = dir.path().join("registries");
        let write = |host: &str, name: &str| {
            write(&directory, &[(host.into(), [(name.into(), "text".into())].into())].into())
        };
        write("old", "hosts.toml").unwrap();
        write("new:5000", "hosts.toml").unwrap();
        assert!(write("..", "x").is_err() && write("a", "../../x").is_err());
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
        assert_eq!(fs::read(directory.join("new:5000/hosts.toml")).unwrap(), b"text");
    }
}
