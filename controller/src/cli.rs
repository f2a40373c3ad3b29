//! The command line, which has the same commands and flags as upstream k0s.
//!
//! Each command has one file below `cli/`, which turns its flags into one call of the library.
//!
//! Invariant: every command that exists works in full. Every error is printed as `Error: …` on stderr, with exit status 1.
//! Success has exit status 0.

// This module comes first, because its macros apply only to the modules that follow it.
#[macro_use]
mod output;

mod airgap;
mod backup;
mod certificate;
mod check;
mod completion;
mod config;
mod controller;
mod countdown;
mod ctr;
mod datastore;
mod etcd;
mod feature_gates;
mod fetch;
mod help;
mod history;
mod install;
mod instance;
mod kubeconfig;
mod kubectl;
mod last_failure;
mod logs;
mod needs;
mod process;
#[cfg(test)]
mod reference;
mod reset;
mod restart;
mod restore;
mod sandbox;
mod screen;
mod secrets_encrypt;
mod start;
mod status;
mod stop;
mod support_bundle;
mod sysinfo;
mod target;
mod token;
mod upgrade;
mod usage;
mod version;
mod witness;
mod worker;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::error::ErrorKind;
use clap::{
    ArgAction, ArgMatches, Args, Command as ClapCommand, CommandFactory, FromArgMatches, Parser, Subcommand,
};
use tracing::Level;

use self::output::print;
use self::screen::Screen;
use crate::run::NodeError;
use ::worker::host::causes::with_causes;
use ::worker::host::logs::{self as log, Console};
use ::worker::host::paths::{self, PathChoices};

/// Flags for which an empty value means the default, because scripts pass an empty value when a variable is unset. `--data-dir`
/// is not in this list, because `k0s reset` with an empty value would then delete the default directory.
const MAY_BE_EMPTY: [&str; 9] = [
    "--config",
    "--cri-socket",
    "--disable-components",
    "--kubelet-root-dir",
    "--labels",
    "--logging",
    "--status-socket",
    "--taints",
    "--token-file",
];

/// k0s: Kubernetes in one executable, with its own datastore
#[derive(Debug, Parser)]
#[command(name = "k0s", subcommand_required = true, arg_required_else_help = true, infer_subcommands = false)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a controller in the foreground: the Kubernetes control plane and its datastore
    #[command(visible_alias = "server")]
    Controller(Box<controller::Controller>),
    /// Run a worker in the foreground: join a cluster and run its pods
    Worker(Box<worker::Worker>),
    /// Run a temporary control plane for tests, or to browse a backup. It does not need root
    Sandbox(Box<sandbox::Sandbox>),
    /// Run kubectl with the administrator's credentials of the cluster on this machine
    // This variant exists only for the help text. `run` recognises the command earlier, and passes its arguments to kubectl.
    #[command(visible_alias = "kc", disable_help_flag = true)]
    Kubectl,
    /// Run ctr, the client of containerd, against this machine's containerd
    // Like `Kubectl`, this variant exists only for the help text.
    #[command(disable_help_flag = true)]
    Ctr,
    /// Print a kubeconfig for the administrator or for another user
    #[command(subcommand_required = true, arg_required_else_help = true)]
    Kubeconfig(kubeconfig::Kubeconfig),
    /// Create, validate and edit the configuration
    #[command(subcommand_required = true, arg_required_else_help = true)]
    Config {
        #[command(flatten)]
        flags: config::Flags,
        #[command(subcommand)]
        command: config::Config,
    },
    /// Manage the datastore: its members, alarms and space
    #[command(subcommand_required = true, arg_required_else_help = true)]
    Etcd(etcd::Etcd),
    /// Move the cluster's data to another storage, such as raft or PostgreSQL
    #[command(subcommand_required = true, arg_required_else_help = true)]
    Datastore(datastore::Datastore),
    /// Manage the tokens with which machines join the cluster
    #[command(subcommand_required = true, arg_required_else_help = true)]
    Token(token::Token),
    /// Older name of `config create`
    #[command(hide = true)]
    DefaultConfig(config::Flags),
    /// Older name of `config validate`
    #[command(hide = true, subcommand_required = true)]
    Validate {
        #[command(flatten)]
        flags: config::Flags,
        #[command(subcommand)]
        command: config::Validate,
    },
    /// Show whether this machine is ready, and list its problems
    Status(status::Status),
    /// Test the cluster from end to end: pods, network, DNS, logs and exec
    Check(check::Check),
    /// Run inside a test pod of `k0s check`
    #[command(hide = true, name = crate::health::check::in_pod::COMMAND)]
    CheckPod(check::InPod),
    /// Write this machine's state and logs to one archive, without secrets
    SupportBundle(support_bundle::SupportBundle),
    /// Show the log of k0s and its components
    Logs(logs::Logs),
    /// List and download the images for an air-gapped cluster
    #[command(subcommand_required = true, arg_required_else_help = true)]
    Airgap(airgap::Airgap),
    /// Install k0s as a systemd or OpenRC service
    #[command(subcommand_required = true, arg_required_else_help = true)]
    Install(install::Install),
    /// Start the service that `k0s install` has created
    Start(start::Start),
    /// Stop k0s on this machine. Pods keep running
    Stop(stop::Stop),
    /// Restart k0s on this machine, for example to apply a change of k0s.yaml. Pods keep running
    Restart(restart::Restart),
    /// Save the cluster's data, keys and configuration to one archive while the controller runs
    Backup(backup::Backup),
    /// Restore a backup into an empty data directory, or over a stopped cluster
    Restore(restore::Restore),
    /// Show earlier versions of Kubernetes objects, and undo changes and deletions
    #[command(subcommand_required = true, arg_required_else_help = true)]
    History(history::History),
    /// Manage the encryption of Secrets in the datastore
    #[command(subcommand_required = true, arg_required_else_help = true)]
    SecretsEncrypt(secrets_encrypt::SecretsEncrypt),
    /// List, renew and rotate certificates and CAs
    #[command(subcommand_required = true, arg_required_else_help = true)]
    Certificate(certificate::Certificate),
    /// Upgrade k0s on this machine, and roll back if the new release is not healthy
    Upgrade(upgrade::Upgrade),
    /// Download or build Kubernetes and the system images, if the k0s binary does not include them
    Fetch(fetch::Fetch),
    /// Uninstall k0s, and delete the cluster's data on this machine
    Reset(reset::Reset),
    /// Show whether this machine meets the requirements of k0s
    Sysinfo(sysinfo::Sysinfo),
    /// Print the version
    #[command(long_flag = "version")]
    Version(version::Version),
    /// Print a completion script for a shell
    Completion {
        /// The shell: bash, zsh, fish or powershell
        #[arg(hide_possible_values = true)]
        shell: completion::Shell,
    },
}

