//! containerd's `hosts.toml` for one registry, with the CAs that it names. Pure.
//!
//! A login is written as an HTTP header, which containerd sends to the registry and to the registry's token server. With that
//! header, containerd would use a pod's `imagePullSecrets` only if the registry answered 401. So a registry with a login is listed
//! twice: containerd first tries it without the header, with the pod's login if the pod has one, and then with the header.

use std::collections::BTreeMap;

use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::config::registries::{ANY, Registry, host_of};
use crate::kubernetes::reconcile::Failure;

/// The directory with the CAs of all registries, each stored once. Its name is not a valid host name. It sorts before all host
/// names, so a node writes a CA before the files that refer to that CA.
pub const CAS: &str = "+cas";

/// File contents by file name.
pub type Files = BTreeMap<String, String>;

/// The CA and the login of a registry, as read from its files and Secrets.
#[derive(Default)]
pub struct Access {
    pub ca: String,
    pub authorization: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Login {
    OfCluster,
    OfPod,
}

pub fn directory(registry: &Registry) -> &str {
    if registry.host == ANY { "_default" } else { &registry.host }
}

/// Returns the files for a registry, or `None` if the [`Access`] of the registry or of one of its mirrors could not be read.
pub fn files(registry: &Registry, all: &[(Registry, Result<Access, Failure>)]) -> Option<Files> {
    // Basic strings of TOML are written like those of JSON.
    let quoted = |text: &str| Value::from(text).to_string();
    let entry = |host: &str| {
        all.iter().find(|(other, _)| other.host.trim_end_matches(":443") == host.trim_end_matches(":443"))
    };
    let settings = |host: &str, login: Login| {
        let Some((registry, access)) = entry(host) else { return Some(String::new()) };
        let Access { ca, authorization } = access.as_ref().ok()?;
        let mut lines = String::from(if registry.insecure_skip_verify { "skip_verify = true\n" } else { "" });
        if !ca.is_empty() {
            // containerd resolves the path against the directory of `hosts.toml`.
            lines += &format!("ca = {}\n", quoted(&format!("../{CAS}/{}", ca_file(ca).0)));
        }
        lines.extend(
            authorization
                .iter()
                .filter(|_| login == Login::OfCluster)
                .map(|value| format!("header = {{ Authorization = {} }}\n", quoted(value))),
        );
        Some(lines)
    };
    let mut text = "# k0s writes this file from spec.registries.\n".to_owned()
        + &settings(&registry.host, Login::OfCluster)?;
    text.extend(registry.plain_http.then(|| format!("server = \"http://{}\"\n", registry.host)));
    let for_all = entry(ANY).map(|(any, _)| &any.mirrors).filter(|mirrors| {
        registry.mirrors.is_empty() && mirrors.iter().all(|mirror| host_of(mirror) != registry.host)
    });
    let mirrors = for_all.unwrap_or(&registry.mirrors);
    for mirror in mirrors {
        // Without `override_path`, containerd appends /v2 to the URL.
        let has_whole_path = mirror.trim_end_matches('/').contains("/v2/");
        text += &format!(
            "\n[host.{}]\ncapabilities = [\"pull\", \"resolve\"]\noverride_path = {has_whole_path}\n",
            quoted(mirror)
        );
        text += &settings(host_of(mirror), Login::OfCluster)?;
    }
    let own = own_url(registry);
    let has_login = entry(&registry.host)?.1.as_ref().ok()?.authorization.is_some();
    // TOML allows each key only once.
    if has_login && !mirrors.contains(&own) {
        text += &format!("\n[host.{}]\ncapabilities = [\"pull\", \"resolve\"]\n", quoted(&own));
        text += &settings(&registry.host, Login::OfPod)?;
    }
    Some([("hosts.toml".to_owned(), text)].into())
}

/// The name and the content of a CA's file in [`CAS`].
pub fn ca_file(pem: &str) -> (String, String) {
    let certificates = without_keys(pem);
    (format!("{}.pem", hex::encode(&Sha256::digest(&certificates)[..8])), certificates)
}

fn own_url(Registry { host, plain_http, .. }: &Registry) -> String {
    let host = if host == "docker.io" { "registry-1.docker.io" } else { host };
    format!("{}://{host}", if *plain_http { "http" } else { "https" })
}

/// Keeps only the certificates. A server's PEM file may also contain its private key, which must not reach the nodes.
fn without_keys(pem: &str) -> String {
    let blocks = pem.split_inclusive("-----END CERTIFICATE-----");
    blocks
        .filter_map(|block| Some(format!("{}\n", &block[block.find("-----BEGIN CERTIFICATE-----")?..])))
        .collect()
}
