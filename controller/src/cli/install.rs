//! `k0s install`: makes k0s a service of this machine.
//!
//! The service gets the flags that were given, so every flag of `k0s controller` and `k0s worker` works here without being
//! listed.
//!
//! Invariant: flags and configurations that the service could not start with are refused before anything is written. The join
//! token may be provided later, as is usual when building machine images.

use std::any::TypeId;
use std::env::VarError;
use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, Subcommand};
use worker::host::executables::installed_file;
use worker::host::files;
use worker::preflight::{self, Roles};
use worker::role;

use super::controller::{Controller, refuse};
use super::screen::Tone;
use super::worker::Worker;
use super::{LogFlags, output, start, usage};
use crate::config::Datastore;
use crate::join::entry::TokenSource;
use crate::machine::service::{self, Definition, Role, Service, users};
use crate::run::{ControllerOptions, check};

/// Time that the service manager gives k0s to stop. k0s limits its own stop to about 40 s.
const STOP_WITHIN: Duration = Duration::from_secs(120);

#[derive(Debug, Args)]
pub struct Install {
    #[command(subcommand)]
    role: InstallRole,
    /// Replace the service if it is already installed
    #[arg(long, global = true)]
    force: bool,
    /// Set an environment variable for the service. Without a value, it is copied from the current environment
    #[arg(short, long = "env", global = true, value_name = "NAME[=VALUE]")]
    environment: Vec<String>,
    /// Start the service after installing it, or restart it if it is running
    #[arg(long, global = true)]
    start: bool,
}

#[derive(Debug, Subcommand)]
enum InstallRole {
    /// Install a controller as a service, with the same flags as `k0s controller`
    #[command(alias = "server")]
    Controller(Box<Controller>),
    /// Install a worker as a service, with the same flags as `k0s worker`
    Worker(Box<Worker>),
}

impl Install {
    /// Installs the service. `command` is the parser of this process's command line, and `arguments` are its arguments.
    pub fn run(self, command: &mut Command, arguments: &[OsString]) -> anyhow::Result<()> {
        ensure!(super::is_root(), "this command must be run as root");
        let environment = self.environment.iter().map(|given| variable(given)).collect::<Result<_, _>>()?;
        files::use_usual_umask();
        LogFlags { verbose: false, debug: false }.install();
        let arguments = service_arguments(command, arguments)?;
        let executable = installed_file().context("cannot find the path of the k0s binary")?;
        let (controller, worker) = match self.role {
            InstallRole::Controller(controller) => (Some(controller.options(Instant::now())?), None),
            InstallRole::Worker(worker) => (None, Some(worker.options(Instant::now())?.role)),
        };
        let mut needed_paths = Vec::new();
        if let Some(options) = &controller {
            needed_paths.extend([options.paths.data_dir.clone(), options.paths.database_dir()]);
            // Without its configuration, a controller would start with the defaults.
            needed_paths.extend(options.config_file.clone());
            if let Datastore::Sqlite { file } = &options.datastore {
                needed_paths.push(file.clone());
            }
        }
        let node = worker.as_ref().or(controller.as_ref().and_then(|options| options.worker.as_ref()));
        if let Some(node) = node {
            needed_paths.extend([
                node.paths.data_dir.clone(),
                node.paths.containerd_dir(),
                node.kubelet.root_dir.clone(),
            ]);
        }
        let api_server_stop = controller.as_ref().and_then(|options| options.api_server_stop_timeout);
        let definition = Definition {
            role: if controller.is_some() { Role::Controller } else { Role::Worker },
            executable,
            arguments,
            environment,
            needed_paths,
            stop_within: STOP_WITHIN + api_server_stop.unwrap_or_default(),
        };
        let service = Service::installable(&definition, self.force)?;
        check_start(&definition, controller.as_ref(), node)?;
        let paths = controller.as_ref().map(|options| &options.paths).or(node.map(|node| &node.paths));
        let has_control_plane = controller.as_ref().is_some_and(|options| !options.is_witness);
        // Skip the check of the programs on a witness without pods, because such a witness runs no program besides k0s.
        let paths = paths.filter(|_| has_control_plane || node.is_some());
        if let Some(doubt) = paths.and_then(|paths| check::machine::doubts(paths, has_control_plane)) {
            tracing::warn!("the service will not start until this problem is fixed: {doubt}");
        }

        if let Some(options) = controller {
            users::create(&options.config.spec.install_config.users, &options.paths.data_dir)?;
        }
        service.install(&definition)?;
        output::tell(|page| {
            page.sentences(&[
                Tone::Good.of(format!("Installed the service {}.", service.role.service_name())),
                Tone::Plain
                    .of(format!("It is defined in {}, and starts at every boot.", service.file().display())),
            ]);
            // A running service keeps its old definition until it starts again.
            match (self.start, service.is_active()) {
                (true, _) => {}
                (false, Ok(true)) => {
                    page.next_steps(&[("k0s restart", "Apply the new flags to the running k0s")])
                }
                (false, _) => page.next_steps(&[("k0s start", "Start k0s now")]),
            }
        });
        if self.start { start::afresh(service) } else { Ok(()) }
    }
}

