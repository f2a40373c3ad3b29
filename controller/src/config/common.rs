//! The settings on which all controllers of a cluster must agree, and their comparison. Pure.
//!
//! A client can choose its API server, so a security setting (*guard*) that one controller lacks is missing for the whole cluster.
//! Each controller publishes these settings in its lease, and the join API sends them to a controller that joins. They contain no
//! secret. `docs/operating/controllers.md` lists them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::{Cidr, ClusterSpec, document, flags};

const HARDENING: &str = "spec.hardening";
const STRICT_NAMES: &str = "--strict-node-names";
const DYNAMIC_CONFIG: &str = "--enable-dynamic-config";
/// Stands in for the value of a setting if the real value may differ between machines, or must not be published.
const SET: &str = "set";

/// The effect of a setting, which decides whether a difference is safe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Effect {
    /// The cluster does not work properly unless the values are equal.
    Fixed,
    /// The setting forbids or records something, so a controller without the setting is less secure.
    Guard,
    /// The setting adds a login method. Users of that method cannot log in on a controller without the setting.
    Login,
    /// The setting allows more, so a controller with the setting is less secure.
    Opening,
}

/// The part of an argument's value that is compared.
#[derive(Clone, Copy)]
enum Compared {
    Value,
    /// Each item of a list is a setting of its own.
    Items,
    /// The value is a path. Only its presence is compared, because the file has secrets or belongs to the machine.
    Presence,
    /// The value is the path of a policy, whose content is compared.
    Content,
}

const ARGUMENTS: [(&str, Effect, Compared); 26] = {
    use Compared::*;
    use Effect::*;
    [
        ("admission-control-config-file", Guard, Content),
        ("anonymous-auth", Opening, Value),
        ("api-audiences", Login, Items),
        ("audit-log-path", Guard, Presence),
        ("audit-policy-file", Guard, Content),
        ("audit-webhook-config-file", Guard, Presence),
        ("authentication-config", Login, Content),
        ("authentication-token-webhook-config-file", Login, Presence),
        ("authorization-config", Guard, Content),
        ("authorization-mode", Fixed, Value),
        ("authorization-webhook-config-file", Login, Presence),
        ("disable-admission-plugins", Opening, Items),
        ("enable-admission-plugins", Guard, Items),
        ("encryption-provider-config", Guard, Presence),
        ("oidc-client-id", Login, Value),
        ("oidc-groups-claim", Login, Value),
        ("oidc-groups-prefix", Login, Value),
        ("oidc-issuer-url", Login, Value),
        ("oidc-required-claim", Guard, Items),
        ("oidc-username-claim", Login, Value),
        ("oidc-username-prefix", Login, Value),
        ("service-account-issuer", Login, Value),
        ("service-cluster-ip-range", Fixed, Value),
        ("tls-cipher-suites", Guard, Value),
        ("tls-min-version", Guard, Value),
        ("token-auth-file", Login, Presence),
    ]
};

/// Arguments with the values that k0s uses by default. Setting an argument to this value does not count as a difference.
const DEFAULTS: [(&str, &str); 4] = [
    ("anonymous-auth", "false"),
    ("authorization-mode", "Node,RBAC"),
    ("enable-admission-plugins", "NodeRestriction"),
    ("tls-min-version", "VersionTLS12"),
];

/// The flags of `k0s controller` on which all controllers must agree.
#[derive(Clone, Copy, Default)]
pub struct Flags {
    pub has_strict_node_names: bool,
    pub has_dynamic_config: bool,
}

/// The settings that are set, by the name under which the user knows them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommonSettings(BTreeMap<String, (Effect, String)>);

/// A setting with different values on two controllers. `None` means that it is not set.
#[derive(Debug)]
pub struct Difference<'a> {
    pub name: &'a str,
    effect: Effect,
    here: Option<&'a str>,
    there: Option<&'a str>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Here,
    There,
}

