//! kube-apiserver: its arguments, its port, its readiness and its stop time.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use worker::host::arguments::{Arguments, Overridden};
use worker::host::ports::PortClaim;
use worker::supervise::Readiness;
use worker::supervise::health::{Credentials, HealthProbe, Trust};

use super::{Facts, Process, hardening};
use crate::config::{CUSTOM_CERTIFICATE, ClusterSpec, Datastore, ExternalCluster, GoDuration, K0sConfig};
use crate::os::accounts::Account;

pub const NAME: &str = "kube-apiserver";

/// The cipher suites to which upstream k0s restricts every TLS server.
pub const CIPHER_SUITES: &str = "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,\
    TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,\
    TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256";
pub(super) const PLUGINS: &str = "enable-admission-plugins";
const ISSUER: &str = "https://kubernetes.default.svc";
/// Audience of the tokens of konnectivity's agents.
pub const KONNECTIVITY_AUDIENCE: &str = "system:konnectivity-server";

/// Lower and upper bound of the stop timeout that is derived from kube-apiserver's arguments.
const STOP_TIMEOUT_MIN: Duration = Duration::from_secs(5);
const STOP_TIMEOUT_MAX: Duration = Duration::from_secs(20);
/// kube-apiserver's own default of `request-timeout`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The grace period for watches is this much shorter than the stop timeout, which leaves time for the rest of the shutdown.
const STOP_MARGIN: Duration = Duration::from_secs(2);

pub(super) fn process(config: &K0sConfig, facts: &Facts, overridden: &mut Vec<Overridden>) -> Process {
    let api = &config.spec.api;
    let mut arguments = arguments(config, facts);
    let mut extra_args = api.extra_args.clone();
    let custom_certificate = CUSTOM_CERTIFICATE.map(|argument| extra_args.remove(argument));
    extra_args.remove(PLUGINS);
    overridden.extend(arguments.override_with(NAME, &extra_args, "spec.api.extraArgs"));
    super::set_feature_gates(&mut arguments, NAME, &config.spec);
    let stop_timeout = facts.api_server_stop_timeout.unwrap_or_else(|| derived_stop_timeout(&arguments));
    let watch_grace = stop_timeout.saturating_sub(STOP_MARGIN);
    arguments.set_default("shutdown-watch-termination-grace-period", format!("{}s", watch_grace.as_secs()));

    let mut raw = Vec::new();
    if let [Some(certificate), Some(key)] = custom_certificate {
        raw.extend(certificates_by_name(config, facts, &certificate, &key));
    }
    raw.extend_from_slice(&api.raw_args);
    Process {
        name: NAME,
        account: Account::KubeApiserver,
        argv: arguments.into_argv(&raw),
        ports: vec![PortClaim {
            component: NAME,
            address: api.only_bind_to_address.then_some(api.address),
            port: api.port.get(),
            configured_by: "spec.api.port",
        }],
        readiness: Readiness::Probe(Arc::new(readyz(config, facts))),
        stop_grace: stop_timeout,
        // kube-apiserver reloads its certificates by itself, so it needs no restart after a renewal.
        files_generation: 0,
    }
}

/// Returns the readiness probe. It authenticates as the administrator, because anonymous requests are refused.
fn readyz(config: &K0sConfig, facts: &Facts) -> HealthProbe {
    let api = &config.spec.api;
    let address = if api.only_bind_to_address { api.address } else { IpAddr::V4(Ipv4Addr::LOCALHOST) };
    let pki = |file: &str| facts.paths.pki(file);
    HealthProbe {
        address: SocketAddr::new(address, api.port.get()),
        path: "/readyz?verbose",
        trust: Trust::Files(Credentials {
            ca: pki("ca.crt"),
            certificate: pki("admin.crt"),
            key: pki("admin.key"),
        }),
    }
}

/// Returns the SNI arguments for two certificates. Clients that connect by a name in the user's certificate get that certificate.
/// The cluster's own clients get our certificate, because they trust only the cluster's CA. Names that are listed in an argument
/// take precedence over the names in a certificate.
fn certificates_by_name(config: &K0sConfig, facts: &Facts, certificate: &str, key: &str) -> [String; 2] {
    let ClusterSpec { api, network, .. } = &config.spec;
    let mut names =
        vec!["localhost".to_owned(), "127.0.0.1".to_owned(), "::1".to_owned(), api.address.to_string()];
    let service = "kubernetes.default.svc";
    names.extend(["kubernetes", "kubernetes.default", service].map(str::to_owned));
    names.push(format!("{service}.{}", network.cluster_domain));
    let addresses = network.api_service_addresses(config.spec.primary_address_family());
    names.extend(addresses.iter().map(ToString::to_string));
    let own_certificate = facts.paths.pki("server.crt");
    let own_key = facts.paths.pki("server.key");
    [
        format!("--tls-sni-cert-key={},{}:{}", own_certificate.display(), own_key.display(), names.join(",")),
        format!("--tls-sni-cert-key={certificate},{key}"),
    ]
}