/// Flags that name the directories of a controller. They may also be given before a subcommand.
#[derive(Debug, Clone, Args)]
struct PathFlags {
    #[arg(long, global = true, value_name = "DIR", help = format!("Directory of the cluster's data, keys and logs [default: {}]", paths::DEFAULT_DATA_DIR))]
    data_dir: Option<PathBuf>,
    /// Directory of sockets and lock files [default: /run/k0s for root, else <data-dir>/run]
    #[arg(long, global = true, value_name = "DIR")]
    run_dir: Option<PathBuf>,
    /// Socket through which `k0s status` reaches the running k0s [default: <run-dir>/status.sock]
    #[arg(long, global = true, value_name = "FILE")]
    status_socket: Option<PathBuf>,
}

impl PathFlags {
    fn choices(self) -> PathChoices {
        let PathFlags { data_dir, run_dir, status_socket } = self;
        PathChoices { data_dir, run_dir, status_socket, bin_dir: None }
    }
}

/// Log level of a command.
#[derive(Debug, Clone, Copy, Args)]
struct LogFlags {
    /// Log at level info
    #[arg(short, long, global = true)]
    verbose: bool,
    /// Log at level debug
    #[arg(short, long, global = true)]
    debug: bool,
}

/// Log level of a long-running command. The default level of such a command is info.
#[derive(Debug, Clone, Copy, Args)]
struct LongRunningLogFlags {
    /// Also show the logs of the components on a terminal. With --verbose=false, show only warnings and errors
    #[arg(short, long, action = ArgAction::Set, value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", value_parser = usage::parse_bool)]
    verbose: Option<bool>,
    /// Log at level debug
    #[arg(short, long)]
    debug: bool,
}

fn level(verbose: bool, debug: bool) -> Level {
    match (debug, verbose) {
        (true, _) => Level::DEBUG,
        (false, true) => Level::INFO,
        (false, false) => Level::WARN,
    }
}

impl LogFlags {
    fn install(self) {
        log::install(Console::Short, level(self.verbose, self.debug));
    }
}

