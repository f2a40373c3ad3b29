//! Asks the components whether they accept the user's arguments and feature gates, and whether their release fits the data.
//!
//! With `--version`, a component parses its arguments and exits. A component is asked only if the user has given it arguments,
//! and a program that is missing or does not answer passes the check. The arguments are the same as at a start, including those
//! that k0s adds for a sole controller and for the emulation of the previous minor release.

use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use worker::host::executables::SearchPath;
use worker::host::instance::{self, Instance, RuntimeConfigSpec};
use worker::host::paths::Paths;
use worker::role;

use super::plan_with;
pub use crate::compat::run::check::programs::{controller, worker};
use crate::config::{Datastore, K0sConfig};
use crate::datastore::skew::Evidence;
use crate::operation::upgrade_record::UpgradeRecord;
use crate::plan::programs::Program;
use crate::plan::{KUBE_APISERVER, KUBE_CONTROLLER_MANAGER, KUBE_SCHEDULER, emulation, sole};
use crate::run::ControllerOptions;

const ANSWER_WITHIN: Duration = Duration::from_secs(60);

pub(crate) async fn of_controller(options: &ControllerOptions) -> Vec<String> {
    // A witness runs none of the components.
    if options.is_witness {
        return Vec::new();
    }
    let server = Program::ask(&options.paths, KUBE_APISERVER).await;
    let kubernetes = server.as_ref().and_then(|server| server.release).unwrap_or_default();
    let config = match options.is_only_controller() {
        true => sole::configured(&options.config, &options.disabled, kubernetes),
        false => options.config.clone(),
    };
    let mut problems = objections(options, &config).await;
    if let Some(server) = &server {
        if problems.is_empty() {
            problems = objections_to_emulation(options, &config, server).await.unwrap_or_default();
        }
        problems.extend(skew(options, server).await);
    }
    problems
}

/// Returns the errors that the components report for their arguments when they emulate the previous minor release. Returns `None`
/// if they accept the arguments, or if k0s would not use emulation at its next start.
async fn objections_to_emulation(
    options: &ControllerOptions,
    config: &K0sConfig,
    server: &Program,
) -> Option<Vec<String>> {
    // If k0s is running now, its next start may be the trial of a new release.
    let may_be_trial = running(options).is_some() || UpgradeRecord::is_on_trial(&options.paths);
    let has_peers = !options.is_only_controller() && !options.single;
    let minor = server.release?.minor.checked_sub(1).filter(|_| has_peers || may_be_trial)?;
    let problems = objections(options, &emulation::configured(config, Some(minor))).await;
    // The data is read last, because that may take long.
    if problems.is_empty() || release_of_data(options).await?.to_emulate(server, &config.spec.api).is_none() {
        return None;
    }
    let explained = |problem| {
        format!(
            "{problem}. The components emulate Kubernetes 1.{minor} until all controllers have the new release, so remove the \
             setting until the upgrade has finished"
        )
    };
    Some(problems.into_iter().map(explained).collect())
}

/// Finds the data's Kubernetes release in the running datastore, or else in the files of a stopped datastore. A database server
/// is not asked.
async fn release_of_data(options: &ControllerOptions) -> Option<Evidence> {
    let paths = &options.paths;
    if running(options).is_some()
        && let Ok(live) = Evidence::in_datastore(paths).await
    {
        return Some(live);
    }
    let foreign = Evidence::before_start(&options.datastore, paths).ok().filter(Evidence::exists);
    foreign.or_else(|| {
        let files = match &options.datastore {
            Datastore::Sqlite { file } => vec![file.clone(), format!("{}-wal", file.display()).into()],
            Datastore::Raft { .. } => {
                let rows = std::fs::read_dir(paths.database().with_extension("rows")).ok()?;
                rows.flatten().map(|file| file.path()).collect()
            }
            Datastore::Postgres(_) | Datastore::Mysql(_) | Datastore::ExternalEtcd(_) => return None,
        };
        Evidence::in_files(&files).ok()
    })
}

fn running(options: &ControllerOptions) -> Option<Box<RuntimeConfigSpec>> {
    match instance::of_running_instance(&options.paths) {
        // The run directory may belong to a k0s with another data directory, so compare the data directories.
        Ok(Instance::Running(running)) if running.k0s_vars.paths().data_dir == options.paths.data_dir => {
            Some(running)
        }
        _ => None,
    }
}

/// Returns the components' complaints about their arguments. `config` is the user's configuration with the additions of k0s.
async fn objections(options: &ControllerOptions, config: &K0sConfig) -> Vec<String> {
    let spec = &options.config.spec;
    let mut problems = Vec::new();
    for component in plan_with(options, config).stages.iter().flatten() {
        let name = component.name.as_str();
        let (section, given) = match name {
            KUBE_APISERVER => ("spec.api", spec.api.extra_args.len() + spec.api.raw_args.len()),
            KUBE_CONTROLLER_MANAGER => {
                let settings = &spec.controller_manager;
                let of_flag = &options.controller_manager_extra_args;
                (
                    "spec.controllerManager",
                    settings.extra_args.len() + settings.raw_args.len() + of_flag.len(),
                )
            }
            KUBE_SCHEDULER => {
                ("spec.scheduler", spec.scheduler.extra_args.len() + spec.scheduler.raw_args.len())
            }
            _ => continue,
        };
        if (given > 0 || spec.feature_gates_argument(name, None).is_some())
            && let Some(reason) = objection(&options.paths, name, &component.args).await
        {
            problems.push(format!("{name} refuses its arguments: {reason}; correct {section}.extraArgs, rawArgs or spec.featureGates"));
        }
    }
    problems
}

/// Compares kube-apiserver's release with the Kubernetes release of this machine's data, whether k0s is running or stopped.
async fn skew(options: &ControllerOptions, server: &Program) -> Option<String> {
    let mut evidence = Evidence::before_start(&options.datastore, &options.paths).ok()?;
    if let Some(running) = running(options)
        && let Ok(live) = Evidence::in_datastore(&options.paths).await
    {
        // Skip the check if only the running k0s has a `--bin-dir`. Without an installed service, `config validate` does not know
        // the `--bin-dir` of the next start.
        (options.paths.bin_dir.is_some() || running.k0s_vars.paths().bin_dir.is_none()).then_some(())?;
        evidence = live;
    }
    evidence.exists().then_some(())?;
    evidence.refusal_of_start(server, &options.config.spec.api)
}

pub(crate) async fn of_worker(options: &role::Config) -> Option<String> {
    let args: Vec<String> =
        options.kubelet.extra_args.iter().map(|(name, value)| format!("--{name}={value}")).collect();
    if args.is_empty() {
        return None;
    }
    let reason = objection(&options.paths, "kubelet", &args).await?;
    Some(format!("the kubelet refuses its arguments: {reason}; correct --kubelet-extra-args"))
}

async fn objection(paths: &Paths, name: &str, args: &[String]) -> Option<String> {
    let mut command = Command::new(SearchPath::of(paths).find(name).ok()?);
    // Pass `--version` twice: the user's arguments may override the first, or consume the second as a flag's value.
    command.arg("--version").args(args).arg("--version").env_clear().stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(ANSWER_WITHIN, command.output()).await.ok()?.ok()?;
    output.status.code().filter(|code| *code != 0)?;
    let said = String::from_utf8_lossy(&output.stderr);
    let line = said.lines().rfind(|line| !line.trim().is_empty())?;
    let reason = line
        .split_once(" err=")
        .map_or(line.trim_start_matches("Error: "), |(_, error)| error.trim_matches('"'));
    Some(reason.to_owned())
}