impl CommonSettings {
    /// `read` returns the content of a file that an argument names.
    pub fn of(spec: &ClusterSpec, flags: Flags, read: impl Fn(&str) -> Option<Vec<u8>>) -> CommonSettings {
        let joined = |ranges: Vec<Cidr>| ranges.iter().map(ToString::to_string).collect::<BTreeSet<_>>();
        let joined = |ranges| Vec::from_iter(joined(ranges)).join(",");
        let mut settings = CommonSettings::default();
        settings.set("spec.network.serviceCIDR", Effect::Fixed, joined(spec.service_cidrs()));
        settings.set("spec.network.clusterDomain", Effect::Fixed, &spec.network.cluster_domain);
        if flags.has_dynamic_config {
            settings.set(DYNAMIC_CONFIG, Effect::Login, SET);
        } else {
            settings.set("spec.network.podCIDR", Effect::Fixed, joined(spec.pod_cidrs()));
            settings.set("spec.network.provider", Effect::Fixed, spec.network.provider.as_str());
        }
        if let Some(hardening) = spec.hardening {
            settings.set(HARDENING, Effect::Guard, hardening.as_str());
        }
        if flags.has_strict_node_names || spec.hardening.is_some() {
            settings.set(STRICT_NAMES, Effect::Guard, SET);
        }
        for (argument, effect, compared) in ARGUMENTS {
            let extra = spec.api.extra_args.get(argument).map(String::as_str);
            let Some(value) = flags::last_value(&spec.api.raw_args, argument).or(extra) else { continue };
            let name = format!("spec.api.extraArgs.{argument}");
            let is_default = |value: &str| value.is_empty() || DEFAULTS.contains(&(argument, value));
            match compared {
                _ if is_default(value) => {}
                Compared::Value => settings.set(name, effect, value),
                Compared::Items => {
                    for item in value.split(',').map(str::trim).filter(|item| !is_default(item)) {
                        settings.set(format!("{name}={item}"), effect, SET);
                    }
                }
                Compared::Presence => settings.set(name, effect, SET),
                Compared::Content => settings.set(name, effect, digest(&read(value).unwrap_or_default())),
            }
        }
        settings
    }

    fn set(&mut self, name: impl Into<String>, effect: Effect, value: impl Into<String>) {
        self.0.insert(name.into(), (effect, value.into()));
    }

    pub fn is_hardened(&self) -> bool {
        self.0.contains_key(HARDENING)
    }

    pub fn has_strict_node_names(&self) -> bool {
        self.0.contains_key(STRICT_NAMES)
    }

    /// Returns the differences between these settings (the side `here`) and the settings of another controller.
    pub fn differences<'a>(&'a self, other: &'a CommonSettings) -> Vec<Difference<'a>> {
        let both = |name| [self, other].map(|settings| settings.0.contains_key(name));
        // Hardening implies `--strict-node-names`. With dynamic configuration, the pod network is not set in the file.
        let is_implied = |name: &str| match name {
            STRICT_NAMES => both(HARDENING) == both(STRICT_NAMES),
            "spec.network.podCIDR" | "spec.network.provider" => both(DYNAMIC_CONFIG).contains(&true),
            _ => false,
        };
        let all: BTreeMap<_, _> = self.0.iter().chain(&other.0).collect();
        let difference = |(name, (effect, _)): (&'a String, &(Effect, String))| {
            let [here, there] = [self, other].map(|settings| Some(settings.0.get(name)?.1.as_str()));
            (here != there && !is_implied(name)).then_some(Difference { name, effect: *effect, here, there })
        };
        all.into_iter().filter_map(difference).collect()
    }
}

/// Identifies the content of a YAML file, whatever its comments and its layout.
fn digest(text: &[u8]) -> String {
    let mut documents = json!(document::parse_all(text).unwrap_or_default());
    documents.sort_all_objects();
    format!("a file with the digest {}", hex::encode(&Sha256::digest(documents.to_string())[..4]))
}

