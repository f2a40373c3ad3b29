//! Reports settings of the machine that k0s and its components read only at their start, and that have changed since: the trusted
//! CAs, the proxy variables of the service, and the host name.
//!
//! Other changes are detected elsewhere: the worker role watches a node's addresses and DNS servers, and `run::address` watches a
//! controller's address.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use worker::status::problems::{Reporter, Severity};

use crate::machine::service::Service;

const LOOK_EVERY: Duration = Duration::from_secs(10);
/// The paths that `update-ca-certificates` and `update-ca-trust` write. The CAs are read again only if one of these paths has changed.
const CA_PLACES: [&str; 5] = [
    "/etc/ssl/certs",
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
const RESTART: &str = "restart k0s with `k0s restart`; pods keep running";

/// The source of a machine's name in the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Naming {
    HostName,
    /// The host name needs no check here: either `--node-name` gives the name, or the worker role reports a changed host name.
    Other,
}

pub async fn follow(naming: Naming) -> Infallible {
    let cas = Reporter::new("trusted CAs");
    let proxy = Reporter::new("proxy");
    let name = Reporter::new("host name");
    let service = Service::of_process(rustix::process::getpid());
    let proxies = || service.map(|service| proxy_settings(&service.file(), service.role.service_name()));
    let first_proxies = proxies();
    let first_name = host_name();
    let mut times = times_of_cas();
    let first_cas = digest_of_cas().await;
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let earlier = std::mem::replace(&mut times, times_of_cas());
        if earlier != times {
            let message = "this machine's CA certificates have changed, but k0s, containerd and the control plane still use the CA \
                certificates that they read at startup";
            cas.show(
                Severity::Warning,
                (digest_of_cas().await != first_cas).then(|| message.to_owned()),
                RESTART,
            );
        }
        // The message does not quote the variables' values, because the URL of a proxy may contain a password.
        let message = "the proxy variables of the k0s service have changed, but k0s and its components still use the values that they had \
            at startup";
        let remedy = format!("with systemd, run `systemctl daemon-reload`; then {RESTART}");
        proxy.show(Severity::Warning, (proxies() != first_proxies).then(|| message.to_owned()), &remedy);
        let new = host_name();
        let message = (naming == Naming::HostName && new != first_name).then(|| {
            format!("has changed from {first_name} to {new}, and the cluster knows this machine as {first_name} until k0s restarts")
        });
        name.show(
            Severity::Warning,
            message,
            &format!("restart k0s; to keep the old name, add --node-name={first_name}"),
        );
    }
}

fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().to_lowercase()
}

fn times_of_cas() -> Vec<Option<SystemTime>> {
    let chosen = ["SSL_CERT_FILE", "SSL_CERT_DIR"].into_iter().filter_map(std::env::var_os);
    let places = chosen.map(PathBuf::from).chain(CA_PLACES.map(PathBuf::from));
    places.map(|place| place.metadata().and_then(|found| found.modified()).ok()).collect()
}

async fn digest_of_cas() -> u64 {
    let digest = || {
        let mut hasher = DefaultHasher::new();
        BTreeSet::from_iter(tls_setup::system_authorities().iter().map(|ca| ca.to_vec())).hash(&mut hasher);
        hasher.finish()
    };
    tokio::task::spawn_blocking(digest).await.expect("it does not panic")
}

/// The lines that set a proxy variable in a service's definition, in its drop-ins, and in the files of variables that it reads.
fn proxy_settings(definition: &Path, service: &str) -> BTreeSet<String> {
    let read = |file: PathBuf| fs::read_to_string(file).unwrap_or_default();
    let drop_ins = fs::read_dir(definition.with_added_extension("d")).into_iter().flatten().flatten();
    let drop_ins =
        drop_ins.map(|entry| entry.path()).filter(|file| file.extension().is_some_and(|end| end == "conf"));
    let own = [definition.to_owned(), Path::new("/etc/conf.d").join(service)];
    let mut texts = Vec::from_iter(own.into_iter().chain(drop_ins).map(read));
    let named =
        texts.iter().flat_map(|text| text.lines()).filter_map(|line| line.strip_prefix("EnvironmentFile="));
    texts.extend(Vec::from_iter(named.map(|file| read(file.trim().trim_start_matches('-').into()))));
    let is_setting = |line: &&str| !line.starts_with(['#', ';']) && line.to_lowercase().contains("_proxy=");
    texts.iter().flat_map(|text| text.lines()).map(str::trim).filter(is_setting).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxies_are_found_in_the_unit_its_drop_ins_and_its_files_of_variables() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir(at("a.service.d")).unwrap();
        let unit = format!(
            "Environment=HTTP_PROXY=a\nEnvironment=GOGC=5\nEnvironmentFile=-{}",
            at("more").display()
        );
        fs::write(at("a.service"), unit).unwrap();
        fs::write(at("a.service.d/proxy.conf"), "Environment=CONTAINERD_HTTPS_PROXY=b").unwrap();
        fs::write(at("a.service.d/proxy.conf~"), "Environment=HTTPS_PROXY=old").unwrap();
        fs::write(at("more"), "# https_proxy=old\nno_proxy=c").unwrap();
        assert_eq!(
            Vec::from_iter(proxy_settings(&at("a.service"), "a")),
            ["Environment=CONTAINERD_HTTPS_PROXY=b", "Environment=HTTP_PROXY=a", "no_proxy=c"]
        );
    }
}