/// Refuses a service that could not start on this machine. `node` has the options of its worker role.
fn check_start(
    definition: &Definition,
    controller: Option<&ControllerOptions>,
    node: Option<&role::Config>,
) -> anyhow::Result<()> {
    let of_variable =
        definition.environment.iter().rfind(|(name, value)| name == "K0S_TOKEN" && !value.is_empty());
    let of_file =
        service::value(&definition.arguments, "token-file").map(|file| TokenSource::File(file.into()));
    ensure!(
        of_file.is_none() || of_variable.is_none(),
        "you can only pass one token source: --token-file or the variable K0S_TOKEN"
    );
    let token = of_file.or(of_variable.map(|(_, token)| TokenSource::Text(token.clone().into())));
    let runtime = super::runtime()?;
    let mut problems = Vec::new();
    let paths = match (controller, node) {
        (Some(options), _) => {
            let settings = check::of_settings(options);
            settings.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
            problems.extend(settings.errors);
            problems.extend(runtime.block_on(check::machine::of_controller(options, token.as_ref())));
            problems.extend(runtime.block_on(check::programs::of_controller(options)));
            &options.paths
        }
        (None, Some(node)) => {
            problems.extend(check::machine::worker(&node.paths, token.as_ref()));
            &node.paths
        }
        (None, None) => unreachable!("a service is a controller or a worker"),
    };
    problems.extend(node.and_then(|node| runtime.block_on(check::programs::of_worker(node))));
    let ignore = service::value(&definition.arguments, "ignore-pre-flight-checks")
        .is_some_and(|value| usage::parse_bool(&value) == Ok(true));
    let roles =
        Roles { controller: controller.is_some_and(|options| !options.is_witness), worker: node.is_some() };
    // Print warnings only on a terminal. Scripts treat any output as a failure, and the service logs the warnings when it starts.
    let examined = preflight::examine(roles, &paths.data_dir, preflight::Scope::Start);
    if std::io::stderr().is_terminal() || examined.iter().any(preflight::Finding::is_failure) {
        problems.extend(
            preflight::before_start(roles, &paths.data_dir, ignore).err().map(|error| error.to_string()),
        );
    }
    refuse(&problems).context("the service would fail to start, so it was not installed")
}

fn variable(given: &str) -> anyhow::Result<(String, String)> {
    let (name, value) = match given.split_once('=') {
        Some((name, value)) => (name, value.to_owned()),
        None => match std::env::var(given) {
            Err(VarError::NotPresent) => (given, String::new()),
            value => (given, value.with_context(|| format!("--env {given}"))?),
        },
    };
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    ensure!(
        name.starts_with(|c: char| !c.is_ascii_digit()) && name.chars().all(is_name),
        "--env: {name:?} is not a valid variable name"
    );
    Ok((name.to_owned(), value))
}

/// The role's command with the flags that were given, as `--flag=value` and with absolute paths.
fn service_arguments(command: &mut Command, arguments: &[OsString]) -> anyhow::Result<Vec<String>> {
    let matches = command.try_get_matches_from_mut(arguments).context("cannot read the flags again")?;
    let (role, given) = matches
        .subcommand_matches("install")
        .and_then(ArgMatches::subcommand)
        .context("cannot find the flags of the service")?;
    let role = command.find_subcommand(role).context("cannot find the flags of the service")?;
    let mut words = vec![role.get_name().to_owned()];
    for arg in role.get_arguments() {
        let id = arg.get_id().as_str();
        if given.value_source(id) != Some(ValueSource::CommandLine) {
            continue;
        }
        let Some(flag) = arg.get_long() else {
            bail!(
                "every user of this machine can read a service's arguments: put the token into a file and use --token-file"
            );
        };
        let values: Vec<String> = given
            .get_raw(id)
            .into_iter()
            .flatten()
            .map(|value| written(arg, value.to_str().with_context(|| format!("--{flag} is not UTF-8"))?))
            .collect::<anyhow::Result<_>>()?;
        match arg.get_value_delimiter() {
            Some(delimiter) => words.push(format!("--{flag}={}", values.join(&delimiter.to_string()))),
            None => words.extend(values.into_iter().map(|value| format!("--{flag}={value}"))),
        }
    }
    Ok(words)
}

fn written(arg: &Arg, value: &str) -> anyhow::Result<String> {
    if arg.get_value_parser().type_id() != TypeId::of::<PathBuf>() {
        return Ok(value.to_owned());
    }
    ensure!(value != "-", "a service has no standard input: name a file instead of -");
    let path = std::path::absolute(value).with_context(|| format!("not a usable path: {value:?}"))?;
    path.into_os_string().into_string().ok().context("the working directory's path is not UTF-8")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::super::Cli;
    use super::*;

    fn arguments_of(line: &str) -> anyhow::Result<Vec<String>> {
        let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        service_arguments(&mut usage::as_upstream(Cli::command()), &arguments)
    }

    #[test]
    fn service_gets_the_flags_that_were_given_with_absolute_paths() {
        let here = std::env::current_dir().unwrap();
        let arguments = arguments_of(
            "k0s install --force controller --data-dir d -c /k0s.yaml --init-only -l kubelet=1 --disable-components \
             helm,coredns -e A=b --start",
        );
        let expected = [
            "controller".to_owned(),
            format!("--data-dir={}", here.join("d").display()),
            "--config=/k0s.yaml".to_owned(),
            "--logging=kubelet=1".to_owned(),
            "--disable-components=helm,coredns".to_owned(),
            "--init-only=true".to_owned(),
        ];
        assert_eq!(arguments.unwrap(), expected);
        assert!(arguments_of("k0s install controller --config -").is_err());
        let error = arguments_of("k0s install controller TOKEN").unwrap_err().to_string();
        assert!(error.ends_with("use --token-file") && !error.contains("TOKEN"), "{error}");
    }

    #[test]
    fn variables_are_given_with_a_value_or_copied_from_the_environment() {
        assert_eq!(variable("A=b=c").unwrap(), ("A".to_owned(), "b=c".to_owned()));
        assert_eq!(variable("PATH").unwrap().1, std::env::var("PATH").unwrap());
        assert_eq!(variable("K0S_NOT_SET").unwrap(), ("K0S_NOT_SET".to_owned(), String::new()));
        assert!(variable("a b=c").is_err() && variable("=c").is_err() && variable("1A=b").is_err());
    }
}
