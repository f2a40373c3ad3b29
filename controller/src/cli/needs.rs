//! Lists what each command requires of the machine, and writes the advice for a machine that does not meet the requirements.
//!
//! Invariant: [`NEEDS`] has a row for every command, which a test checks. `cli::run` uses that row before and after the command.
//! A command is refused before it begins only if it cannot work, for example on a machine with the wrong role. Otherwise it runs,
//! and a failure is explained from the machine's role and state (the [`Situation`]). A wrong guess about the machine therefore
//! never stops a command that would work.

use std::io;

use anyhow::anyhow;
use clap::{ArgMatches, FromArgMatches};
use worker::host::paths::{PathChoices, Paths};
use worker::status::client::AskError;

use super::PathFlags;
use super::instance::{self, Located, Role, Situation, State};
use super::witness::Witness;
use crate::config::Source;
use crate::datastore::members::MembersError;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    /// The command works everywhere, or it installs, starts or removes k0s and checks the machine itself.
    Nothing,
    /// Permission to use the files of k0s, on a machine of any role.
    Files,
    /// Like [`Need::Files`], but checked before the command begins. Without the permission, the command would mistake a running
    /// k0s for a stopped one.
    Ownership,
    /// A running k0s of any role.
    Process,
    /// The keys of a controller or a witness. k0s may be stopped.
    Keys,
    /// A running controller or witness.
    Cluster,
    /// A backup target or the local history. The command must run on a controller, unless a flag or this machine's configuration
    /// names a backup target.
    Backups,
}

/// The behaviour of a command on a witness, if the witness meets the command's [`Need`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OnWitness {
    /// The command works on a witness for one of these reasons: it concerns only this machine, it reaches the cluster through the
    /// datastore or the relayed API, or it asks the cluster for the role of each machine. Output that is meant for other machines
    /// takes the API's address from `witness::api_for_others`.
    Works,
    /// The command is refused unless a flag or the witness's configuration names a backup target that this machine can reach.
    NeedsTarget,
    /// Like [`OnWitness::NeedsTarget`]. If the target comes from the configuration, it must also have continuous backups.
    NeedsChanges,
    /// The command is refused if a certain switch is given. The fields are the switch's name and the reason for the refusal.
    RefusedWith(&'static str, &'static str),
}

const NEEDS: &[(Need, OnWitness, &[&str])] = &[
    (
        Need::Nothing,
        OnWitness::Works,
        &[
            "airgap bundle-artifacts",
            "airgap list-images",
            "check-pod",
            "completion",
            "config create",
            "config validate",
            "controller",
            "default-config",
            "install controller",
            "install worker",
            "reset",
            "sandbox",
            "start",
            "support-bundle",
            "sysinfo",
            "token pre-shared",
            "validate config",
            "version",
            "worker",
        ],
    ),
    // These commands run another program. What they need depends on that program's arguments and on KUBECONFIG, so they call
    // `obstacle_to_kubectl` or `obstacle_to_ctr` themselves.
    (Need::Nothing, OnWitness::Works, &["config edit", "config status", "ctr", "kubectl"]),
    (
        Need::Files,
        OnWitness::Works,
        &["certificate accept-ca", "certificate list", "fetch", "logs", "restart", "stop"],
    ),
    (Need::Files, OnWitness::RefusedWith("replace", "could not serve the restored cluster"), &["restore"]),
    (Need::Ownership, OnWitness::Works, &["upgrade"]),
    (Need::Process, OnWitness::Works, &["status", "status components"]),
    (
        Need::Keys,
        OnWitness::Works,
        &["certificate renew-ca", "datastore rollback", "kubeconfig admin", "kubeconfig create"],
    ),
    (
        Need::Cluster,
        OnWitness::Works,
        &[
            "backup",
            "certificate cancel",
            "certificate drop-old",
            "certificate rotate",
            "certificate status",
            "check",
            "datastore export",
            "datastore move",
            "datastore prune",
            "etcd alarm disarm",
            "etcd alarm list",
            "etcd compact",
            "etcd defrag",
            "etcd health",
            "etcd leave",
            "etcd member-list",
            "etcd reconnect",
            "etcd status",
            "secrets-encrypt disable",
            "secrets-encrypt rotate",
            "secrets-encrypt status",
            "token create",
            "token invalidate",
            "token list",
        ],
    ),
    (Need::Cluster, OnWitness::NeedsTarget, &["backup adopt", "backup now", "history undo"]),
    (
        Need::Backups,
        OnWitness::NeedsTarget,
        &[
            "backup drill",
            "backup list",
            "backup pin",
            "backup unpin",
            "backup verify",
            "history diff",
            "history show",
        ],
    ),
    (Need::Backups, OnWitness::NeedsChanges, &["history list"]),
];

const ON_WORKER: &str = "this machine is a worker: run this command on a controller";

/// The requirements of the typed command, and the directories in which the command looks for k0s.
pub struct Requirement {
    need: Need,
    choices: PathChoices,
}

