//! `k0s completion`: prints a script that completes the commands, the flags and their values.
//!
//! clap generates most of each script. The files in `completion/` add what clap cannot know: after `k0s kubectl`, they ask
//! kubectl's hidden command `__complete` for the candidates.

use clap::builder::PossibleValuesParser;
use clap::{Arg, Command, ValueEnum, ValueHint};

use crate::config::StorageType;
use crate::plan::{DISABLEABLE, log_levels};

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Shell {
    Bash,
    Zsh,
    Fish,
    Powershell,
}

pub fn script(shell: Shell, root: Command) -> String {
    let mut root = with_values(root);
    let mut generated = |shell: clap_complete::Shell| {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut root, "k0s", &mut script);
        String::from_utf8(script).expect("the help is UTF-8")
    };
    // Our shell function takes the name of the generated function, because the script registers that name with the shell.
    let wrapped =
        |script: String, own: &str| script.replacen("_k0s() {", &format!("{own}\n_k0s_generated() {{"), 1);
    match shell {
        Shell::Bash => wrapped(generated(clap_complete::Shell::Bash), include_str!("completion/k0s.bash")),
        Shell::Zsh => wrapped(generated(clap_complete::Shell::Zsh), include_str!("completion/k0s.zsh")),
        Shell::Fish => generated(clap_complete::Shell::Fish) + include_str!("completion/k0s.fish"),
        Shell::Powershell => generated(clap_complete::Shell::PowerShell),
    }
}

/// Tells clap the values of the arguments that have parsers of their own. The result is only used to generate scripts.
fn with_values(command: Command) -> Command {
    let describe = |argument: Arg| {
        if !argument.get_action().takes_values() || !argument.get_possible_values().is_empty() {
            return argument;
        }
        let name =
            argument.get_value_names().and_then(<[_]>::first).map(ToString::to_string).unwrap_or_default();
        let hint = match values(argument.get_long().unwrap_or(argument.get_id().as_str()), &name) {
            Some(values) => {
                return argument.default_value(None::<&str>).value_parser(PossibleValuesParser::new(values));
            }
            None if name == "DIR" => ValueHint::DirPath,
            None if ["FILE", "PATH", "TARGET", "COMMAND"].iter().any(|path| name.contains(path)) => {
                ValueHint::AnyPath
            }
            None if argument.get_value_hint() == ValueHint::Unknown && !argument.is_positional() => {
                ValueHint::Other
            }
            None => return argument,
        };
        argument.value_hint(hint)
    };
    command.mut_args(describe).mut_subcommands(with_values)
}

fn values(argument: &str, value_name: &str) -> Option<Vec<String>> {
    let owned = |values: &[&str]| values.iter().map(ToString::to_string).collect();
    let levels = log_levels::DEFAULTS.iter();
    Some(match (argument, value_name) {
        ("role", _) => owned(&["worker", "controller"]),
        ("storage", _) => StorageType::ALL.iter().map(|kind| kind.as_str().to_owned()).collect(),
        ("disable-components", _) => owned(&DISABLEABLE),
        ("iptables-mode", _) => owned(&["auto", "nft", "legacy"]),
        ("platform", _) => owned(&["linux/amd64", "linux/arm64", "linux/arm"]),
        ("output", "FORMAT") => owned(&["json", "yaml"]),
        ("logging", _) => levels.map(|(component, level)| format!("{component}={level}")).collect(),
        ("component", _) => {
            levels.map(|(component, _)| *component).chain(["k0s"]).map(str::to_owned).collect()
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;
    use std::fs;

    use clap::CommandFactory;

    use super::super::{Cli, parse, usage};
    use super::*;

    /// Returns the completions that bash offers at the end of `line`. A shell function stands in for k0s, and answers like kubectl's
    /// `__complete`.
    fn offered(line: &str) -> Vec<String> {
        const PRESS_TAB: &str = r#"
            k0s() {
                case "$*" in
                    'kubectl __complete ge') printf 'get\tDisplay resources\n:4\n' ;;
                    'kubectl __complete get --namespace=k') printf 'default\nkube-system\n:4\n' ;;
                    'kubectl __complete get role system:') printf 'system:node\n:4\n' ;;
                    'kubectl __complete apply -f ') printf 'json\nyaml\n:8\n' ;;
                esac
            }
            . ./script
            COMP_LINE=$1 COMP_POINT=${#1}
            shift
            COMP_WORDS=("$@") COMP_CWORD=$(($# - 1))
            "$(complete -p k0s | sed 's/.*-F \([^ ]*\).*/\1/')" k0s "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"
            echo "${COMPREPLY[*]}"
        "#;
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("script"), script(Shell::Bash, Cli::command())).unwrap();
        // bash also splits words at these characters.
        let words = line.replace('=', " = ").replace(':', " : ");
        let mut bash = std::process::Command::new("bash");
        let output =
            bash.args(["-c", PRESS_TAB, "bash", line]).args(words.split(' ')).current_dir(&dir).output();
        String::from_utf8(output.unwrap().stdout).unwrap().split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn bash_completes_values_and_asks_kubectl() {
        for (line, expected) in [
            ("k0s token create --role ", "worker controller"),
            ("k0s token create --role=c", "controller"),
            ("k0s install controller --storage p", "postgres"),
            ("k0s controller --disable-components helm,cor", "helm,coredns"),
            ("k0s controller --config ", "script"),
            ("k0s token create --expiry ", ""),
            ("k0s logs kubel", "kubelet"),
            ("k0s kubectl ge", "get"),
            ("k0s kc get --namespace=k", "kube-system"),
            ("k0s kubectl get role system:", "node"),
            ("k0s kubectl apply -f ", ""),
        ] {
            assert_eq!(offered(line).join(" "), expected, "{line}");
        }
    }

    #[test]
    fn the_parser_accepts_the_offered_values() {
        for (command, flag) in [
            ("token create", "role"),
            ("controller", "storage"),
            ("controller", "disable-components"),
            ("controller", "logging"),
            ("worker", "iptables-mode"),
            ("airgap list-images", "platform"),
        ] {
            for value in values(flag, "").unwrap() {
                let line = format!("k0s {command} --{flag} {value}");
                let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
                parse(&mut usage::as_upstream(Cli::command()), &arguments).expect(&line);
            }
        }
    }

    #[test]
    fn every_shell_gets_a_script() {
        for shell in Shell::value_variants() {
            let script = script(*shell, Cli::command());
            assert!(script.contains("kubeconfig"));
            assert_eq!(script.contains("kubectl __complete"), !matches!(shell, Shell::Powershell));
        }
    }
}
