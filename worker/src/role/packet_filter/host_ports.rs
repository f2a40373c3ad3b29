//! Finds running pods whose host ports have no rules, and runs the plugin `portmap` to add the rules again. The pods keep running.
//!
//! The runtime caches the input and the result of each pod's CNI call in a file. The call is repeated with the input from that file.

use std::ffi::OsStr;
use std::fs;
use std::process::Stdio;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;
use tower::BoxError;

use super::{ANSWER_WITHIN, PacketFilter};
use crate::role::containerd::client::Container;
use crate::role::network::Family;

const RESULTS: &str = "/var/lib/cni/results";
const PLUGINS: &str = "/opt/cni/bin";
/// The iptables chain that has a rule for each pod with host ports. The rule contains the pod's sandbox id.
const CHAIN: &str = "CNI-HOSTPORT-DNAT";

pub(super) struct Pod<'a> {
    container: &'a Container,
    cached: Value,
    /// The input of `portmap`.
    settings: Value,
}

pub(super) async fn lost<'a>(
    filter: &PacketFilter,
    containers: &'a [Container],
) -> Result<Vec<Pod<'a>>, BoxError> {
    let with_ports: Vec<_> = containers
        .iter()
        .filter(|container| container.fact("container.ports").contains("hostPort"))
        .collect();
    let read = |file: fs::DirEntry| {
        let container = with_ports
            .iter()
            .find(|container| file.file_name().to_string_lossy().contains(&container.sandbox))?;
        Pod::new(container, serde_json::from_slice(&fs::read(file.path()).ok()?).ok()?)
    };
    let mut pods: Vec<Pod> = fs::read_dir(RESULTS).into_iter().flatten().flatten().filter_map(read).collect();
    let mut lost = Vec::new();
    for family in &filter.families {
        if pods.iter().any(|pod| pod.uses(*family)) {
            let is_reached = filter.rules(*family, "nat", "PREROUTING").await?.contains(CHAIN);
            let rules = if is_reached { filter.rules(*family, "nat", CHAIN).await? } else { String::new() };
            lost.extend(
                pods.extract_if(.., |pod| pod.uses(*family) && !rules.contains(&pod.container.sandbox)),
            );
        }
    }
    Ok(lost)
}

impl<'a> Pod<'a> {
    /// `None` unless `portmap` has written its rules with iptables.
    fn new(container: &'a Container, cached: Value) -> Option<Pod<'a>> {
        let network: Value =
            serde_json::from_slice(&STANDARD.decode(cached["config"].as_str()?).ok()?).ok()?;
        let mut settings = network["plugins"]
            .as_array()?
            .iter()
            .find(|plugin| plugin["type"] == "portmap" && plugin["backend"] != "nftables")?
            .clone();
        settings["name"] = network["name"].clone();
        settings["cniVersion"] = network["cniVersion"].clone();
        settings["prevResult"] = cached["result"].clone();
        settings["runtimeConfig"] = json!({"portMappings": cached["capabilityArgs"].get("portMappings")?});
        Some(Pod { container, cached, settings })
    }

    fn uses(&self, family: Family) -> bool {
        let addresses = self.cached["result"]["ips"].as_array().into_iter().flatten();
        addresses
            .filter_map(|ip| ip["address"].as_str())
            .any(|address| address.contains(':') == (family == Family::Ipv6))
    }

    pub fn name(&self) -> String {
        format!("{}/{}", self.container.fact("pod.namespace"), self.container.fact("pod.name"))
    }

    pub async fn restore(&self, search_path: &OsStr) -> Result<(), BoxError> {
        let mut command = Command::new(format!("{PLUGINS}/portmap"));
        command.env_clear().env("PATH", search_path).env("CNI_COMMAND", "ADD").env("CNI_PATH", PLUGINS);
        for (variable, field) in
            [("CNI_CONTAINERID", "containerId"), ("CNI_NETNS", "netns"), ("CNI_IFNAME", "ifName")]
        {
            command.env(variable, self.cached[field].as_str().unwrap_or_default());
        }
        let mut plugin = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let call = async {
            plugin
                .stdin
                .take()
                .expect("it is a pipe")
                .write_all(self.settings.to_string().as_bytes())
                .await?;
            plugin.wait_with_output().await
        };
        let output = timeout(ANSWER_WITHIN, call).await??;
        if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stdout).into()) }
    }
}
