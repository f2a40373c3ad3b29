//! `--node-name` and `--node-ip`: the name and the addresses by which the cluster knows this machine.
//!
//! Invariant: the flags become the kubelet's `--hostname-override` and `--node-ip`. Code that asks for the node's name or address
//! therefore gets the same answer whether the user has given these flags or the kubelet's.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};

use anyhow::ensure;
use clap::Args;
use worker::role::identity::check_name;

#[derive(Debug, Clone, Args)]
pub struct IdentityFlags {
    /// Name of this machine in the cluster [default: the host name]
    #[arg(long, value_name = "NAME", value_parser = name)]
    pub node_name: Option<String>,
    /// Address at which the other machines reach this one; for dual stack, one IPv4 and one IPv6 address. On a controller, the
    /// first one is also the default of spec.api.address
    #[arg(short = 'i', long, value_name = "ADDRESS,…", value_delimiter = ',', value_parser = address)]
    pub node_ip: Vec<IpAddr>,
}

impl IdentityFlags {
    /// Refuses two addresses of one family, and an address that this machine does not have.
    pub fn check_addresses(&self) -> anyhow::Result<()> {
        let ipv4 = self.node_ip.iter().filter(|address| address.is_ipv4()).count();
        ensure!(
            ipv4 <= 1 && self.node_ip.len() - ipv4 <= 1,
            "--node-ip={}: give one address, or one IPv4 and one IPv6 address",
            self.joined_addresses()
        );
        for address in &self.node_ip {
            ensure!(
                !UdpSocket::bind((*address, 0))
                    .is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable),
                "--node-ip: this machine does not have the address {address}: choose one that `ip address` lists"
            );
        }
        Ok(())
    }

    /// Adds the flags to the kubelet's arguments. Fails if `--kubelet-extra-args` sets one of these arguments to another value.
    pub fn add_to(&self, arguments: &mut BTreeMap<String, String>) -> anyhow::Result<()> {
        let addresses = (!self.node_ip.is_empty()).then(|| self.joined_addresses());
        for (flag, argument, value) in
            [("node-name", "hostname-override", self.node_name.clone()), ("node-ip", "node-ip", addresses)]
        {
            let Some(value) = value else { continue };
            if let Some(other) = arguments.insert(argument.to_owned(), value.clone()) {
                ensure!(
                    other.trim().eq_ignore_ascii_case(&value),
                    "--{flag}={value} conflicts with --{argument}={other} in --kubelet-extra-args: remove one of them"
                );
            }
        }
        Ok(())
    }

    fn joined_addresses(&self) -> String {
        Vec::from_iter(self.node_ip.iter().map(IpAddr::to_string)).join(",")
    }
}

fn name(text: &str) -> Result<String, &'static str> {
    let name = text.to_lowercase();
    check_name(&name).map_err(
        |_| "a node's name has at most 63 letters, digits, '-' and '.', with a letter or digit at each end",
    )?;
    Ok(name)
}

fn address(text: &str) -> Result<IpAddr, &'static str> {
    let address: IpAddr = text
        .trim()
        .parse()
        .map_err(|_| "give an IP address without a prefix length or port, such as 192.0.2.10")?;
    let address = address.to_canonical();
    let is_on_link = match address {
        IpAddr::V4(address) => address.is_link_local() || address.is_broadcast(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    match is_on_link || address.is_loopback() || address.is_unspecified() || address.is_multicast() {
        true => {
            Err("a loopback, link-local, multicast or unspecified address cannot be the address of a node")
        }
        false => Ok(address),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use worker::host::arguments::parse_extra;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: IdentityFlags,
    }

    fn parse(line: &str) -> Result<IdentityFlags, clap::Error> {
        Line::try_parse_from(["k0s"].into_iter().chain(line.split(' '))).map(|line| line.flags)
    }

    #[test]
    fn the_flags_become_arguments_of_the_kubelet_unless_those_disagree() {
        let flags = parse("--node-name Edge-1 --node-ip 192.0.2.1 -i 2001:db8::1").unwrap();
        let mut arguments = parse_extra("--hostname-override=EDGE-1").unwrap();
        flags.add_to(&mut arguments).unwrap();
        assert_eq!(
            arguments,
            parse_extra("--hostname-override=edge-1 --node-ip=192.0.2.1,2001:db8::1").unwrap()
        );
        for other in ["--hostname-override=b", "--node-ip=192.0.2.2"] {
            let error = flags.add_to(&mut parse_extra(other).unwrap()).unwrap_err().to_string();
            assert!(error.contains(&format!("conflicts with {other} in --kubelet-extra-args")), "{error}");
        }
    }

    #[test]
    fn values_that_no_node_can_have_are_refused() {
        for wrong in [
            "--node-name=a_b",
            "--node-name=",
            "-i=eth0",
            "-i=192.0.2.1/24",
            "-i=127.0.0.1",
            "-i=::",
            "-i=fe80::1",
        ] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
        let error = |line| parse(line).unwrap().check_addresses().unwrap_err().to_string();
        assert!(error("--node-ip=192.0.2.1,192.0.2.2").contains("one IPv4 and one IPv6"));
        assert!(error("--node-ip=203.0.113.77").contains("does not have the address 203.0.113.77"));
    }
}
