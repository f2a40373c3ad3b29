//! Gathers the facts that are needed for the components' arguments, the certificates and the cluster's reconcilers.

use std::fs;

use worker::host::executables::{MissingExecutable, SearchPath};
use worker::host::memory;
use worker::host::paths::Paths;

use crate::config::Datastore;
use crate::config::common::{CommonSettings, Flags};
use crate::config::release::Kubernetes;
use crate::os::accounts::Accounts;
use crate::pki::member::lifetime;
use crate::pki::names::{ServerNameFacts, server_names};
use crate::{backup, cluster, pki, plan};

use super::ControllerOptions;

pub fn of_plan(options: &ControllerOptions, accounts: Accounts) -> plan::Facts {
    plan::Facts {
        paths: Paths::clone(&options.paths),
        accounts,
        environment: memory::environment(),
        log_levels: options.log_levels.clone(),
        disabled: options.disabled.clone(),
        controller_manager_extra_args: options.controller_manager_extra_args.clone(),
        api_server_stop_timeout: options.api_server_stop_timeout,
        has_peers: options.datastore.kind().is_shared() && !options.single,
        anonymous_by_file: anonymous_by_file(options),
        has_keyring: false,
        renewals: 0,
        konnectivity: None,
    }
}

/// True if the file of `authentication-config` configures anonymous access. False if the file is unreadable, because
/// kube-apiserver reports that error itself.
fn anonymous_by_file(options: &ControllerOptions) -> bool {
    let file = options.config.spec.api.extra_args.get("authentication-config");
    let text = file.and_then(|file| fs::read_to_string(options.paths.data_dir.join(file)).ok());
    let document: Option<serde_json::Value> = text.and_then(|text| serde_saphyr::from_str(&text).ok());
    document.is_some_and(|document| !document["anonymous"].is_null())
}

pub fn of_pki(options: &ControllerOptions, accounts: Accounts) -> pki::Request {
    let spec = &options.config.spec;
    let configured = spec.server_names();
    let names = ServerNameFacts {
        cluster_domain: &spec.network.cluster_domain,
        configured: &configured,
        service_addresses: &spec.network.api_service_addresses(spec.primary_address_family()),
        local_addresses: &options.host.addresses,
    };
    pki::Request {
        server_names: server_names(&names),
        authority_lifetime: lifetime(spec.api.ca.expires_after),
        leaf_lifetime: lifetime(spec.api.ca.certificates_expire_after),
        accounts,
        local_api_url: spec.api.local_url(),
        peer: matches!(options.datastore, Datastore::Raft { .. })
            .then(|| pki::member::request(&spec.storage.etcd)),
        serves_join_api: options.serves_join_api(),
    }
}

/// Returns the settings of konnectivity, or `None` if it is disabled or its server is missing. For example, the official
/// Kubernetes executables do not include that server.
pub fn konnectivity(
    options: &ControllerOptions,
    search: &SearchPath,
) -> Result<Option<plan::Konnectivity>, MissingExecutable> {
    let is_disabled = options.disabled.iter().any(|component| component.name() == plan::KONNECTIVITY_SERVER);
    // With `--single`, the only node is this machine, so konnectivity is not needed.
    if is_disabled || options.single {
        return Ok(None);
    }
    if let Err(missing) = search.find(plan::KONNECTIVITY_SERVER) {
        let MissingExecutable::NotFound { name, searched } = missing else { return Err(missing) };
        tracing::warn!(
            "{name} was not found in {searched}: the API server connects to nodes directly, so it must be able to reach them"
        );
        return Ok(None);
    }
    Ok(Some(plan::Konnectivity { server_id: format!("{:032x}", rand::random::<u128>()), servers: 1 }))
}

/// Returns the settings that all controllers must have in common, or `None` for a witness.
pub fn common(options: &ControllerOptions) -> Option<CommonSettings> {
    let flags = Flags {
        has_strict_node_names: options.has_strict_node_names,
        has_dynamic_config: options.has_dynamic_config,
    };
    let read = |file: &str| fs::read(options.paths.data_dir.join(file)).ok();
    (!options.is_witness).then(|| CommonSettings::of(&options.config.spec, flags, read))
}

/// `kubernetes` is the release that kube-apiserver has reported.
pub fn of_cluster(
    options: &ControllerOptions,
    facts: &plan::Facts,
    kubernetes: Option<Kubernetes>,
) -> cluster::ControllerSettings {
    let of_machine = || rustix::system::uname().nodename().to_string_lossy().to_lowercase();
    let host_name = options.node_name.clone().unwrap_or_else(of_machine);
    cluster::ControllerSettings {
        paths: options.paths.clone(),
        disabled: options.disabled.clone(),
        has_peers: facts.has_peers,
        is_sole: options.is_only_controller(),
        is_witness: options.is_witness,
        common: common(options),
        kubernetes,
        config_file: options.config_file.clone(),
        has_konnectivity: facts.konnectivity.is_some(),
        has_dynamic_config: options.has_dynamic_config,
        metrics_port: options.metrics_port,
        cloud_provider_period: options.cloud_provider_period,
        node_name: options.worker.as_ref().map_or(host_name.clone(), |worker| worker.kubelet.node_name()),
        host_name,
        backup: options.config.spec.backup.clone().and_then(|settings| {
            let configuration =
                backup::saved_configuration(&options.config, &options.host, &options.paths.data_dir)?;
            Some(backup::Job {
                paths: options.paths.clone(),
                settings,
                configuration,
                config_file: options.config_file.clone(),
                own_stacks: cluster::own_stacks(&options.config),
            })
        }),
        runs_pods: options.worker.is_some(),
        controller_manager_arguments: options.controller_manager_extra_args.keys().cloned().collect(),
    }
}
