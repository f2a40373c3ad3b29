//! Removes the packet filter rules that kube-proxy, network plugins and the kubelet have made.
//!
//! Invariant: the rules and chains of other programs are left unchanged. All changes to one table are applied atomically.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use worker::host::executables::{self, SearchPath};

use super::leftovers::NETWORK;

/// Name prefixes of the chains, interfaces and ipsets that belong to Kubernetes. The last prefix is for IPv6 ipsets.
const OURS: [&str; 4] = ["KUBE-", "CNI-", "kube-", "inet6:kube-"];
/// Name prefix of the chains of CNI plugins. Other programs, such as nerdctl, also use those plugins.
const OF_CNI: &str = "CNI-";
/// Options of a rule whose values are names of chains, interfaces or sets of addresses.
const NAMING: [&str; 5] = ["-j", "-g", "-i", "-o", "--match-set"];
const COMMENT: &str = "--comment";
/// One rule of kube-router has none of the names in `OURS`. This comment identifies that rule.
const OF_KUBE_ROUTER: &str = "allow outbound node port traffic on node interface";

#[derive(Debug, thiserror::Error)]
pub enum FirewallError {
    #[error("cannot run {program}")]
    Run { program: String, source: io::Error },
    #[error("{program} cannot remove the rules of Kubernetes: {reason}")]
    Failed { program: String, reason: String },
}

/// One of the two ways in which iptables can be run.
enum Iptables {
    /// A multi-call binary, whose first argument is the command.
    Multi(PathBuf),
    /// The host's commands.
    Host,
}

/// Removes the packet filter rules. `bin_dir` contains the node's symlinks to its iptables binary. These symlinks are needed to
/// find the binary if k0s was started with `--bin-dir`.
pub fn clean(search: &SearchPath, bin_dir: &Path) -> Result<(), FirewallError> {
    let used = fs::read_link(bin_dir.join("iptables")).unwrap_or_default();
    let beside_used = |name| Some(used.parent()?.join(name)).filter(|program| program.exists());
    let multi = ["xtables-nft-multi", "xtables-legacy-multi"]
        .into_iter()
        .filter_map(|name| search.find(name).ok().or_else(|| beside_used(name)));
    let mut programs: Vec<Iptables> = multi.map(Iptables::Multi).collect();
    if programs.is_empty() && executables::in_path("iptables-save").is_some() {
        programs.push(Iptables::Host);
    }
    let mut result = Ok(());
    for iptables in programs {
        for family in ["iptables", "ip6tables"] {
            let cleaned = iptables.clean(family);
            result = result.and(cleaned);
        }
    }
    result
}

impl Iptables {
    fn clean(&self, family: &str) -> Result<(), FirewallError> {
        let saved = self.run(&format!("{family}-save"), &[], "")?;
        // A kernel without this iptables backend has no rules to remove.
        let Some(script) = removal(&String::from_utf8_lossy(&saved.stdout)) else { return Ok(()) };
        let restore = format!("{family}-restore");
        let output = self.run(&restore, &["--noflush"], &script)?;
        if !output.status.success() {
            let reason = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            return Err(FirewallError::Failed { program: restore, reason });
        }
        // The nft variant creates tables on demand, and `-X` removes a table that is empty.
        let saved = self.run(&format!("{family}-save"), &[], "")?;
        for table in empty_tables(&String::from_utf8_lossy(&saved.stdout)) {
            self.run(family, &["-t", table, "-X"], "")?;
        }
        Ok(())
    }

    fn run(&self, name: &str, arguments: &[&str], input: &str) -> Result<Output, FirewallError> {
        let mut command = match self {
            Iptables::Multi(program) => Command::new(program),
            Iptables::Host => Command::new(name),
        };
        if let Iptables::Multi(_) = self {
            command.arg(name);
        }
        let mut run = || {
            let mut child = command
                .args(arguments)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(Stdio::piped())
                .spawn()?;
            let written = child.stdin.take().expect("it is piped").write_all(input.as_bytes());
            let output = child.wait_with_output()?;
            // A program that rejects its input early breaks the pipe. Its output has the reason, so ignore the write error.
            written.or_else(|error| if output.status.success() { Err(error) } else { Ok(()) })?;
            Ok(output)
        };
        run().map_err(|source| FirewallError::Run { program: name.to_owned(), source })
    }
}

