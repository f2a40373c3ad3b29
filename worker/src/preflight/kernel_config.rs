//! Checks of the options that the kernel was built with.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;

use super::{Findings, Outcome, Roles, Scope};

use Need::{Optional, Required, Wanted};

/// This kernel's settings, keyed by the option's name without `CONFIG_`.
#[derive(Debug)]
pub(super) struct KernelConfig(BTreeMap<String, Setting>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Setting {
    BuiltIn,
    Module,
    LeftOut,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    /// A node does not start without the option.
    Required,
    Wanted,
    /// Only some networks and kinds of services use the option, so only `k0s sysinfo` checks it.
    Optional,
}

/// A kernel option: its depth, name, importance, and title in the kernel's menu. An option that exists only if its parent is set
/// is listed after the parent, one level deeper.
struct KernelOption(usize, &'static str, Need, &'static str);

/// Kernel options that every node needs, including a controller without pods.
const OF_EVERY_NODE: [&str; 2] = ["NET", "INET"];
/// Options that were renamed or merged, with their name in other kernels.
const OTHER_NAMES: [(&str, &str); 6] = [
    ("NETFILTER_XT_TARGET_REDIRECT", "IP_NF_TARGET_REDIRECT"),
    ("NETFILTER_XT_TARGET_MASQUERADE", "IP_NF_TARGET_MASQUERADE"),
    ("NF_CONNTRACK_IPV4", "NF_CONNTRACK"),
    ("NF_CONNTRACK_IPV6", "NF_CONNTRACK"),
    ("NF_NAT_IPV4", "NF_NAT"),
    ("NF_NAT_IPV6", "NF_NAT"),
];

const OPTIONS: &[KernelOption] = &[
    KernelOption(0, "CGROUPS", Required, "Control Group support"),
    KernelOption(1, "CGROUP_SCHED", Required, "Group CPU scheduler"),
    KernelOption(2, "FAIR_GROUP_SCHED", Required, "Group scheduling for SCHED_OTHER"),
    KernelOption(3, "CFS_BANDWIDTH", Wanted, "CPU bandwidth provisioning for FAIR_GROUP_SCHED"),
    KernelOption(1, "BLK_CGROUP", Wanted, "Block IO controller"),
    KernelOption(0, "NAMESPACES", Required, "Namespaces support"),
    KernelOption(1, "UTS_NS", Required, "UTS namespace"),
    KernelOption(1, "IPC_NS", Required, "IPC namespace"),
    KernelOption(1, "PID_NS", Required, "PID namespace"),
    KernelOption(1, "NET_NS", Required, "Network namespace"),
    KernelOption(0, "NET", Required, "Networking support"),
    KernelOption(1, "INET", Required, "TCP/IP networking"),
    KernelOption(2, "IPV6", Optional, "The IPv6 protocol"),
    KernelOption(1, "NETFILTER", Required, "Network packet filtering framework (Netfilter)"),
    KernelOption(2, "NETFILTER_ADVANCED", Wanted, "Advanced netfilter configuration"),
    KernelOption(2, "NF_CONNTRACK", Required, "Netfilter connection tracking support"),
    KernelOption(2, "NETFILTER_XTABLES", Required, "Netfilter Xtables support"),
    KernelOption(3, "NETFILTER_XT_TARGET_REDIRECT", Required, "REDIRECT target support"),
    KernelOption(3, "NETFILTER_XT_MATCH_COMMENT", Required, "\"comment\" match support"),
    KernelOption(3, "NETFILTER_XT_MARK", Optional, "nfmark target and match support"),
    KernelOption(3, "NETFILTER_XT_SET", Optional, "set target and match support"),
    KernelOption(3, "NETFILTER_XT_TARGET_MASQUERADE", Optional, "MASQUERADE target support"),
    KernelOption(3, "NETFILTER_XT_NAT", Optional, "\"SNAT and DNAT\" targets support"),
    KernelOption(3, "NETFILTER_XT_MATCH_ADDRTYPE", Optional, "\"addrtype\" address type match support"),
    KernelOption(
        3,
        "NETFILTER_XT_MATCH_CONNTRACK",
        Optional,
        "\"conntrack\" connection tracking match support",
    ),
    KernelOption(3, "NETFILTER_XT_MATCH_MULTIPORT", Optional, "\"multiport\" Multiple port match support"),
    KernelOption(3, "NETFILTER_XT_MATCH_RECENT", Optional, "\"recent\" match support"),
    KernelOption(3, "NETFILTER_XT_MATCH_STATISTIC", Optional, "\"statistic\" match support"),
    KernelOption(2, "NETFILTER_NETLINK", Optional, ""),
    KernelOption(2, "NF_NAT", Optional, ""),
    KernelOption(2, "IP_SET", Optional, "IP set support"),
    KernelOption(3, "IP_SET_HASH_IP", Optional, "hash:ip set support"),
    KernelOption(3, "IP_SET_HASH_NET", Optional, "hash:net set support"),
    KernelOption(2, "IP_VS", Optional, "IP virtual server support"),
    KernelOption(3, "IP_VS_NFCT", Optional, "Netfilter connection tracking"),
    KernelOption(3, "IP_VS_SH", Optional, "Source hashing scheduling"),
    KernelOption(3, "IP_VS_RR", Optional, "Round-robin scheduling"),
    KernelOption(3, "IP_VS_WRR", Optional, "Weighted round-robin scheduling"),
    KernelOption(2, "NF_CONNTRACK_IPV4", Optional, "IPv4 connection tracking support (required for NAT)"),
    KernelOption(2, "NF_REJECT_IPV4", Optional, "IPv4 packet rejection"),
    KernelOption(2, "NF_NAT_IPV4", Optional, "IPv4 NAT"),
    KernelOption(2, "IP_NF_IPTABLES", Optional, "IP tables support"),
    KernelOption(3, "IP_NF_FILTER", Optional, "Packet filtering"),
    KernelOption(4, "IP_NF_TARGET_REJECT", Optional, "REJECT target support"),
    KernelOption(3, "IP_NF_NAT", Optional, "iptables NAT support"),
    KernelOption(3, "IP_NF_MANGLE", Optional, "Packet mangling"),
    KernelOption(2, "NF_DEFRAG_IPV4", Optional, ""),
    KernelOption(2, "NF_CONNTRACK_IPV6", Optional, "IPv6 connection tracking support (required for NAT)"),
    KernelOption(2, "NF_NAT_IPV6", Optional, "IPv6 NAT"),
    KernelOption(2, "IP6_NF_IPTABLES", Optional, "IP6 tables support"),
    KernelOption(3, "IP6_NF_FILTER", Optional, "Packet filtering"),
    KernelOption(3, "IP6_NF_MANGLE", Optional, "Packet mangling"),
    KernelOption(3, "IP6_NF_NAT", Optional, "ip6tables NAT support"),
    KernelOption(2, "NF_DEFRAG_IPV6", Optional, ""),
    KernelOption(1, "BRIDGE", Optional, "802.1d Ethernet Bridging"),
    KernelOption(2, "LLC", Optional, ""),
    KernelOption(2, "STP", Optional, ""),
    KernelOption(0, "EXT4_FS", Required, "The Extended 4 (ext4) filesystem"),
    KernelOption(0, "PROC_FS", Required, "/proc file system support"),
];

pub(super) fn check(findings: &mut Findings, config: Option<&KernelConfig>, roles: Roles, scope: Scope) {
    let Some(config) = config else {
        let outcome = Outcome::warning("no kernel config found", "the kernel's options cannot be checked");
        return findings.add(&["os", "kernelConfig"], "Linux kernel config", outcome);
    };
    let mut path = vec!["os"];
    for KernelOption(depth, name, need, title) in OPTIONS {
        path.truncate(depth + 1);
        path.push(name);
        if (*need == Optional && scope < Scope::Everything) || !(roles.worker || OF_EVERY_NODE.contains(name))
        {
            continue;
        }
        let display_name = match *title {
            "" => format!("CONFIG_{name}"),
            title => format!("CONFIG_{name}: {title}"),
        };
        findings.add(&path, display_name, config.outcome(name, *need));
    }
}

impl KernelConfig {
    /// Reads the kernel's configuration from the first known location at which it exists.
    pub fn load() -> Option<KernelConfig> {
        let name = rustix::system::uname();
        let release = name.release().to_string_lossy();
        if let Ok(compressed) = fs::read("/proc/config.gz") {
            let mut text = String::new();
            flate2::read::GzDecoder::new(compressed.as_slice()).read_to_string(&mut text).ok()?;
            return Some(Self::parse(&text));
        }
        let places = [
            format!("/boot/config-{release}"),
            format!("/usr/src/linux-{release}/.config"),
            "/usr/src/linux/.config".to_owned(),
            format!("/usr/lib/modules/{release}/config"),
            format!("/usr/lib/ostree-boot/config-{release}"),
            format!("/usr/lib/kernel/config-{release}"),
            format!("/usr/src/linux-headers-{release}/.config"),
            format!("/lib/modules/{release}/build/.config"),
        ];
        places.iter().find_map(|place| fs::read_to_string(place).ok()).map(|text| Self::parse(&text))
    }

    fn parse(text: &str) -> KernelConfig {
        let lines = text.lines().filter_map(|line| line.trim().strip_prefix("CONFIG_")?.split_once('='));
        let setting = |value| match value {
            "y" => Some(Setting::BuiltIn),
            "m" => Some(Setting::Module),
            _ => None,
        };
        KernelConfig(lines.filter_map(|(name, value)| Some((name.to_owned(), setting(value)?))).collect())
    }

    pub fn get(&self, name: &str) -> Setting {
        self.0.get(name).copied().unwrap_or(Setting::LeftOut)
    }

    fn outcome(&self, name: &str, need: Need) -> Outcome {
        let other = OTHER_NAMES.iter().find(|(option, _)| *option == name).map(|(_, other)| *other);
        if let Some(setting) = self.get(name).described() {
            return Outcome::pass(setting);
        }
        if let Some((other, setting)) = other.and_then(|other| Some((other, self.get(other).described()?))) {
            return Outcome::pass(format!("{setting} (via CONFIG_{other})"));
        }
        match need {
            Required => Outcome::rejected("left out", ""),
            Wanted | Optional => Outcome::warning("left out", ""),
        }
    }
}

impl Setting {
    fn described(self) -> Option<&'static str> {
        match self {
            Setting::BuiltIn => Some("built-in"),
            Setting::Module => Some("module"),
            Setting::LeftOut => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORKER: Roles = Roles { controller: false, worker: true };

    fn findings(text: &str, roles: Roles, scope: Scope) -> Vec<super::super::Finding> {
        let mut findings = Findings(Vec::new());
        check(&mut findings, Some(&KernelConfig::parse(text)), roles, scope);
        findings.0
    }

    #[test]
    fn options_are_found_under_their_other_names_and_missing_ones_are_rejected() {
        let text = "CONFIG_NET=y\n# CONFIG_INET is not set\nCONFIG_IP_NF_TARGET_REDIRECT=m\nCONFIG_HZ=250\n";
        let findings = findings(text, WORKER, Scope::Start);
        let of = |name: &str| findings.iter().find(|found| found.path.last().unwrap() == name).unwrap();
        assert_eq!(of("NET").to_string(), "CONFIG_NET: Networking support: built-in (pass)");
        assert_eq!(of("INET").path, ["os", "NET", "INET"]);
        assert!(of("INET").is_failure() && !of("BLK_CGROUP").is_failure());
        assert_eq!(of("NETFILTER_XT_TARGET_REDIRECT").prop, "module (via CONFIG_IP_NF_TARGET_REDIRECT)");
    }

    #[test]
    fn controllers_need_a_network_only_and_a_start_skips_optional_options() {
        let controller = Roles { controller: true, worker: false };
        assert_eq!(findings("", controller, Scope::Everything).len(), OF_EVERY_NODE.len());
        assert!(findings("", WORKER, Scope::Start).len() < findings("", WORKER, Scope::Everything).len());
    }
}
