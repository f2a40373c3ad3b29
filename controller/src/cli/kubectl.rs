//! `k0s kubectl`: the real kubectl with the credentials of the cluster on this machine.
//!
//! Invariant: kubectl gets its arguments as they were typed, except for `--data-dir` and `--run-dir`, which are flags of k0s. The
//! k0s process is replaced by kubectl, so the signals, the terminal and the exit status are kubectl's. Running k0s through a link
//! named `kubectl` has the same effect.

mod connection;

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail, ensure};
use worker::host::executables::{LAUNCHED_FROM, SearchPath};
use worker::host::files;
use worker::host::paths::PathChoices;

use self::connection::Connects;
use super::instance::{self, Located};
use super::needs;

const KUBECONFIG: &str = "KUBECONFIG";

/// Returns the arguments for kubectl, if the command is `k0s kubectl` or `k0s kc`, or if k0s was started under kubectl's name.
pub fn own_arguments(arguments: &[OsString]) -> Option<&[OsString]> {
    let name = arguments.first().and_then(|program| Path::new(program).file_name())?;
    if name == "kubectl" || name == "k0s-kubectl" {
        return Some(&arguments[1..]);
    }
    let command = arguments.get(1)?;
    (command == "kubectl" || command == "kc").then(|| &arguments[2..])
}

pub fn run(arguments: &[OsString]) -> anyhow::Result<()> {
    let (choices, arguments) = split(arguments)?;
    if plugin_lacks_kubectl(&arguments, &std::env::var_os("PATH").unwrap_or_default()) {
        eprintln!(
            "warning: plugins may call kubectl, which is not in PATH. You can use k0s as a drop-in replacement: link it as /usr/local/bin/kubectl"
        );
    }
    become_it(command(&instance::locate(choices)?, &arguments)?)
}

fn plugin_lacks_kubectl(arguments: &[OsString], path: &OsStr) -> bool {
    let has = |program: &str| std::env::split_paths(path).any(|dir| dir.join(program).is_file());
    let is_plugin =
        |command: &OsString| has(&format!("kubectl-{}", command.to_string_lossy().replace('-', "_")));
    arguments.first().is_some_and(is_plugin) && !has("kubectl")
}

/// Prepares a run of kubectl, or explains why kubectl would not be able to reach the cluster of this machine.
pub fn command(located: &Located, arguments: &[impl AsRef<OsStr>]) -> anyhow::Result<Command> {
    let arguments: Vec<OsString> = arguments.iter().map(OsString::from).collect();
    let has_own = arguments.iter().take_while(|a| *a != "--").any(|a| is_flag(a, "--kubeconfig"));
    let uses_ours = !has_own && std::env::var_os(KUBECONFIG).is_none_or(|value| value.is_empty());
    let kubeconfig = uses_ours.then(|| kubeconfig_for(&arguments, located)).transpose()?;
    let mut command = Command::new(SearchPath::of(&located.paths).find("kubectl")?);
    if let Some(kubeconfig) = kubeconfig {
        // Pass the kubeconfig as an environment variable, so that kubectl's plugins get it too.
        command.env(KUBECONFIG, kubeconfig);
    }
    command.env_remove(LAUNCHED_FROM).args(arguments);
    Ok(command)
}

/// Replaces this process with kubectl.
pub fn become_it(mut command: Command) -> anyhow::Result<()> {
    let error = command.exec();
    Err(error).with_context(|| format!("cannot run {}", command.get_program().display()))
}

/// Returns the administrator's kubeconfig if it passes [`check_kubeconfig`]. Otherwise, a command that needs no cluster gets an
/// empty kubeconfig. It must not get the untrusted file, because kubectl reads its kubeconfig for every command, and
/// [`Connects::of`] only guesses which commands need a cluster.
fn kubeconfig_for(arguments: &[OsString], located: &Located) -> anyhow::Result<PathBuf> {
    let connects = Connects::of(arguments);
    if let Err(error) = check_kubeconfig(located) {
        return if connects == Connects::Never { Ok("/dev/null".into()) } else { Err(error) };
    }
    if matches!(connects, Connects::Always | Connects::AndReportsFailure) && connection::is_api_down(located)
    {
        let reason = needs::obstacle_to_kubectl(located).unwrap_or_else(|| {
            format!("the Kubernetes API accepts no connections: `k0s status{}` shows why", located.flags())
        });
        ensure!(connects == Connects::AndReportsFailure, reason);
        eprintln!("Warning: {reason}");
    }
    Ok(located.paths.admin_kubeconfig())
}