impl LongRunningLogFlags {
    fn install(self) {
        let shows_all = self.debug || self.verbose == Some(true);
        let console = if shows_all { Console::LongRunning } else { Console::Steps };
        log::install(console, level(self.verbose.unwrap_or(true), self.debug));
    }
}

pub fn main() -> ExitCode {
    let started = Instant::now();
    let arguments: Vec<OsString> = std::env::args_os().collect();
    let ended = run(arguments, started);
    if let Err(error) = &ended {
        log::keep_failure(&chain(error));
    }
    log::flush();
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            if console::end_soon() {
                eprintln!("Error: {}", chain(&error));
            }
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: Vec<OsString>, started: Instant) -> anyhow::Result<()> {
    // Do not reorder the arguments of kubectl and ctr, because they are passed on to these programs.
    let is_passed_on = kubectl::own_arguments(&arguments).or(ctr::own_arguments(&arguments)).is_some();
    let arguments = if is_passed_on { arguments } else { usage::command_first(arguments) };
    if let Some(kubectl_arguments) = kubectl::own_arguments(&arguments) {
        return kubectl::run(kubectl_arguments);
    }
    if let Some(ctr_arguments) = ctr::own_arguments(&arguments) {
        return ctr::run(ctr_arguments);
    }
    let arguments = usage::without_empty(&MAY_BE_EMPTY, arguments);
    let mut command = usage::as_upstream(Cli::command());
    let (cli, matches) = match parse(&mut command, &arguments) {
        Ok(parsed) => parsed,
        Err(error) => return help_or_error(&error, &command, &arguments),
    };
    let requirement = needs::check(&matches)?;
    let ended = match cli.command {
        Command::Controller(controller) => {
            last_failure::remember(controller.paths.clone().choices(), || controller.run(started))
        }
        Command::Worker(worker) => {
            last_failure::remember(worker.paths.clone().choices(), || worker.run(started))
        }
        Command::Sandbox(sandbox) => sandbox.run(started),
        Command::Kubectl | Command::Ctr => unreachable!("these arguments were recognised above"),
        Command::Kubeconfig(kubeconfig) => kubeconfig.run(),
        Command::Config { flags, command } => command.run(flags),
        Command::Etcd(etcd) => etcd.run(),
        Command::Token(token) => token.run(),
        Command::DefaultConfig(flags) => config::Config::Create { include_images: false }.run(flags),
        Command::Validate { flags, command: config::Validate::Config { config } } => {
            config::Config::Validate { config }.run(flags)
        }
        Command::Status(status) => status.run(),
        Command::Check(check) => check.run(),
        Command::CheckPod(pod) => pod.run(),
        Command::SupportBundle(bundle) => bundle.run(),
        Command::Logs(logs) => logs.run(),
        Command::Airgap(airgap) => airgap.run(),
        Command::Install(install) => install.run(&mut command, &arguments),
        Command::Start(start) => start.run(),
        Command::Stop(stop) => stop.run(),
        Command::Restart(restart) => restart.run(),
        Command::Backup(backup) => backup.run(),
        Command::Restore(restore) => restore.run(),
        Command::History(history) => history.run(),
        Command::Datastore(datastore) => datastore.run(),
        Command::SecretsEncrypt(secrets) => secrets.run(),
        Command::Certificate(certificate) => certificate.run(),
        Command::Upgrade(upgrade) => upgrade.run(),
        Command::Fetch(fetch) => fetch.run(),
        Command::Reset(reset) => reset.run(),
        Command::Sysinfo(sysinfo) => sysinfo.run(),
        Command::Version(version) => version.run(),
        Command::Completion { shell } => print(&completion::script(shell, Cli::command())),
    };
    ended.map_err(|error| requirement.explain(error))
}

fn parse(command: &mut ClapCommand, arguments: &[OsString]) -> Result<(Cli, ArgMatches), clap::Error> {
    let matches = command.try_get_matches_from_mut(arguments)?;
    Ok((Cli::from_arg_matches(&matches)?, matches))
}

/// Prints the help if it was requested. Any other parse error is returned without the usage text, as in upstream.
fn help_or_error(error: &clap::Error, command: &ClapCommand, arguments: &[OsString]) -> anyhow::Result<()> {
    let page = |screen: Option<Screen>| {
        let root = Cli::command();
        let (path, _) = usage::called(&root, arguments);
        help::page(root, &path, screen.unwrap_or(Screen::PLAIN))
    };
    match error.kind() {
        ErrorKind::DisplayHelp => output::print_page(&page(Screen::of(std::io::stdout()))),
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            output::write_stderr(page(Screen::of(std::io::stderr())).as_str());
            anyhow::bail!("a command is missing")
        }
        _ => anyhow::bail!("{}", usage::message(error, command, arguments)),
    }
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Builds a single-threaded runtime for a short-lived command.
fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the async runtime")
}

