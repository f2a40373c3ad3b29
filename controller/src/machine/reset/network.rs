//! Removes what network plugins have left: network namespaces of pods, interfaces, routes, routing rules and ipsets.
//!
//! The names and numbers in this file are used by kube-router (k0s' default network provider), Calico, kube-proxy and containerd.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;

use super::kube_proxy;
use super::mounts::{self, MountError};
use super::problems::Problems;
use worker::host::netlink::{NETFILTER, ROUTE, attribute, change, dump, find};

/// The bridge of the pods, and interfaces that have the addresses of services.
const INTERFACES: [&str; 3] = ["kube-bridge", "kube-dummy-if", kube_proxy::IPVS_INTERFACE];
const CALICO_TUNNELS: [&str; 4] = ["vxlan.calico", "vxlan-v6.calico", "wireguard.cali", "wg-v6.cali"];
/// The name prefix and the link kinds of kube-router's tunnels to other nodes. A hexadecimal number follows the prefix.
const TUNNEL: &str = "tun-";
const TUNNEL_KINDS: [&str; 2] = ["ipip", "ip6tnl"];
/// The routing protocol numbers with which kube-router and k0s mark their routes.
const ROUTE_PROTOCOLS: [u8; 2] = [17, worker::role::network::ROUTE_PROTOCOL];
const ROUTING_TABLES: std::ops::RangeInclusive<u8> = 77..=79;
const SETS: [&str; 4] = ["kube-router-", "KUBE-", "inet6:kube-router-", "inet6:KUBE-"];

const NAMESPACES: &str = "/run/netns";
/// The prefix that containerd gives to the names of pods' network namespaces.
const OF_CONTAINERD: &str = "cni-";

// linux/rtnetlink.h, linux/if_link.h
const DELETE_LINK: u16 = 17;
const GET_LINK: u16 = 18;
const DELETE_ROUTE: u16 = 25;
const GET_ROUTE: u16 = 26;
const DELETE_RULE: u16 = 33;
const GET_RULE: u16 = 34;
const INTERFACE_BYTES: usize = 16;
const INTERFACE_NAME: u16 = 3;
const INTERFACE_INFO: u16 = 18;
const INTERFACE_KIND: u16 = 1;
const FAMILIES: [u8; 2] = [libc::AF_INET as u8, libc::AF_INET6 as u8];

// linux/netfilter/ipset/ip_set.h
const IP_SET: u16 = 6 << 8;
const DESTROY_SET: u16 = IP_SET | 3;
const LIST_SETS: u16 = IP_SET | 7;
const SET_PROTOCOL: u16 = 1;
const SET_NAME: u16 = 2;
const SET_FLAGS: u16 = 8 | 0x4000;
const NAMES_ONLY: u32 = 2;
/// The ipset protocol version, which every kernel since 2.6.39 accepts.
const PROTOCOL: u8 = 6;

#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    #[error("cannot remove {what}")]
    Remove { what: String, source: io::Error },
    #[error(transparent)]
    Mount(#[from] MountError),
}

fn failed(what: impl ToString) -> impl FnOnce(io::Error) -> NetworkError {
    move |source| NetworkError::Remove { what: what.to_string(), source }
}

pub fn clean(problems: &mut Problems) {
    problems.note("network", remove_namespaces());
    problems.note("network", remove_routes().map_err(failed("routes of pods")));
    problems.note("network", kube_proxy::remove_tables().map_err(failed("rules of kube-proxy")));
    remove_interfaces(problems);
    problems.note("network", remove_sets());
}

/// Removes the pods' network namespaces that no process uses any more. Their interfaces are removed with them.
fn remove_namespaces() -> Result<(), NetworkError> {
    let Ok(entries) = fs::read_dir(NAMESPACES) else { return Ok(()) };
    let used = namespaces_in_use();
    for path in entries.flatten().map(|entry| entry.path()) {
        let is_of_pod =
            path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(OF_CONTAINERD));
        if is_of_pod && !fs::metadata(&path).is_ok_and(|found| used.contains(&found.ino())) {
            mounts::remove(&path)?;
            fs::remove_file(&path).map_err(failed(path.display()))?;
        }
    }
    Ok(())
}

fn namespaces_in_use() -> Vec<u64> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let namespaces = processes.filter_map(|entry| fs::metadata(entry.path().join("ns/net")).ok());
    namespaces.map(|namespace| namespace.ino()).collect()
}

fn remove_interfaces(problems: &mut Problems) {
    // A machine without interfaces has none to remove.
    let interfaces = dump(ROUTE, GET_LINK, &[0; INTERFACE_BYTES]).unwrap_or_default();
    for (name, _) in interfaces.iter().filter_map(|link| name_and_kind(link)).filter(is_ours) {
        if name == kube_proxy::IPVS_INTERFACE {
            let removed = kube_proxy::remove_virtual_servers();
            problems.note("network", removed.map_err(failed("virtual servers of kube-proxy")));
        }
        let body = [vec![0; INTERFACE_BYTES], attribute(INTERFACE_NAME, format!("{name}\0").as_bytes())];
        problems.note("network", change(ROUTE, DELETE_LINK, &body.concat()).map_err(failed(name)));
    }
}

