//! Predicts from this machine's IPv4 firewall rules whether they drop traffic that a cluster needs.
//!
//! Invariant: a drop is reported only if it is certain. A rule that accepts some sources or interfaces is assumed to accept the
//! cluster's traffic.

mod rule;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use self::rule::{Rule, Verdict};
use super::netlink::{self, NETFILTER, find};

pub const REMEDY: &str = "allow that traffic; the page \"Configure a host firewall\" in the manual has rules for firewalld, ufw and nftables";
/// The kernel's limit for the depth of jumps between chains.
const DEPTH_MAX: usize = 16;
/// Name prefixes of the chains that pod networks create.
const OF_PODS: [&str; 3] = ["KUBE-", "cali-", "CNI-"];
/// Tables that hold none of the host's filter rules. They are skipped because they may be large.
const SKIPPED: [&str; 5] = ["nat", "mangle", "raw", "kube-proxy", "calico"];
// linux/netfilter/nf_tables.h
const GET_TABLE: u16 = 10 << 8 | 1;
const TABLE_NAME: u16 = 1;

/// The machine's filter tables, keyed by the name that messages use for them.
#[derive(Default)]
pub struct Firewall(BTreeMap<String, Table>);

#[derive(Default)]
struct Table(BTreeMap<String, Chain>);

#[derive(Default)]
struct Chain {
    /// The netfilter hook, such as `input`. Empty for a chain that is only the target of jumps.
    hook: String,
    drops_by_default: bool,
    rules: Vec<Rule>,
}

/// The first packet of a TCP connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Packet {
    ToPort(u16),
    OfPods,
}

/// Family and name of each table of nftables that sees IP packets.
pub(crate) fn nft_tables() -> Vec<(&'static str, String)> {
    let parse = |table: &Vec<u8>| {
        let ([family, ..], attributes) = table.split_first_chunk::<4>()?;
        let family = [(1, "inet"), (2, "ip"), (10, "ip6")].into_iter().find(|known| known.0 == *family)?.1;
        Some((
            family,
            String::from_utf8_lossy(find(TABLE_NAME, attributes)?).trim_end_matches('\0').to_owned(),
        ))
    };
    netlink::dump(NETFILTER, GET_TABLE, &[0; 4]).unwrap_or_default().iter().filter_map(parse).collect()
}

impl Firewall {
    /// Reads the rules, blocking the thread. Rules that no program on this machine can list are treated as absent.
    pub fn read(data_dir: &Path) -> Firewall {
        let output = |program: &str, arguments: &[&str]| {
            let places = [data_dir.join("bin"), "".into(), "/usr/sbin".into()];
            let run = |place: &Path| {
                Command::new(place.join(program)).args(arguments).stdin(Stdio::null()).output()
            };
            let output = places.iter().find_map(|place| run(place).ok());
            output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
        };
        let mut tables = BTreeMap::new();
        let of_nft = nft_tables();
        // Listing a legacy table that does not exist would create the table.
        let has_legacy =
            std::fs::read_to_string("/proc/net/ip_tables_names").is_ok_and(|names| names.contains("filter"));
        let has_any = has_legacy || of_nft.contains(&("ip", "filter".to_owned()));
        for (name, _) in
            [("iptables", has_any), ("iptables-legacy", has_legacy)].into_iter().filter(|(_, exists)| *exists)
        {
            tables.insert(
                name.to_owned(),
                Table::of_iptables(&output(&format!("{name}-save"), &["-t", "filter"])),
            );
        }
        for (family, name) in
            of_nft.iter().filter(|(family, name)| *family != "ip6" && !SKIPPED.contains(&name.as_str()))
        {
            let table = Table::of_nft(&output("nft", &["--terse", "list", "table", family, name]));
            tables.insert(format!("nftables' table {family} {name}"), table);
        }
        Firewall(tables)
    }

    /// Finds the first table that drops connections to these TCP ports, and describes what it drops. On a node, a table that drops
    /// the packets of pods counts too.
    pub fn drops(&self, ports: &[u16], is_node: bool) -> Option<String> {
        self.0.iter().find_map(|(name, table)| {
            let closed: Vec<_> =
                ports.iter().filter(|port| table.drops(Packet::ToPort(**port))).map(u16::to_string).collect();
            let mut dropped = Vec::from_iter(
                (!closed.is_empty()).then(|| format!("connections to port {}", closed.join(", "))),
            );
            dropped.extend(
                (is_node && table.drops(Packet::OfPods)).then(|| "the forwarded packets of pods".to_owned()),
            );
            (!dropped.is_empty()).then(|| format!("{name} drops {}", dropped.join(" and ")))
        })
    }
}

impl Table {
    fn of_iptables(saved: &str) -> Table {
        let mut chains = BTreeMap::<String, Chain>::new();
        for line in saved.lines() {
            if let Some((name, policy)) = line.strip_prefix(':').and_then(|rest| rest.split_once(' ')) {
                let hook = if policy.starts_with('-') { String::new() } else { name.to_lowercase() };
                chains.insert(
                    name.to_owned(),
                    Chain { hook, drops_by_default: policy.starts_with("DROP"), rules: Vec::new() },
                );
            } else if let Some((name, rule)) = line.strip_prefix("-A ").and_then(|rest| rest.split_once(' '))
            {
                chains.entry(name.to_owned()).or_default().rules.extend(Rule::parse(rule));
            }
        }
        Table(chains)
    }

