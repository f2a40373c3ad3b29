//! Restores the cluster's packet filter rules after a reload of the host's firewall has removed them.
//!
//! Only the programs that own the rules know them. kube-proxy and kube-router write all their rules when they start, and
//! `host_ports` has a CNI plugin write the remaining rules. Invariant: a rule counts as lost only if two checks in a row miss it,
//! because its owner may be replacing it.

mod host_ports;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fmt::Display;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;
use tower::BoxError;

use super::containerd::client::{Client, Container};
use super::network::Family;
use crate::host::firewall::nft_tables;
use crate::status::problems::{Reporter, Severity};

/// Signs (typical rules) that show that a container's rules are present. Each sign consists of the container's name, a table, a
/// chain, and a word from one of the container's rules in that chain. Whether a container writes a rule depends on its mode.
const SIGNS: [[&str; 4]; 6] = [
    ["kube-proxy", "nat", "PREROUTING", "KUBE-SERVICES"],
    ["kube-proxy", "nat", "POSTROUTING", "KUBE-POSTROUTING"],
    ["kube-proxy", "filter", "FORWARD", "KUBE-FORWARD"],
    ["kube-router", "nat", "POSTROUTING", "kube-router-pod-subnets"],
    ["kube-router", "filter", "FORWARD", "KUBE-ROUTER-FORWARD"],
    ["kube-router", "filter", "FORWARD", "kube-bridge"],
];
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
const GRACE: Duration = Duration::from_secs(2);
/// Number of checks between two attempts at the same repair.
const REPEAT_AFTER_LOOKS: u32 = 60;

pub(super) struct PacketFilter {
    /// The PATH of the components, which leads to the iptables that they use.
    search_path: OsString,
    families: Vec<Family>,
    /// The [`SIGNS`] that were seen so far, keyed by the container that owns the rules and by its sandbox id. A new pod may have
    /// other settings, so it starts without signs.
    seen: BTreeMap<String, BTreeSet<String>>,
    /// For each owner, the number of consecutive checks at which its rules were missing.
    missed: BTreeMap<String, u32>,
    reporter: Reporter,
}

impl PacketFilter {
    pub fn new(search_path: OsString, families: Vec<Family>) -> PacketFilter {
        PacketFilter {
            search_path,
            families,
            seen: BTreeMap::new(),
            missed: BTreeMap::new(),
            reporter: Reporter::new("packet filter"),
        }
    }

    /// True while [`PacketFilter::look`] should be called every few seconds.
    pub fn is_changing(&self) -> bool {
        self.missed.values().any(|looks| *looks < REPEAT_AFTER_LOOKS)
    }

    /// Checks for lost rules and restores them. Fails without changing anything if the runtime or iptables does not answer.
    pub async fn look(&mut self, runtime: &Client) -> Result<(), BoxError> {
        let containers = runtime.running_containers().await?;
        let signs = self.signs().await?;
        let ports = host_ports::lost(self, &containers).await?;
        let mut earlier = std::mem::take(&mut self.missed);
        let mut is_due = |owner: &str| {
            let looks = earlier.remove(owner).unwrap_or(0) + 1;
            self.missed.insert(owner.to_owned(), looks);
            looks % REPEAT_AFTER_LOOKS == 2
        };
        for (owner, present) in signs {
            let is_owner = |container: &&Container| {
                container.is_of_system() && container.fact("container.name") == owner
            };
            let Some(container) = containers.iter().find(is_owner) else { continue };
            let key = format!("{owner} {}", container.sandbox);
            self.seen.retain(|other, _| *other == key || !other.starts_with(owner));
            let seen = self.seen.entry(key).or_default();
            seen.extend(present.iter().cloned());
            if *seen != present && is_due(owner) {
                tracing::warn!("the packet filter has lost the rules of {owner}: restarting its container");
                // Forget the rules seen so far, because the new container has not written its rules yet when it starts.
                seen.clear();
                if let Err(error) = runtime.stop_container(container, GRACE).await {
                    tracing::warn!("cannot stop the container of {owner}: {}", error.message());
                }
            }
        }
        for pod in ports.iter().filter(|pod| is_due(&format!("the host ports of {}", pod.name()))) {
            match pod.restore(&self.search_path).await {
                Ok(()) => tracing::warn!(
                    "the packet filter had lost the host ports of {}: added them again",
                    pod.name()
                ),
                Err(error) => tracing::warn!("cannot add the host ports of {} again: {error}", pod.name()),
            }
        }
        self.report();
        Ok(())
    }

    fn report(&self) {
        let lost: Vec<&str> =
            self.missed.iter().filter(|(_, looks)| **looks > 1).map(|(owner, _)| owner.as_str()).collect();
        match lost.is_empty() {
            true => self.reporter.resolve(),
            false => self.reporter.report(
                Severity::Error,
                format!(
                    "the packet filter rules for {} were removed, for example by a reload of the firewall",
                    lost.join(", ")
                ),
                "k0s restores the rules; if the problem persists, delete the affected pods",
            ),
        }
    }

    /// Returns the [`SIGNS`] that are present in the packet filter, keyed by the container that owns the rules.
    async fn signs(&self) -> Result<BTreeMap<&'static str, BTreeSet<String>>, BoxError> {
        let tables = nft_tables().into_iter().filter(|(_, name)| name == "kube-proxy");
        let mut present = BTreeMap::from([(
            "kube-proxy",
            tables.map(|(family, _)| family.to_owned()).collect::<BTreeSet<_>>(),
        )]);
        for family in &self.families {
            for (table, chain) in BTreeSet::from(SIGNS.map(|sign| (sign[1], sign[2]))) {
                let rules = self.rules(*family, table, chain).await?;
                for [owner, .., word] in SIGNS.into_iter().filter(|sign| sign[2] == chain) {
                    present
                        .entry(owner)
                        .or_default()
                        .extend(rules.contains(word).then(|| format!("{family:?} {word}")));
                }
            }
        }
        Ok(present)
    }

    async fn rules(&self, family: Family, table: &str, chain: &str) -> Result<String, BoxError> {
        let program = if family == Family::Ipv6 { "ip6tables" } else { "iptables" };
        let mut command = Command::new(program);
        command.env("PATH", &self.search_path).args(["-w", "-t", table, "-S", chain]).stdin(Stdio::null());
        let failed = |reason: &dyn Display| format!("`{program} -t {table} -S {chain}` failed: {reason}");
        let answer = timeout(ANSWER_WITHIN, command.kill_on_drop(true).output()).await;
        let output = answer.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?;
        if !output.status.success() {
            return Err(failed(&String::from_utf8_lossy(&output.stderr).trim()).into());
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
