//! Decides how each command behaves on a witness. A witness has the datastore and the keys, but no control plane, no backups and
//! no local history.
//!
//! Invariant: a command either works on a witness, or refuses and names the controllers. [`DECISIONS`] has a row for every
//! command, which a test checks. `cli::run` applies the decision before the command begins.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use clap::{ArgMatches, FromArgMatches};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::PathFlags;
use super::instance::{self, Located};
use crate::config::{self, BackupSpec, Location, Source};
use crate::kubernetes::api_client;
use crate::kubernetes::controller_list;
use crate::run::witness_note;

/// Time limits for finding a controller, and for each attempt to connect to one.
const FOUND_WITHIN: Duration = Duration::from_secs(20);
const CONNECTED_WITHIN: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Decision {
    /// The command concerns only this machine, or reaches the cluster through the datastore or the relayed API.
    Works,
    /// The command's output is for other machines, so it takes the API's address from [`api_for_others`].
    NamesController,
    /// The command is refused unless a flag or the witness's configuration names a backup target that this machine can reach.
    NeedsTarget,
    /// As [`Decision::NeedsTarget`], and a configured target must have continuous backups.
    NeedsChanges,
    /// The command is refused if this switch is given, for this reason.
    RefusedWith(&'static str, &'static str),
}

const DECISIONS: [(Decision, &[&str]); 5] = [
    (
        Decision::Works,
        &[
            "airgap bundle-artifacts",
            "airgap list-images",
            "backup",
            "certificate accept-ca",
            "certificate cancel",
            "certificate drop-old",
            "certificate list",
            "certificate renew-ca",
            "certificate rotate",
            "certificate status",
            "check",
            "check-pod",
            "completion",
            "config create",
            "config edit",
            "config status",
            "config validate",
            "controller",
            "ctr",
            "default-config",
            "fetch",
            "install controller",
            "install worker",
            "kubectl",
            "logs",
            "reset",
            "sandbox",
            "secrets-encrypt disable",
            "secrets-encrypt rotate",
            "secrets-encrypt status",
            "start",
            "status",
            "status components",
            "stop",
            "support-bundle",
            "sysinfo",
            "token invalidate",
            "token list",
            "token pre-shared",
            "validate config",
            "version",
            "worker",
        ],
    ),
    (Decision::NamesController, &["kubeconfig admin", "kubeconfig create", "token create"]),
    (
        Decision::NeedsTarget,
        &[
            "backup adopt",
            "backup drill",
            "backup list",
            "backup now",
            "backup pin",
            "backup unpin",
            "backup verify",
            "history diff",
            "history show",
            "history undo",
        ],
    ),
    (Decision::NeedsChanges, &["history list"]),
    (Decision::RefusedWith("replace", "could not serve the restored cluster"), &["restore"]),
];

/// The witness on this machine.
pub struct Witness {
    controllers: Vec<String>,
}

impl Witness {
    /// Returns `None` if this machine is not a witness.
    pub fn of(located: &Located) -> Option<Witness> {
        witness_note::read(&located.paths).map(|controllers| Witness { controllers })
    }

    /// Names the controllers for a message, as in `the controller c1 (10.0.0.1) or c2 (10.0.0.2)`.
    pub fn controllers(&self) -> String {
        match self.controllers.is_empty() {
            true => "a controller".to_owned(),
            false => format!("the controller {}", self.controllers.join(" or ")),
        }
    }

    fn refusal(&self, reason: &str) -> anyhow::Error {
        anyhow!("this machine is a witness, which {reason}: run this command on {}", self.controllers())
    }

    /// Refuses a command that needs `spec.backup.target`, unless this machine knows the target and can reach it.
    pub fn check_target(&self, located: &Located) -> anyhow::Result<BackupSpec> {
        let backup = located.config(&Source::Default)?.spec.backup;
        let backup = backup.ok_or_else(|| self.refusal("has neither spec.backup nor a local history"))?;
        match backup.target.parse() {
            Ok(Location::Directory(path)) if !path.is_dir() => {
                Err(self.refusal(&format!("does not have the directory {}", path.display())))
            }
            _ => Ok(backup),
        }
    }
}

fn decision(command: &str) -> Option<Decision> {
    DECISIONS.iter().find(|(_, commands)| commands.contains(&command)).map(|(decision, _)| *decision)
}

