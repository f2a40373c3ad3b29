//! `k0s config edit` and `k0s config status`, which run kubectl on the ClusterConfig object and its events.
//!
//! The object exists only with dynamic configuration. These commands ask the cluster whether it has that kind of object, because
//! KUBECONFIG may name a cluster on other machines.

use std::process::Stdio;

use anyhow::{Context, bail};
use worker::status::Status;

use crate::cli::instance::{Located, Role};
use crate::cli::{kubectl, usage};

const KIND: &str = "clusterconfigs.k0s.k0sproject.io";

pub fn edit(located: &Located) -> anyhow::Result<()> {
    if let Some(reason) = why_absent(located)? {
        bail!("there is nothing to edit, because {reason}");
    }
    kubectl::become_it(kubectl::command(located, &["-n", "kube-system", "edit", KIND, "k0s"])?)
}

pub fn status(located: &Located, output: Option<String>) -> anyhow::Result<()> {
    if let Some(reason) = why_absent(located)? {
        eprintln!("the cluster has no configuration object, because {reason}");
    }
    let mut command = kubectl::command(
        located,
        &["-n", "kube-system", "get", "events", "--field-selector=involvedObject.name=k0s"],
    )?;
    command.args(output.map(|output| format!("--output={output}")));
    kubectl::become_it(command)
}

/// Returns the reason and the remedy if the cluster has no ClusterConfig kind. If the cluster cannot be asked, this returns
/// `None`, and the next run of kubectl reports the error.
fn why_absent(located: &Located) -> anyhow::Result<Option<String>> {
    let arguments = ["get", "customresourcedefinition", KIND, "--ignore-not-found", "--output=name"];
    let listed =
        kubectl::command(located, &arguments)?.stdin(Stdio::null()).output().context("cannot run kubectl")?;
    if !listed.status.success() || !listed.stdout.is_empty() {
        return Ok(None);
    }
    let own = located.ask_briefly::<Status>("/status").filter(|_| located.role() == Some(Role::Controller));
    let file = match own {
        Some(own) if usage::is_on(&own.args, "--enable-dynamic-config") => {
            return Ok(Some(
                "the controllers have not created the object yet: repeat this command in a moment".to_owned(),
            ));
        }
        Some(_) => located.config_file().display().to_string(),
        None => "k0s.yaml".to_owned(),
    };
    Ok(Some(format!(
        "dynamic configuration is not enabled: write the settings to {file} on each controller and restart k0s there, or start the \
         controllers with --enable-dynamic-config"
    )))
}
