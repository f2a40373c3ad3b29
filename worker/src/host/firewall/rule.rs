//! One rule of a packet filter, as `iptables-save` or `nft list` prints it, reduced to its effect on a new TCP connection.

use std::ops::RangeInclusive;

use super::Packet;

/// Keywords and values that match every packet that opens a TCP connection.
const ALWAYS: [&str; 14] = [
    "-p",
    "tcp",
    "--syn",
    "ct",
    "state",
    "--ctstate",
    "--state",
    "new",
    "counter",
    "log",
    "meta",
    "l4proto",
    "ip",
    "protocol",
];
/// Keywords and values that never match a packet that opens a TCP connection.
const NEVER: [&str; 14] = [
    "lo",
    "udp",
    "icmp",
    "icmpv6",
    "ipv6-icmp",
    "igmp",
    "vrrp",
    "ip6",
    "established",
    "related",
    "invalid",
    "dnat",
    "127.0.0.0/8",
    "docker0",
];

pub(super) struct Rule {
    pub verdict: Verdict,
    /// False if the rule has further conditions, which the packet may or may not meet.
    pub is_certain: bool,
    ports: Option<Vec<RangeInclusive<u16>>>,
    is_for_pods: bool,
}

pub(super) enum Verdict {
    Accept,
    Drop,
    Return,
    Jump(String),
}

impl Rule {
    /// `None` for a rule without an effect on the packet.
    pub fn parse(line: &str) -> Option<Rule> {
        let words = shlex::split(&line.replace("{ ", "").replace(" }", "").replace(", ", ","))?;
        let is_negated = words.iter().any(|word| word.starts_with('!'));
        let mut words = words.into_iter();
        let mut ports = None;
        let mut is_certain = !is_negated;
        let verdict = loop {
            match words.next()?.to_lowercase().as_str() {
                "accept" => break Verdict::Accept,
                "drop" | "reject" => break Verdict::Drop,
                "return" => break Verdict::Return,
                "vmap" if line.starts_with("ct state") && !line.contains("new") => return None,
                "vmap" => break Verdict::Accept,
                "-j" | "-g" | "jump" | "goto" => {
                    break match words.next()?.as_str() {
                        "ACCEPT" => Verdict::Accept,
                        "DROP" | "REJECT" => Verdict::Drop,
                        "RETURN" => Verdict::Return,
                        chain => Verdict::Jump(chain.to_owned()),
                    };
                }
                "-m" | "--comment" | "packets" | "bytes" | "prefix" => drop(words.next()),
                "--dport" | "--dports" | "dport" if !is_negated && !line.contains("vmap") => {
                    ports = words.next()?.split(',').map(port_range).collect();
                    is_certain &= ports.is_some();
                }
                values if values.split(',').any(|value| ALWAYS.contains(&value)) => {}
                values if !is_negated && values.split(',').all(|value| NEVER.contains(&value)) => {
                    return None;
                }
                _ => is_certain = false,
            }
        };
        let is_for_pods =
            ["-i kube-bridge", "iifname \"kube-bridge\""].iter().any(|start| line.starts_with(start));
        Some(Rule { verdict, is_certain, ports, is_for_pods })
    }

    pub fn may_match(&self, packet: Packet) -> bool {
        match packet {
            Packet::ToPort(port) => {
                !self.is_for_pods
                    && self.ports.as_ref().is_none_or(|ports| ports.iter().any(|range| range.contains(&port)))
            }
            Packet::OfPods => self.ports.is_none(),
        }
    }
}

fn port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once([':', '-']).unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
}