/// Returns input for `iptables-restore --noflush` that removes our rules and chains in `saved`, or `None` if there are none.
fn removal(saved: &str) -> Option<String> {
    let kept = cni_chains_of_others(saved);
    let is_ours = |name: &str| is_ours(name) && !kept.contains(name);
    let mut script = String::new();
    let mut chains = Vec::new();
    let mut table = String::new();
    for line in saved.lines() {
        if let Some(name) = line.strip_prefix('*') {
            table = name.to_owned();
        } else if let Some(chain) = line.strip_prefix(':').and_then(|line| line.split(' ').next()) {
            if is_ours(chain) {
                chains.push(chain);
            }
        } else if let Some(rule) = line.strip_prefix("-A ") {
            let (chain, rest) = rule.split_once(' ').unwrap_or((rule, ""));
            if !is_ours(chain) && is_for_pods(rest, is_ours) {
                script.push_str(&format!("-D {rule}\n"));
            }
        } else if line == "COMMIT" {
            // Flush all chains first, because a chain can be deleted only when no rule jumps to it.
            let flushed = chains.iter().map(|chain| format!("-F {chain}\n"));
            let removed = chains.iter().map(|chain| format!("-X {chain}\n"));
            let commands: String = flushed.chain(removed).collect();
            chains.clear();
            let rules = script.rfind("COMMIT\n").map_or(0, |end| end + "COMMIT\n".len());
            if script.len() > rules || !commands.is_empty() {
                script.insert_str(rules, &format!("*{table}\n"));
                script.push_str(&commands);
                script.push_str("COMMIT\n");
            }
        }
    }
    (!script.is_empty()).then_some(script)
}

