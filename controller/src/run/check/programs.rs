//! Asks the components whether they accept the user's arguments and feature gates, and whether their release fits the data.
//!
//! With `--version`, a component parses its arguments and exits. A component is asked only if the user has given it any, and a program
//! that is missing or does not answer has no objection.

use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use worker::host::executables::SearchPath;
use worker::host::instance::{self, Instance};
use worker::host::paths::Paths;
use worker::role;

use super::plan_of;
pub use crate::compat::run::check::programs::{controller, worker};
use crate::datastore::skew::Evidence;
use crate::plan::programs::Program;
use crate::plan::{KUBE_APISERVER, KUBE_CONTROLLER_MANAGER, KUBE_SCHEDULER};
use crate::run::ControllerOptions;

const ANSWER_WITHIN: Duration = Duration::from_secs(60);

pub(crate) async fn of_controller(options: &ControllerOptions) -> Vec<String> {
    let spec = &options.config.spec;
    let mut problems = Vec::new();
    for component in plan_of(options).stages.iter().flatten() {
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
    problems.extend(skew(options).await);
    problems
}

/// Compares kube-apiserver with the data of the k0s that runs here, or that has run here.
async fn skew(options: &ControllerOptions) -> Option<String> {
    let mut evidence = Evidence::before_start(&options.datastore, &options.paths).ok()?;
    // The run directory may be that of a cluster with another data directory.
    if let Ok(Instance::Running(running)) = instance::of_running_instance(&options.paths)
        && running.k0s_vars.paths().data_dir == options.paths.data_dir
        && let Ok(live) = Evidence::in_datastore(&options.paths).await
    {
        // Without a service, `config validate` does not know the `--bin-dir` of the next start.
        (options.paths.bin_dir.is_some() || running.k0s_vars.paths().bin_dir.is_none()).then_some(())?;
        evidence = live;
    }
    evidence.exists().then_some(())?;
    evidence.refusal_of_start(&Program::ask(&options.paths, KUBE_APISERVER).await?, &options.config.spec.api)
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
    // Twice: the user's arguments may overrule the first, or take the second for a value.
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
