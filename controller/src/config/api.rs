//! `spec.api`: the addresses, names and arguments of kube-apiserver.
//!
//! The module `plan` takes kube-apiserver's arguments from this section, the certificates take their names, and the kubeconfigs
//! take their URLs.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use super::address::{HostPort, Port, is_host, join_host_port};
use super::duration::GoDuration;
use super::field::section;
use super::problem::{FieldPath, Report, quoted};

section! {
    pub struct Api: rules {
        /// Address that the API server advertises. By default the host's first public address.
        address "address" (zero_is_default): IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST),
        /// Listen on `address` only; the cluster's own clients then use it instead of localhost.
        only_bind_to_address "onlyBindToAddress": bool = false,
        /// Host, with an optional port, of a load balancer in front of all controllers.
        external_address "externalAddress" (zero_is_default): Option<HostPort> = None,
        /// Port of the Kubernetes API.
        port "port" (zero_is_default): Port = Port::of(6443),
        /// Port of the join API.
        k0s_api_port "k0sApiPort" (zero_is_default): Port = Port::of(9443),
        /// Further names and addresses for the server certificate.
        sans "sans": Vec<String> = Vec::new(),
        /// Flags of kube-apiserver without their dashes; they replace those that k0s sets.
        extra_args "extraArgs": BTreeMap<String, String> = BTreeMap::new(),
        /// Arguments of kube-apiserver, appended as they are.
        raw_args "rawArgs": Vec<String> = Vec::new(),
        ca "ca": CertificateAuthority = CertificateAuthority::default(),
        /// Encrypt Secrets in the datastore. Only `k0s secrets-encrypt disable` turns it off again.
        encrypt_secrets "encryptSecrets": bool = false,
    }
}

section! {
    /// Lifetimes of a certificate authority and of the certificates it signs.
    pub struct CertificateAuthority: rules {
        /// Lifetime of a CA that k0s creates.
        expires_after "expiresAfter": GoDuration = GoDuration::from_hours(87_600),
        /// Lifetime of the certificates that it signs.
        certificates_expire_after "certificatesExpireAfter": GoDuration = GoDuration::from_hours(8_760),
    }
}

/// Arguments of kube-apiserver that certificates, kubeconfigs and probes depend on, each with the field to set instead.
const RESERVED_ARGUMENTS: [(&str, &str); 3] = [
    ("secure-port", "spec.api.port"),
    ("etcd-servers", "spec.storage"),
    ("bind-address", "spec.api.onlyBindToAddress"),
];
/// The arguments that give kube-apiserver another serving certificate.
pub const CUSTOM_CERTIFICATE: [&str; 2] = ["tls-cert-file", "tls-private-key-file"];

impl Api {
    /// The cluster's name for outside clients: the external address if there is one.
    pub fn public_host(&self) -> String {
        self.external_address
            .as_ref()
            .map_or_else(|| self.address.to_string(), |external| external.host().to_owned())
    }

    /// URL for clients outside this host.
    pub fn url(&self) -> String {
        let port = self.external_address.as_ref().and_then(HostPort::port).unwrap_or(self.port.get());
        format!("https://{}", join_host_port(self.public_host(), port))
    }

    /// URL of the join API for other machines. It ignores a port in the external address, which belongs to the Kubernetes API.
    pub fn join_url(&self) -> String {
        format!("https://{}", join_host_port(self.public_host(), self.k0s_api_port.get()))
    }

    /// URL for clients on this host.
    pub fn local_url(&self) -> String {
        if self.only_bind_to_address {
            return format!("https://{}", join_host_port(self.address, self.port.get()));
        }
        format!("https://localhost:{}", self.port)
    }