    fn of_nft(listed: &str) -> Table {
        let mut chains = BTreeMap::new();
        let mut lines = listed.lines().map(str::trim);
        while let Some(name) = lines.find_map(|line| line.strip_prefix("chain ")?.strip_suffix(" {")) {
            let mut chain = Chain::default();
            for line in lines.by_ref().take_while(|line| *line != "}") {
                match line.strip_prefix("type filter hook ").and_then(|rest| rest.split_once(' ')) {
                    Some((hook, rest)) => {
                        (chain.hook, chain.drops_by_default) = (hook.to_owned(), rest.contains("policy drop"))
                    }
                    None => chain.rules.extend(Rule::parse(line)),
                }
            }
            chains.insert(name.to_owned(), chain);
        }
        Table(chains)
    }

    fn drops(&self, packet: Packet) -> bool {
        let hook = if packet == Packet::OfPods { "forward" } else { "input" };
        // Pod networks add their own rules to the FORWARD chain of iptables, so that chain's policy is ignored.
        self.0.iter().filter(|(_, chain)| chain.hook == hook).any(|(name, chain)| {
            self.walk(name, packet, 0).unwrap_or(chain.drops_by_default && name != "FORWARD")
        })
    }

    /// Returns true if the packet is certainly dropped, false if it may be accepted, and `None` if it may return from the chain.
    fn walk(&self, chain: &str, packet: Packet, depth: usize) -> Option<bool> {
        if OF_PODS.iter().any(|name| chain.starts_with(name)) {
            return (packet == Packet::OfPods).then_some(false);
        }
        let mut may_have_left = false;
        for rule in self
            .0
            .get(chain)
            .filter(|_| depth < DEPTH_MAX)?
            .rules
            .iter()
            .filter(|rule| rule.may_match(packet))
        {
            let is_dropped = match &rule.verdict {
                Verdict::Accept => Some(false),
                Verdict::Drop => Some(true),
                Verdict::Jump(other) => self.walk(other, packet, depth + 1),
                Verdict::Return => {
                    may_have_left = true;
                    None
                }
            };
            if is_dropped.is_some_and(|is_dropped| !is_dropped || rule.is_certain && !may_have_left) {
                return is_dropped;
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dropped(table: Table) -> String {
        Firewall([("it".to_owned(), table)].into())
            .drops(&[179, 6443], true)
            .unwrap_or_default()
            .replace("it drops connections to port ", "")
    }

    #[test]
    fn only_certain_drops_of_nftables_are_named() {
        for (policy, rules, expected) in [
            ("drop", "", "179, 6443"),
            (
                "drop",
                "iif \"lo\" accept\nct state established,related accept\nudp dport 179 accept",
                "179, 6443",
            ),
            (
                "drop",
                "ct state vmap { invalid : drop, established : accept }\nmeta l4proto { icmp, ipv6-icmp } accept",
                "179, 6443",
            ),
            ("drop", "tcp dport { 22, 6000-7000 } accept comment \"don't drop\"", "179"),
            ("drop", "tcp dport @open accept", ""),
            ("drop", "ip saddr 192.0.2.0/24 accept", ""),
            ("drop", "iifname != \"lo\" accept", ""),
            ("drop", "iifname \"kube-bridge\" accept", "179, 6443"),
            ("drop", "iifname vmap { \"lo\" : accept, \"eth0\" : jump zone }", ""),
            (
                "accept",
                "ct status dnat accept\niifname \"eth0\" goto zone\nreject with icmpx admin-prohibited",
                "179",
            ),
            ("accept", "tcp dport 179 counter packets 1 bytes 60 drop", "179"),
            (
                "accept",
                "ip saddr 192.0.2.9 drop\nct state invalid drop\ntcp dport != 179 limit rate over 9/second drop",
                "",
            ),
        ] {
            let zone = "chain zone {\ntcp dport 6443 ct state { new, untracked } accept\n}";
            let listed = format!(
                "table inet x {{\nchain in {{\ntype filter hook input priority filter; policy {policy};\n{rules}\n}}\n{zone}\n}}"
            );
            assert_eq!(dropped(Table::of_nft(&listed)), expected, "{rules}");
        }
        let forward = |rule| {
            dropped(Table::of_nft(&format!(
                "chain f {{\ntype filter hook forward priority 0; policy drop;\n{rule}\n}}"
            )))
        };
        assert_eq!(forward("tcp dport 80 accept"), "it drops the forwarded packets of pods");
        assert_eq!(forward("iifname \"kube-bridge\" accept"), "");
    }

    #[test]
    fn iptables_is_followed_through_its_chains() {
        let saved = "*filter\n:INPUT DROP [0:0]\n:FORWARD DROP [0:0]\n:user - [0:0]\n:local - [0:0]\n-A INPUT -j KUBE-ROUTER-INPUT\n\
            -A INPUT -i lo -j ACCEPT\n-A INPUT -j local\n-A INPUT -j user\n-A local -m addrtype --dst-type LOCAL -j RETURN\n-A local -j DROP\n\
            -A user -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT\n-A user -p tcp -m multiport --dports 22,6440:6450 -j ACCEPT\n\
            -A FORWARD -j KUBE-FORWARD\n-A FORWARD -j REJECT --reject-with icmp-host-prohibited\nCOMMIT";
        assert_eq!(dropped(Table::of_iptables(saved)), "179");
        assert_eq!(
            dropped(Table::of_iptables(&saved.replace("KUBE-FORWARD", "DROP"))),
            "179 and the forwarded packets of pods"
        );
    }
}