fn arguments(config: &K0sConfig, facts: &Facts) -> Arguments {
    let api = &config.spec.api;
    let pki = |file: &str| facts.paths.pki(file).display().to_string();
    let mut set = Arguments::default();
    set.set("advertise-address", api.address);
    set.set("secure-port", api.port);
    if api.only_bind_to_address {
        set.set("bind-address", api.address);
    }
    if config.spec.network.keepalived().is_some_and(|shared| !shared.disable_load_balancer) {
        // Share the port with the load balancer that listens on the virtual IPs.
        set.set("permit-port-sharing", true);
        set.set("permit-address-sharing", true);
    }
    // kube-apiserver rejects `--authorization-mode` together with `--authorization-config`.
    let by_file = "authorization-config";
    if !api.extra_args.contains_key(by_file) && super::last_value(&api.raw_args, by_file).is_none() {
        set.set("authorization-mode", "Node,RBAC");
    }
    set.set(PLUGINS, admission_plugins(config).join(","));
    if config.is_hardened() {
        hardening::set_arguments(&mut set, &facts.paths);
    }
    set.set("enable-bootstrap-token-auth", true);
    set.set("allow-privileged", true);
    set.set("profiling", false);
    if !facts.anonymous_by_file {
        set.set("anonymous-auth", false);
    }

    if facts.has_keyring {
        set.set("encryption-provider-config", super::encryption_file(&facts.paths).display());
        set.set("encryption-provider-config-automatic-reload", true);
    }

    set.set("client-ca-file", pki("ca.crt"));
    set.set("tls-cert-file", pki("server.crt"));
    set.set("tls-private-key-file", pki("server.key"));
    set.set("tls-min-version", "VersionTLS12");
    set.set("tls-cipher-suites", CIPHER_SUITES);

    set.set("kubelet-certificate-authority", pki("ca.crt"));
    set.set("kubelet-client-certificate", pki("apiserver-kubelet-client.crt"));
    set.set("kubelet-client-key", pki("apiserver-kubelet-client.key"));
    set.set("kubelet-preferred-address-types", "InternalIP,ExternalIP,Hostname");

    set.set("proxy-client-cert-file", pki("front-proxy-client.crt"));
    set.set("proxy-client-key-file", pki("front-proxy-client.key"));
    set.set("requestheader-client-ca-file", pki("front-proxy-ca.crt"));
    set.set("requestheader-allowed-names", "front-proxy-client");
    set.set("requestheader-extra-headers-prefix", "X-Remote-Extra-");
    set.set("requestheader-group-headers", "X-Remote-Group");
    set.set("requestheader-username-headers", "X-Remote-User");

    set.set("service-account-key-file", pki("sa.pub"));
    set.set("service-account-signing-key-file", pki("sa.key"));
    set.set("service-account-issuer", ISSUER);
    set.set("service-account-jwks-uri", format!("{ISSUER}/openid/v1/jwks"));
    match facts.konnectivity {
        None => set.set("api-audiences", ISSUER),
        Some(_) => {
            set.set("api-audiences", format!("{ISSUER},{KONNECTIVITY_AUDIENCE}"));
            set.set("egress-selector-config-file", facts.paths.konnectivity_config().display());
        }
    }
    if super::reconciled_endpoint(config, &facts.disabled).is_some() {
        set.set("endpoint-reconciler-type", "none");
    }

    set.set("service-cluster-ip-range", super::joined(&config.spec.service_cidrs()));
    match config.spec.datastore(&facts.paths.data_dir) {
        Ok(Datastore::ExternalEtcd(external)) => set_external_etcd(&mut set, &external),
        _ => set.set("etcd-servers", unix_url(&facts.paths.datastore_socket())),
    }
    set.set("v", facts.log_levels.of(NAME));
    set
}

/// Returns the admission plugins of k0s and of the user. A plugin of k0s is left out only if the user disables it by name.
fn admission_plugins(config: &K0sConfig) -> Vec<&str> {
    const DISABLED: &str = "disable-admission-plugins";
    let api = &config.spec.api;
    let listed = |flag: &str| {
        api.extra_args
            .get(flag)
            .into_iter()
            .flat_map(|list| list.split(','))
            .map(str::trim)
            .filter(|name| !name.is_empty())
    };
    let raw = super::last_value(&api.raw_args, DISABLED).unwrap_or_default().split(',');
    let named: Vec<_> = listed(PLUGINS).chain(listed(DISABLED)).chain(raw).collect();
    let ours = ["NodeRestriction"].into_iter().chain(hardening::admission_plugins(config));
    ours.filter(|name| !named.contains(name)).chain(listed(PLUGINS)).collect()
}

fn set_external_etcd(set: &mut Arguments, external: &ExternalCluster) {
    set.set("etcd-servers", external.endpoints.join(","));
    set.set("etcd-prefix", &external.etcd_prefix);
    if !external.ca_file.is_empty() {
        set.set("etcd-cafile", &external.ca_file);
        set.set("etcd-certfile", &external.client_cert_file);
        set.set("etcd-keyfile", &external.client_key_file);
    }
}

/// URL of a socket, escaped so that it is also one item of a comma-separated list.
fn unix_url(path: &Path) -> String {
    let mut url = "unix://".to_owned();
    for &byte in path.as_os_str().as_encoded_bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'/' | b'.' | b'_' | b'-' | b'~' => {
                url.push(byte.into())
            }
            _ => url.push_str(&format!("%{byte:02X}")),
        }
    }
    url
}

fn derived_stop_timeout(arguments: &Arguments) -> Duration {
    let duration = |name: &str| arguments.value(name)?.parse::<GoDuration>().ok()?.to_std();
    let requests = duration("request-timeout").unwrap_or(REQUEST_TIMEOUT);
    let watches = duration("shutdown-watch-termination-grace-period").unwrap_or_default();
    (requests.max(watches) + STOP_MARGIN).clamp(STOP_TIMEOUT_MIN, STOP_TIMEOUT_MAX)
}