/// Refuses a command that cannot work on this machine.
pub fn check(mut matches: &ArgMatches) -> anyhow::Result<Requirement> {
    let mut names = Vec::new();
    while let Some((name, own)) = matches.subcommand() {
        names.push(name);
        matches = own;
    }
    let command = names.join(" ");
    let row = NEEDS.iter().find(|(_, _, commands)| commands.contains(&command.as_str()));
    let names_target = matches.ids().any(|id| id == "target" || id == "config");
    let (need, on_witness) = match row {
        None | Some((Need::Nothing, ..)) => return Ok(Requirement::none()),
        Some((Need::Backups, ..)) if names_target => return Ok(Requirement::none()),
        Some((need, on_witness, _)) => (*need, *on_witness),
    };
    let requirement = Requirement { need, choices: PathFlags::from_arg_matches(matches)?.choices() };
    // Ignore a failure to locate k0s. A command that needs the running k0s reports it, and the other commands work anyway.
    let Ok(located) = instance::locate(requirement.choices.clone()) else { return Ok(requirement) };
    let is_worker = located.role() == Some(Role::Worker);
    let cannot_work = match need {
        Need::Nothing | Need::Files | Need::Process => false,
        Need::Ownership => located.foreign().is_some() && !located.is_stopped(),
        Need::Keys | Need::Cluster => is_worker,
        Need::Backups => {
            is_worker && located.config(&Source::Default).is_ok_and(|config| config.spec.backup.is_none())
        }
    };
    if cannot_work {
        let advice = if need == Need::Ownership { obstacle(need, &located) } else { None };
        return Err(anyhow!(advice.unwrap_or_else(|| ON_WORKER.to_owned())));
    }
    if let Some(witness) = Witness::of(&located) {
        match on_witness {
            OnWitness::RefusedWith(switch, reason) if matches.get_one(switch) == Some(&true) => {
                return Err(witness.refusal(reason));
            }
            OnWitness::NeedsTarget if !names_target => drop(witness.check_target(&located)?),
            OnWitness::NeedsChanges if !witness.check_target(&located)?.continuous => {
                return Err(witness.refusal("has neither continuous backups nor a local history"));
            }
            _ => {}
        }
    }
    Ok(requirement)
}

impl Requirement {
    fn none() -> Requirement {
        Requirement { need: Need::Nothing, choices: PathChoices::default() }
    }

    /// If the machine does not meet the command's requirements, adds that cause to the command's error. An error that is only a
    /// symptom of the cause, such as a missing file or a refused connection, is replaced. Other errors are kept, because they may be
    /// about the user's input.
    pub fn explain(self, error: anyhow::Error) -> anyhow::Error {
        if self.need == Need::Nothing {
            return error;
        }
        let Ok(located) = instance::locate(self.choices) else { return error };
        let situation = located.situation();
        let Some(advice) = advice(self.need, &situation, &located.paths, &located.flags()) else {
            return error;
        };
        let is_symptom = error.chain().any(|cause| {
            cause.is::<io::Error>()
                || cause.is::<AskError>()
                || cause.is::<MembersError>()
                || cause.is::<kube::Error>()
        });
        // Keep the error while k0s is starting: many commands work during a start, so the error may have another cause.
        match is_symptom && situation.state != State::Starting {
            true => anyhow!(advice),
            false => anyhow!("{}\n{advice}", super::chain(&error)),
        }
    }
}

/// Returns the reason why kubectl cannot use the cluster of this machine, if the machine's role or state explains it.
pub fn obstacle_to_kubectl(located: &Located) -> Option<String> {
    let situation = located.situation();
    if situation.role == Some(Role::Worker) {
        return Some(format!("{ON_WORKER}, or name a kubeconfig of the cluster in the variable KUBECONFIG"));
    }
    let need = if situation.state == State::NotInstalled { Need::Keys } else { Need::Cluster };
    advice(need, &situation, &located.paths, &located.flags())
}

/// Returns the reason why the containerd of this machine does not run, if the machine's role or state explains it.
pub fn obstacle_to_ctr(located: &Located) -> Option<String> {
    obstacle(Need::Process, located)
}

fn obstacle(need: Need, located: &Located) -> Option<String> {
    advice(need, &located.situation(), &located.paths, &located.flags())
}