/// Checks that the administrator's kubeconfig exists and can be trusted. Without a kubeconfig, kubectl would try localhost:8080
/// and complain about that. A kubeconfig that another user wrote could run that user's programs as root.
fn check_kubeconfig(located: &Located) -> anyhow::Result<()> {
    let kubeconfig = located.paths.admin_kubeconfig();
    let metadata = match File::open(&kubeconfig).and_then(|file| file.metadata()) {
        Err(error) => match needs::obstacle_to_kubectl(located) {
            Some(reason) => bail!(reason),
            None => return Err(error).with_context(|| format!("cannot read {}", kubeconfig.display())),
        },
        Ok(metadata) => metadata,
    };
    let uid = metadata.uid();
    ensure!(
        files::is_trusted(&metadata),
        "the cluster in {} belongs to uid {uid}: run this command as that user, with `sudo -u '#{uid}'`",
        located.paths.data_dir.display()
    );
    Ok(())
}

/// Takes the flags of k0s out of the arguments of another program.
pub fn split(arguments: &[OsString]) -> anyhow::Result<(PathChoices, Vec<OsString>)> {
    let mut choices = PathChoices::default();
    let mut rest = Vec::new();
    let mut arguments = arguments.iter();
    while let Some(argument) = arguments.next() {
        if argument == "--" {
            rest.push(argument.clone());
            break;
        }
        let (flag, place) = if is_flag(argument, "--data-dir") {
            ("--data-dir", &mut choices.data_dir)
        } else if is_flag(argument, "--run-dir") {
            ("--run-dir", &mut choices.run_dir)
        } else {
            rest.push(argument.clone());
            continue;
        };
        let value = match argument.as_bytes().strip_prefix(format!("{flag}=").as_bytes()) {
            Some(value) => OsString::from_vec(value.to_vec()),
            None => match arguments.next() {
                Some(value) => value.clone(),
                None => bail!("{flag} needs a directory"),
            },
        };
        *place = Some(value.into());
    }
    rest.extend(arguments.cloned());
    Ok((choices, rest))
}

/// True if the argument is `--flag` or `--flag=value`.
fn is_flag(argument: &OsStr, flag: &str) -> bool {
    let rest = argument.as_bytes().strip_prefix(flag.as_bytes());
    rest.is_some_and(|rest| rest.is_empty() || rest[0] == b'=')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<OsString> {
        text.split_whitespace().map(OsString::from).collect()
    }

    #[test]
    fn kubectl_is_recognised_by_command_and_by_name() {
        let own = |text: &str| own_arguments(&words(text)).map(<[OsString]>::to_vec);
        assert_eq!(own("k0s kubectl get ns"), Some(words("get ns")));
        assert_eq!(own("/usr/bin/k0s kc get ns"), Some(words("get ns")));
        assert_eq!(own("/usr/bin/kubectl get ns"), Some(words("get ns")));
        assert_eq!(own("k0s-kubectl kc"), Some(words("kc")));
        assert_eq!(own("k0s status"), None);
        assert_eq!(own("k0s"), None);
    }

    #[test]
    fn only_k0s_own_flags_are_taken_and_not_after_two_dashes() {
        let (choices, rest) =
            split(&words("--data-dir /d exec p --run-dir=/r -it -- ls --data-dir x --help")).unwrap();
        assert_eq!(choices.data_dir.unwrap(), Path::new("/d"));
        assert_eq!(choices.run_dir.unwrap(), Path::new("/r"));
        assert_eq!(rest, words("exec p -it -- ls --data-dir x --help"));
        assert!(split(&words("get ns --data-dir")).is_err());
        assert_eq!(split(&words("--data-directory x")).unwrap().1, words("--data-directory x"));
    }

    #[test]
    fn only_a_plugin_misses_kubectl() {
        let dir = tempfile::tempdir().unwrap();
        let lacks = |command: &str| plugin_lacks_kubectl(&[command.into()], dir.path().as_os_str());
        File::create(dir.path().join("kubectl-node_shell")).unwrap();
        assert!(lacks("node-shell") && !lacks("get"));
        File::create(dir.path().join("kubectl")).unwrap();
        assert!(!lacks("node-shell"));
    }
}