    /// Every name the user gave for the API, each once: `address`, `externalAddress`, `sans`.
    pub fn names(&self) -> Vec<String> {
        let external = self.external_address.iter().map(|external| external.host().to_owned());
        let mut names = Vec::new();
        for name in std::iter::once(self.address.to_string()).chain(external).chain(self.sans.iter().cloned())
        {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        names
    }

    /// Converts `extraArgs[bind-address]`, which older files use, to `onlyBindToAddress` if that field can express the same setting.
    pub(super) fn settle(&mut self, report: &mut Report) {
        let meaning =
            match self.extra_args.get("bind-address").and_then(|address| address.parse::<IpAddr>().ok()) {
                Some(address) if address == self.address => "true",
                Some(address) if address.is_unspecified() && !self.only_bind_to_address => "false",
                _ => return,
            };
        self.only_bind_to_address = meaning == "true";
        self.extra_args.remove("bind-address");
        let path = FieldPath::from("spec.api.extraArgs").key("bind-address");
        let message =
            format!("{path} was read as spec.api.onlyBindToAddress: {meaning}; set that field instead");
        report.warn_of(&path, message);
    }

    fn rules(&self, at: &FieldPath, report: &mut Report) {
        if self.address.is_unspecified() {
            report.invalid(
                &at.child("address"),
                quoted(&self.address.to_string()),
                "must not be the unspecified address (0.0.0.0 or ::)",
            );
        }
        for argument in
            ["encryption-provider-config", "etcd-prefix", "etcd-servers", "etcd-servers-overrides"]
        {
            let is_raw = self
                .raw_args
                .iter()
                .any(|raw| raw.trim_start_matches('-').split('=').next() == Some(argument));
            if self.encrypt_secrets && (is_raw || self.extra_args.contains_key(argument)) {
                report.forbidden(
                    &at.child("encryptSecrets"),
                    format!("cannot be used with the argument {argument}"),
                );
            }
        }
        for (n, name) in self.sans.iter().enumerate() {
            if !is_host(name) {
                report.invalid(&at.child("sans").index(n), quoted(name), "invalid IP address / DNS name");
            }
        }
        self.argument_rules(at, report);
    }

    fn argument_rules(&self, at: &FieldPath, report: &mut Report) {
        let extra_args = at.child("extraArgs");
        for (argument, instead) in RESERVED_ARGUMENTS {
            if self.extra_args.contains_key(argument) {
                let detail = format!("other parts of k0s depend on this argument: use {instead}");
                report.forbidden(&extra_args.key(argument), detail);
            }
        }
        let [certificate, key] = CUSTOM_CERTIFICATE;
        for (given, needed) in [(certificate, key), (key, certificate)] {
            if self.extra_args.contains_key(given) && !self.extra_args.contains_key(needed) {
                report.required(&extra_args.key(needed), format!("must be specified together with {given}"));
            }
        }
        let reserved = RESERVED_ARGUMENTS.iter().map(|(argument, _)| *argument).chain(CUSTOM_CERTIFICATE);
        for argument in reserved {
            let is_it = |raw: &&String| {
                let flag = raw.trim_start_matches('-');
                raw.starts_with('-') && flag.split('=').next() == Some(argument)
            };
            if let Some(n) = self.raw_args.iter().position(|raw| is_it(&raw)) {
                let detail = format!(
                    "other parts of k0s depend on --{argument}: set it in its own field or in extraArgs"
                );
                report.forbidden(&at.child("rawArgs").index(n), detail);
            }
        }
    }
}

impl CertificateAuthority {
    fn rules(&self, at: &FieldPath, report: &mut Report) {
        let lifetimes = [
            ("expiresAfter", self.expires_after),
            ("certificatesExpireAfter", self.certificates_expire_after),
        ];
        for (name, lifetime) in lifetimes {
            if lifetime <= GoDuration::ZERO {
                report.invalid(&at.child(name), quoted(&lifetime.to_string()), "must be greater than 0");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn api(address: &str, external: &str) -> Api {
        let external_address = (!external.is_empty()).then(|| external.parse().unwrap());
        Api { address: address.parse().unwrap(), external_address, ..Api::default() }
    }

    #[test]
    fn urls_name_the_external_address_first() {
        assert_eq!(api("192.0.2.1", "").url(), "https://192.0.2.1:6443");
        assert_eq!(api("2001:db8::1", "").url(), "https://[2001:db8::1]:6443");
        assert_eq!(api("192.0.2.1", "lb.example.com").url(), "https://lb.example.com:6443");
        assert_eq!(api("192.0.2.1", "lb.example.com:443").url(), "https://lb.example.com:443");
    }

    #[test]
    fn local_clients_use_localhost_unless_only_the_address_is_bound() {
        assert_eq!(api("192.0.2.1", "lb").local_url(), "https://localhost:6443");
        let bound = Api { only_bind_to_address: true, ..api("2001:db8::1", "lb") };
        assert_eq!(bound.local_url(), "https://[2001:db8::1]:6443");
    }

    #[test]
    fn names_are_listed_once() {
        let mut api = api("192.0.2.1", "lb.example.com:443");
        api.sans = vec!["192.0.2.1".into(), "k.example.com".into(), "lb.example.com".into()];
        assert_eq!(api.names(), ["192.0.2.1", "lb.example.com", "k.example.com"]);
    }
}