/// Runs a node until it is stopped.
fn long_running(node: impl Future<Output = Result<(), NodeError>>) -> anyhow::Result<()> {
    /// Decoding a CustomResourceDefinition recurses with large stack frames. Without optimization, the default of 2 MiB is too
    /// small for k0s's own definitions. Only the pages that are used take memory.
    const STACK_BYTES: usize = 16 << 20;
    // Use two threads, so that status requests and the supervision of components continue while one thread is busy. The datastore
    // has its own threads.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_stack_size(STACK_BYTES)
        .enable_all()
        .thread_keep_alive(Duration::MAX)
        .build()
        .context("cannot start the async runtime")?;
    // Start one blocking thread now, and keep it. If the pool has no thread and the system refuses to start one, tokio panics.
    runtime.spawn_blocking(|| ());
    let ended = runtime.block_on(node);
    // If the start of k0s was interrupted, a thread may still be reading the database. Exit without waiting for that thread.
    runtime.shutdown_background();
    Ok(ended?)
}

/// An error and its causes on one line, without repetitions.
fn chain(error: &anyhow::Error) -> String {
    with_causes(&**error)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Result<Cli, String> {
        let mut command = usage::as_upstream(Cli::command());
        let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let arguments = usage::without_empty(&MAY_BE_EMPTY, usage::command_first(arguments));
        parse(&mut command, &arguments).map(|(cli, _)| cli).map_err(|error| {
            match help_or_error(&error, &command, &arguments) {
                Ok(()) => "help".to_owned(),
                Err(error) => error.to_string(),
            }
        })
    }

    #[test]
    fn command_line_is_consistent() {
        usage::as_upstream(Cli::command()).debug_assert();
    }

    #[test]
    fn errors_are_in_upstreams_words_and_without_the_usage_text() {
        for (line, expected) in [
            ("k0s status --nope", "unknown flag: --nope"),
            ("k0s status --nope=1", "unknown flag: --nope"),
            ("k0s controller --singel", "unknown flag: --singel\n\nDid you mean this?\n\t--single\n"),
            ("k0s worker --token", "unknown flag: --token\n\nDid you mean this?\n\t--token-file\n"),
            ("k0s uninstall", "unknown command \"uninstall\" for \"k0s\"\n\nDid you mean this?\n\treset\n"),
            ("k0s status -x", "unknown shorthand flag: 'x' in -x"),
            ("k0s stop now", "unknown command \"now\" for \"k0s stop\""),
            ("k0s status nothing", "unknown command \"nothing\" for \"k0s status\""),
            (
                "k0s cotroller",
                "unknown command \"cotroller\" for \"k0s\"\n\nDid you mean this?\n\tcontroller\n",
            ),
            ("k0s certificate accept-ca", "required flag(s) \"token-file\" not set"),
            ("k0s config validate --config", "flag needs an argument: --config"),
            ("k0s history undo", "at least one of the flags in the group [at at-revision] is required"),
            (
                "k0s completion",
                "accepts 1 arg(s), received 0\nMissing argument SHELL: The shell: bash, zsh, fish or powershell\n\
                 Example: k0s completion bash | sudo tee /etc/bash_completion.d/k0s > /dev/null",
            ),
            (
                "k0s status components --max-count x",
                "invalid argument \"x\" for \"--max-count\" flag: invalid digit found in string",
            ),
            (
                "k0s status -o xml",
                "invalid argument \"xml\" for \"-o, --out\" flag: must be one of json, yaml",
            ),
            (
                "k0s stop --debug=maybe",
                "invalid argument \"maybe\" for \"-d, --debug\" flag: must be true or false",
            ),
            (
                "k0s completion tcsh",
                "invalid argument \"tcsh\" for \"k0s completion\": must be one of bash, zsh, fish, powershell",
            ),
        ] {
            assert_eq!(parsed(line).map(|_| ()).unwrap_err(), expected, "{line}");
        }
        for (line, name) in
            [("k0s kubeconfig create", "USER"), ("k0s restore", "FILE|TARGET"), ("k0s upgrade", "FILE|URL")]
        {
            let error = parsed(line).unwrap_err();
            assert!(
                error.starts_with(&format!("accepts 1 arg(s), received 0\nMissing argument {name}: ")),
                "{error}"
            );
        }
        assert_eq!(parsed("k0s kubeconfig create --help").map(|_| ()).unwrap_err(), "help");
        // k0sctl and other tools use these command lines.
        for line in [
            "k0s validate config --config k0s.yaml",
            "k0s default-config --data-dir a",
            "k0s config create --data-dir=a -d",
            "k0s config validate --data-dir a --config k0s.yaml",
        ] {
            parsed(line).unwrap();
        }
    }

    #[test]
    fn switches_take_a_value_and_a_repeated_flag_has_its_last_value() {
        let controller = |line: &str| match parsed(line).unwrap().command {
            Command::Controller(controller) => format!("{controller:?}"),
            other => panic!("{other:?}"),
        };
        let shown = controller(
            "k0s server --init-only=true --verbose=false -d --data-dir a -l etcd=debug --data-dir=b \
             --disable-components helm,coredns --disable-components autopilot -l kubelet=2",
        );
        for part in [
            "init_only: true",
            "verbose: Some(false)",
            "debug: true",
            "data_dir: Some(\"b\")",
            "coredns",
            "autopilot",
            "component: \"etcd\"",
            "component: \"kubelet\"",
        ] {
            assert!(shown.contains(part), "{part} in {shown}");
        }
        let shown = controller("k0s controller");
        for part in ["init_only: false", "verbose: None", "debug: false"] {
            assert!(shown.contains(part), "{part} in {shown}");
        }
        let shown = controller("k0s controller -vd --init-only --init-only=F");
        for part in ["init_only: false", "verbose: Some(true)", "debug: true"] {
            assert!(shown.contains(part), "{part} in {shown}");
        }
    }

    #[test]
    fn values_may_begin_with_a_dash_and_empty_ones_mean_the_default() {
        let shown = |line: &str| format!("{:?}", parsed(line).unwrap());
        for command in ["k0s controller", "k0s worker", "k0s install controller", "k0s install worker"] {
            assert_eq!(
                shown(&format!("{command} --kubelet-extra-args --node-ip=10.0.0.2 -d")),
                shown(&format!("{command} -d --kubelet-extra-args=--node-ip=10.0.0.2"))
            );
            // Two spaces in a row stand for an empty argument.
            let empty = "--cri-socket= --token-file  --labels= --taints= --kubelet-root-dir= --logging=";
            assert_eq!(shown(&format!("{command} {empty}")), shown(command));
            parsed(&format!("{command} --cidr-range 10.96.0.0/12 --taints=key")).unwrap();
        }
        parsed("k0s controller --kube-controller-manager-extra-args --v=2 --config= --disable-components=")
            .unwrap();
        assert!(parsed("k0s reset --data-dir=").is_err());
    }

    #[test]
    fn flags_may_stand_before_a_subcommand() {
        for line in [
            "k0s status --data-dir a -o json components",
            "k0s status components --data-dir a -o json",
            "k0s kubeconfig --data-dir a -v admin",
            "k0s kubeconfig admin --data-dir a -v",
            "k0s --data-dir a -v kubeconfig admin",
            "k0s --data-dir=a status -o json",
        ] {
            let shown = format!("{:?}", parsed(line).unwrap().command);
            assert!(shown.contains("data_dir: Some(\"a\")"), "{line}: {shown}");
            assert!(shown.contains("out: Some(Json)") || shown.contains("verbose: true"), "{line}: {shown}");
        }
    }

    #[test]
    fn a_sandbox_takes_the_flags_of_a_backup_only_with_a_backup() {
        for flag in ["--s3-endpoint=a", "--s3-path-style", "--s3-use-metadata-service", "--allow-unencrypted"]
        {
            assert!(parsed(&format!("k0s sandbox {flag}")).unwrap_err().contains("from"), "{flag}");
            parsed(&format!("k0s sandbox --from a {flag}")).unwrap();
        }
        parsed("k0s sandbox").unwrap();
    }

    #[test]
    fn the_version_is_a_flag_too_and_lifetimes_may_be_days() {
        assert!(matches!(parsed("k0s --version").unwrap().command, Command::Version(_)));
        let with =
            |lifetime| format!("{:?}", parsed(&format!("k0s token create --expiry {lifetime}")).unwrap());
        assert_eq!(with("7d"), with("168h"));
    }
}