impl Difference<'_> {
    /// Returns the controller that allows more, or `None` if that cannot be determined.
    pub fn weaker(&self) -> Option<Side> {
        match (self.effect, self.here, self.there) {
            (Effect::Guard, None, _) | (Effect::Opening, _, None) => Some(Side::Here),
            (Effect::Guard, _, None) | (Effect::Opening, None, _) => Some(Side::There),
            _ => None,
        }
    }

    /// True if the joining controller, which has the value `here`, must be refused. A joining controller may add or change a security
    /// setting or a login method, because tools such as Cluster API change a setting by replacing the controllers.
    pub fn prevents_join(&self) -> bool {
        self.effect == Effect::Fixed
            || self.weaker() == Some(Side::Here)
            || self.effect == Effect::Login && self.here.is_none()
    }

    /// Describes the difference. `here` and `there` name the two controllers.
    pub fn between(&self, here: impl fmt::Display, there: impl fmt::Display) -> String {
        let [own, other] = [self.here, self.there].map(|value| value.unwrap_or("not set"));
        format!("{} is {other} on {there}, but {own} on {here}", self.name)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::{HostAddresses, LoadedConfig, Overrides, StorageType};

    /// In these tests, the content of each file is its own name.
    fn settings(spec: &str) -> CommonSettings {
        let address = "192.0.2.10".parse().unwrap();
        let host = HostAddresses { address, addresses: vec![address] };
        let overrides =
            Overrides { storage: None, default_storage: StorageType::Etcd, data_dir: Path::new("/data") };
        let loaded = LoadedConfig::parse(format!("spec: {{{spec}}}").as_bytes(), &overrides, &host).unwrap();
        CommonSettings::of(&loaded.config.spec, Flags::default(), |file| Some(file.into()))
    }

    fn argument(text: &str) -> String {
        format!("api: {{extraArgs: {{{text}}}}}")
    }

    #[test]
    fn a_controller_may_join_with_more_guards_but_not_with_fewer() {
        let none = String::new;
        let hardened = || "hardening: cis".to_owned();
        let plugins = |list| argument(&format!("enable-admission-plugins: '{list}'"));
        for (here, there, name, weaker, prevents_join) in [
            (none(), hardened(), "spec.hardening", Some(Side::Here), true),
            (hardened(), none(), "spec.hardening", Some(Side::There), false),
            (none(), "network: {serviceCIDR: 10.50.0.0/16}".into(), "serviceCIDR", None, true),
            (none(), "network: {podCIDR: 10.50.0.0/16}".into(), "podCIDR", None, true),
            (none(), argument("oidc-issuer-url: 'https://a'"), "oidc-issuer-url", None, true),
            (argument("oidc-client-id: b"), argument("oidc-client-id: a"), "oidc-client-id", None, false),
            (argument("anonymous-auth: 'true'"), none(), "anonymous-auth", Some(Side::Here), true),
            (plugins("A"), plugins("B, A"), "plugins=B", Some(Side::Here), true),
            (
                argument("audit-policy-file: 'a: 1'"),
                argument("audit-policy-file: 'a: 2'"),
                "audit",
                None,
                false,
            ),
        ] {
            let [own, other] = [&here, &there].map(|spec| settings(spec));
            let differences = own.differences(&other);
            let [found] = &differences[..] else { panic!("{differences:?}") };
            assert!(found.name.contains(name), "{found:?}");
            assert_eq!((found.weaker(), found.prevents_join()), (weaker, prevents_join), "{found:?}");
        }
    }

    #[test]
    fn the_spelling_of_a_setting_and_the_machines_own_settings_make_no_difference() {
        for (here, there) in [
            (argument("anonymous-auth: 'false'"), "api: {sans: [a], port: 7443}".to_owned()),
            (argument("oidc-client-id: a"), "api: {rawArgs: [--oidc-client-id, a]}".to_owned()),
            (argument("audit-log-path: /a"), argument("audit-log-path: /b")),
            (
                argument("audit-policy-file: '{a: 1, b: 2}'"),
                argument("audit-policy-file: '{b: 2, a: 1} # c'"),
            ),
        ] {
            assert_eq!(settings(&here), settings(&there));
        }
    }

    #[test]
    fn the_manual_lists_every_argument() {
        let page = include_str!("../../../docs/operating/controllers.md");
        for (argument, ..) in ARGUMENTS {
            assert!(page.contains(&format!("`{argument}`")), "{argument}");
        }
    }
}