/// Returns the name and the kind of a link. The kind is empty for a physical network card.
fn name_and_kind(link: &[u8]) -> Option<(&str, &str)> {
    let text = |bytes| std::str::from_utf8(bytes).ok().map(|text| text.trim_end_matches('\0'));
    let attributes = link.get(INTERFACE_BYTES..)?;
    let kind = find(INTERFACE_INFO, attributes).and_then(|info| find(INTERFACE_KIND, info));
    Some((text(find(INTERFACE_NAME, attributes)?)?, kind.and_then(text).unwrap_or_default()))
}

fn is_ours((name, kind): &(&str, &str)) -> bool {
    let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_hexdigit());
    INTERFACES.contains(name)
        || CALICO_TUNNELS.contains(name)
        || TUNNEL_KINDS.contains(kind) && name.strip_prefix(TUNNEL).is_some_and(is_number)
}

/// Removes the routes to pods on other nodes, and the routing rules that point to kube-router's tables.
fn remove_routes() -> io::Result<()> {
    for family in FAMILIES {
        let request = |family: u8| [family, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        // A kernel without IPv6 has no IPv6 routes to remove.
        let routes = dump(ROUTE, GET_ROUTE, &request(family)).unwrap_or_default();
        for route in routes.iter().filter(|route| route.get(5).is_some_and(|by| ROUTE_PROTOCOLS.contains(by)))
        {
            change(ROUTE, DELETE_ROUTE, route)?;
        }
        let rules = dump(ROUTE, GET_RULE, &request(family)).unwrap_or_default();
        for rule in
            rules.iter().filter(|rule| rule.get(4).is_some_and(|table| ROUTING_TABLES.contains(table)))
        {
            change(ROUTE, DELETE_RULE, rule)?;
        }
    }
    Ok(())
}

fn remove_sets() -> Result<(), NetworkError> {
    let message = |attributes: &[u8]| {
        let family = [libc::AF_INET as u8, 0, 0, 0];
        [&family[..], &attribute(SET_PROTOCOL, &[PROTOCOL]), attributes].concat()
    };
    let names_only = attribute(SET_FLAGS, &NAMES_ONLY.to_be_bytes());
    // A kernel without ipset support has no sets to remove.
    let sets = dump(NETFILTER, LIST_SETS, &message(&names_only)).unwrap_or_default();
    let names = sets.iter().filter_map(|set| find(SET_NAME, set.get(4..)?).map(<[u8]>::to_vec));
    let ours = |name: &Vec<u8>| SETS.iter().any(|start| name.starts_with(start.as_bytes()));
    let mut left: Vec<Vec<u8>> = names.filter(ours).collect();
    // Repeat, because a set that is a member of another set can be removed only after that other set.
    loop {
        let before = left.len();
        let mut error = None;
        left.retain(|name| match change(NETFILTER, DESTROY_SET, &message(&attribute(SET_NAME, name))) {
            Ok(_) => false,
            Err(refused) => {
                error = Some(refused);
                true
            }
        });
        match error {
            None => return Ok(()),
            Some(error) if left.len() == before => return Err(failed("sets of addresses")(error)),
            Some(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::super::apart;
    use super::*;

    #[test]
    fn only_tunnels_of_kube_router_are_ours() {
        for (link, expected) in [
            (("tun-0a3f5c2b1de", "ipip"), true),
            (("tun-0a3f5c2b1de", "ip6tnl"), true),
            (("tun-0a3f5c2b1de", "tun"), false),
            (("tun-office", "ipip"), false),
            (("kube-ipvs0", "dummy"), true),
            (("kube-bridge2", "bridge"), false),
        ] {
            assert_eq!(is_ours(&link), expected, "{link:?}");
        }
    }

    #[test]
    fn interfaces_of_the_user_stay() {
        apart::run("interfaces_of_the_user_stay", || {
            let ip = |arguments: &str| {
                let output = Command::new("ip").args(arguments.split(' ')).output().unwrap();
                assert!(output.status.success(), "{output:?}");
                String::from_utf8(output.stdout).unwrap()
            };
            ip("link add kube-bridge type bridge");
            ip("link add br0 type bridge");
            ip("tuntap add dev tun-0ff1ce mode tun");
            let mut problems = Problems::default();
            remove_interfaces(&mut problems);
            assert_eq!(problems.0, [""; 0]);
            let left = ip("-o link");
            assert!(left.contains("br0") && left.contains("tun-0ff1ce"), "{left}");
            assert!(!left.contains("kube-bridge"), "{left}");
        });
    }
}