/// Returns the reason why a command with this need cannot work, and the remedy. `flags` are added to the remedy's commands.
fn advice(need: Need, situation: &Situation, paths: &Paths, flags: &str) -> Option<String> {
    const TO_FIND_A_CLUSTER: &str =
        "start one with `k0s controller`, or name the data directory of a cluster with --data-dir DIR";
    if let Some(path) = situation.foreign.as_ref().filter(|_| need != Need::Nothing) {
        let path = path.display();
        return Some(format!(
            "{path} belongs to another user: run this command as the user who runs k0s, usually with sudo"
        ));
    }
    let is_starting = matches!(situation.state, State::Starting | State::Preparing);
    let needs_process = match need {
        Need::Nothing | Need::Files | Need::Ownership => false,
        Need::Keys => !situation.has_keys,
        Need::Backups => is_starting,
        Need::Process | Need::Cluster => true,
    };
    if !needs_process {
        return None;
    }
    let data_dir = paths.data_dir.display();
    let socket = paths.status_socket.display();
    let not_running = format!("k0s is not running (nothing answers on {socket})");
    let advice = match situation.state {
        State::Running => return None,
        State::Starting | State::Preparing => format!(
            "k0s is still starting on this machine: repeat this command when `k0s status{flags}` says that it is ready"
        ),
        State::Elsewhere => format!(
            "a k0s uses {data_dir}, but nothing answers on {socket}: give this command the --run-dir and --status-socket with \
             which that k0s was started"
        ),
        State::Failing => format!(
            "{not_running}, although its service is started: `k0s logs k0s -n 20{flags}` or the service manager shows why"
        ),
        State::StoppedService => format!("{not_running}: start it with `k0s start`"),
        State::Stopped => {
            let command = match situation.role {
                Some(Role::Worker) => "worker",
                Some(Role::Witness) => "controller --witness",
                Some(Role::Controller) | None => "controller",
            };
            format!(
                "{not_running}: start it with `k0s {command}{flags}` and the other flags of its last start"
            )
        }
        State::Removed => format!(
            "{not_running}, because this machine has left its cluster: run this command on another controller, or remove k0s \
             from this machine with `k0s reset{flags}`"
        ),
        State::NotInstalled if need == Need::Keys => {
            format!("there is no cluster in {data_dir}, which has no pki/ca.crt: {TO_FIND_A_CLUSTER}")
        }
        State::NotInstalled => {
            format!("{not_running}, and there is no cluster in {data_dir}: {TO_FIND_A_CLUSTER}")
        }
    };
    let has_ended = matches!(situation.state, State::Failing | State::StoppedService | State::Stopped);
    Some(match super::last_failure::read(paths).filter(|_| has_ended) {
        Some(failure) => format!("{advice}\nFirst fix the error with which k0s last exited: {failure}"),
        None => advice,
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::{Command, CommandFactory};

    use super::*;
    use crate::cli::Cli;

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
    fn every_command_has_one_row() {
        let mut existing = BTreeSet::from_iter(commands(&Cli::command()));
        for command in NEEDS.iter().flat_map(|(_, _, commands)| *commands) {
            assert!(existing.remove(*command), "`k0s {command}` does not exist, or has two rows");
        }
        assert!(existing.is_empty(), "say in cli/needs.rs what these commands need: {existing:?}");
    }

    #[test]
    fn every_command_with_a_need_can_be_told_where_k0s_is() {
        let mut root = Cli::command();
        root.build();
        for name in NEEDS.iter().filter(|row| row.0 != Need::Nothing).flat_map(|(_, _, commands)| *commands) {
            let command = name.split(' ').fold(&root, |parent, word| parent.find_subcommand(word).unwrap());
            assert!(command.get_arguments().any(|flag| flag.get_id() == "status_socket"), "{name}");
        }
    }

    #[test]
    fn a_stopped_controller_is_an_obstacle_only_to_commands_that_need_it_to_run() {
        let paths = Paths::resolve(PathChoices::default(), true).unwrap();
        let stopped = Situation {
            role: Some(Role::Controller),
            state: State::StoppedService,
            foreign: None,
            has_keys: true,
        };
        let told = |need, situation: &Situation| advice(need, situation, &paths, "").unwrap_or_default();
        for need in [Need::Files, Need::Ownership, Need::Keys, Need::Backups] {
            assert_eq!(told(need, &stopped), "", "{need:?}");
        }
        assert!(told(Need::Cluster, &stopped).ends_with("start it with `k0s start`"));
        let never_started = Situation { has_keys: false, ..stopped.clone() };
        assert!(told(Need::Keys, &never_started).ends_with("start it with `k0s start`"));
        let failing = Situation { state: State::Failing, ..stopped.clone() };
        assert!(told(Need::Process, &failing).contains("`k0s logs k0s -n 20`"));
        let of_root = Situation { foreign: Some("/var/lib/k0s".into()), ..stopped };
        assert!(told(Need::Cluster, &of_root).starts_with("/var/lib/k0s belongs to another user"));
    }

    #[test]
    fn a_stopped_witness_refuses_what_it_cannot_do_and_names_the_controllers() {
        let data = tempfile::tempdir().unwrap();
        let checked = |line: &str| {
            let line = format!("k0s {line} --data-dir {0} --run-dir {0}/run", data.path().display());
            let matches =
                crate::cli::usage::as_upstream(Cli::command()).try_get_matches_from(line.split(' ')).unwrap();
            check(&matches).map(drop).map_err(|error| error.to_string())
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