/// Refuses a command that cannot work because this machine is a witness.
pub fn check(mut matches: &ArgMatches) -> anyhow::Result<()> {
    let mut names = Vec::new();
    while let Some((name, own)) = matches.subcommand() {
        names.push(name);
        matches = own;
    }
    let Some(decision) = decision(&names.join(" ")) else { return Ok(()) };
    let is_concerned = match decision {
        Decision::Works | Decision::NamesController => false,
        Decision::NeedsTarget | Decision::NeedsChanges => {
            !matches.ids().any(|id| id == "target" || id == "config")
        }
        Decision::RefusedWith(switch, _) => matches.get_one(switch) == Some(&true),
    };
    if !is_concerned {
        return Ok(());
    }
    let located = instance::locate(PathFlags::from_arg_matches(matches)?.choices())?;
    let Some(witness) = Witness::of(&located) else { return Ok(()) };
    if let Decision::RefusedWith(_, reason) = decision {
        return Err(witness.refusal(reason));
    }
    match witness.check_target(&located)?.continuous || decision == Decision::NeedsTarget {
        true => Ok(()),
        false => Err(witness.refusal("has neither continuous backups nor a local history")),
    }
}

/// Returns the API settings with the address that other machines should use. A witness serves no other machine, so unless there
/// is an external address, it uses the address of a controller that accepts connections at `port`.
pub async fn api_for_others(located: &Located, api: &config::Api, port: u16) -> anyhow::Result<config::Api> {
    let Some(witness) = Witness::of(located).filter(|_| api.external_address.is_none()) else {
        return Ok(api.clone());
    };
    let found = timeout(FOUND_WITHIN, running_controller(located, api, port)).await;
    let address = found.unwrap_or_else(|_| Err(anyhow!("the controllers do not answer")));
    let address = address.with_context(|| witness.refusal("cannot find an address for other machines"))?;
    Ok(config::Api { address, ..api.clone() })
}

async fn running_controller(located: &Located, api: &config::Api, port: u16) -> anyhow::Result<IpAddr> {
    let client = api_client::admin(&located.paths, api)?;
    for address in controller_list::serving(&client).await? {
        if let Ok(Ok(_)) = timeout(CONNECTED_WITHIN, TcpStream::connect((address, port))).await {
            return Ok(address);
        }
    }
    bail!("no controller accepts connections at port {port}")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::{Command, CommandFactory};

    use super::*;
    use crate::cli::Cli;

    /// These commands ask the datastore or the cluster for the role of each machine, and decide by themselves.
    const SELF_DECIDING: [&str; 3] = ["datastore", "etcd", "upgrade"];

    /// The commands below `parent` that can be run.
    fn commands(parent: &Command) -> Vec<String> {
        let mut all = Vec::new();
        for command in parent.get_subcommands() {
            let name = command.get_name();
            all.extend((!command.is_subcommand_required_set()).then(|| name.to_owned()));
            all.extend(commands(command).iter().map(|below| format!("{name} {below}")));
        }
        all
    }

    #[test]
    fn every_command_has_one_decision_for_the_witness() {
        let mut existing = BTreeSet::from_iter(commands(&Cli::command()));
        existing.retain(|command| !SELF_DECIDING.contains(&command.split(' ').next().unwrap()));
        for command in DECISIONS.iter().flat_map(|(_, commands)| *commands) {
            assert!(existing.remove(*command), "`k0s {command}` does not exist, or has two decisions");
        }
        assert!(existing.is_empty(), "decide in cli/witness.rs what these do on a witness: {existing:?}");
    }

    #[test]
    fn a_stopped_witness_refuses_what_it_cannot_do_and_names_the_controllers() {
        let data = tempfile::tempdir().unwrap();
        let checked = |line: &str| {
            let line = format!("k0s {line} --data-dir {0} --run-dir {0}/run", data.path().display());
            let matches =
                crate::cli::usage::as_upstream(Cli::command()).try_get_matches_from(line.split(' ')).unwrap();
            check(&matches).map_err(|error| error.to_string())
        };
        let refused =
            ["restore a --replace", "backup now", "backup pin a", "history list", "history undo --at=1h"];
        refused.iter().for_each(|line| checked(line).unwrap());

        std::fs::create_dir(data.path().join("db")).unwrap();
        std::fs::write(data.path().join("db/witness"), "c1 (10.0.0.1)\nc2 (10.0.0.2)\n").unwrap();
        for line in refused {
            let error = checked(line).unwrap_err();
            assert!(error.ends_with("on the controller c1 (10.0.0.1) or c2 (10.0.0.2)"), "{line}: {error}");
        }
        for line in
            ["restore --rejoin", "backup", "backup list /b", "backup verify -c f", "history list --target /b"]
        {
            checked(line).unwrap();
        }
    }
}