/// Returns the chains of CNI plugins that must be kept, because a network other than the pod network uses them. The plugins
/// write the network's name into the comment of each rule that jumps to that network's chains.
fn cni_chains_of_others(saved: &str) -> BTreeSet<&str> {
    let is_ours = |rule: &&str| rule.contains(&format!(r#"name: \"{NETWORK}\""#));
    let named = saved.lines().filter(|line| line.starts_with("-A ") && line.contains(r#"name: \""#));
    let (ours, others): (Vec<&str>, Vec<&str>) = named.partition(is_ours);
    if others.is_empty() {
        return BTreeSet::new();
    }
    let of_pods: Vec<&str> = ours.iter().filter_map(|rule| Some(rule.rsplit_once(" -j ")?.1)).collect();
    let chains = saved.lines().filter_map(|line| line.strip_prefix(':')?.split(' ').next());
    chains.filter(|chain| chain.starts_with(OF_CNI) && !of_pods.contains(chain)).collect()
}

/// Returns the tables that have no rules, and no chains except built-in ones with the policy `ACCEPT`.
fn empty_tables(saved: &str) -> Vec<&str> {
    let is_empty =
        |lines: &str| lines.lines().skip(1).all(|line| line.starts_with(':') && line.contains(" ACCEPT "));
    let tables = saved.split("COMMIT\n").filter_map(|part| Some(&part[part.find('*')? + 1..]));
    tables.filter(|table| is_empty(table)).filter_map(|table| table.lines().next()).collect()
}

/// Returns true if a rule that is outside of our chains either handles traffic of pods or jumps to one of our chains.
fn is_for_pods(rule: &str, is_ours: impl Fn(&str) -> bool) -> bool {
    let words = shlex::split(rule).unwrap_or_default();
    words.iter().zip(words.iter().skip(1)).any(|(option, value)| match option.as_str() {
        COMMENT => value.starts_with(OF_KUBE_ROUTER),
        option => NAMING.contains(&option) && is_ours(value),
    })
}

fn is_ours(name: &str) -> bool {
    OURS.iter().any(|start| name.starts_with(start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rules_and_chains_of_kubernetes_are_removed() {
        let saved = "# Generated\n*mangle\n:INPUT ACCEPT [0:0]\n-A INPUT -p tcp -j MARK\nCOMMIT\n\
                     *nat\n:PREROUTING ACCEPT [0:0]\n:KUBE-SERVICES - [0:0]\n:DOCKER - [0:0]\n\
                     -A PREROUTING -m comment --comment \"kubernetes service portals\" -j KUBE-SERVICES\n\
                     -A PREROUTING -j DOCKER\n-A KUBE-SERVICES -j KUBE-NODEPORTS\nCOMMIT\n\
                     *filter\n:FORWARD ACCEPT [0:0]\n-A FORWARD -i kube-bridge -j ACCEPT\n\
                     -A FORWARD -p tcp -m comment --comment \"allow kube-apiserver\" -j ACCEPT\n\
                     -A FORWARD -p tcp -m comment --comment kube-apiserver -j ACCEPT\n\
                     -A FORWARD -m set --match-set kube-router-pods src -j DROP\n\
                     -A FORWARD -o eth0 -m comment --comment \"allow outbound node port traffic on node interface x\" -j ACCEPT\nCOMMIT\n";
        let expected = "*nat\n-D PREROUTING -m comment --comment \"kubernetes service portals\" -j KUBE-SERVICES\n\
                        -F KUBE-SERVICES\n-X KUBE-SERVICES\nCOMMIT\n\
                        *filter\n-D FORWARD -i kube-bridge -j ACCEPT\n\
                        -D FORWARD -m set --match-set kube-router-pods src -j DROP\n\
                        -D FORWARD -o eth0 -m comment --comment \"allow outbound node port traffic on node interface x\" -j ACCEPT\nCOMMIT\n";
        assert_eq!(removal(saved).as_deref(), Some(expected));
        assert_eq!(removal("*filter\n:INPUT ACCEPT [0:0]\nCOMMIT\n"), None);
    }

    #[test]
    fn chains_that_cni_plugins_have_made_for_other_networks_stay() {
        let network = |name: &str, chain: &str| {
            let comment = format!(r#"-m comment --comment "name: \"{name}\" id: \"1\"""#);
            format!("-A POSTROUTING {comment} -j {chain}\n-A {chain} -d 10.0.0.0/8 {comment} -j ACCEPT\n")
        };
        let saved = |networks: &[String]| {
            let chains =
                ":POSTROUTING ACCEPT [0:0]\n:CNI-HOSTPORT-MASQ - [0:0]\n:CNI-a - [0:0]\n:CNI-b - [0:0]\n";
            format!("*nat\n{chains}{}-A POSTROUTING -j CNI-HOSTPORT-MASQ\nCOMMIT\n", networks.concat())
        };
        let pods = network(NETWORK, "CNI-a");
        let nerdctl = network("bridge", "CNI-b");
        let rule = pods.lines().next().unwrap().replace("-A", "-D");
        assert_eq!(
            removal(&saved(&[pods.clone(), nerdctl])).unwrap(),
            format!("*nat\n{rule}\n-F CNI-a\n-X CNI-a\nCOMMIT\n")
        );
        assert!(removal(&saved(&[pods])).unwrap().contains("-X CNI-HOSTPORT-MASQ\n"));
    }

    #[test]
    fn tables_with_settings_of_the_user_are_not_empty() {
        let saved = "# x\n*a\n:INPUT ACCEPT [0:0]\nCOMMIT\n*b\n:INPUT DROP [0:0]\nCOMMIT\n# y\n*c\n:OWN - [0:0]\nCOMMIT\n\
                     *d\n:INPUT ACCEPT [0:0]\n-A INPUT -j DROP\nCOMMIT\n*e\n:INPUT ACCEPT [9:9]\nCOMMIT\n";
        assert_eq!(empty_tables(saved), ["a", "e"]);
    }
}
