//! `k0s controller`.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::Args;
use kine_rs::config::{SERVING_NICE, SERVING_NICE_RANGE};
use worker::host::arguments::parse_extra;
use worker::host::paths::{PathChoices, Paths};
use worker::preflight::{self, Roles};
use worker::role;
use worker::role::bootstrap::Join;

use super::feature_gates::FeatureGates;
use super::worker::{NodeFlags, token_source};
use super::{LongRunningLogFlags, PathFlags};

use crate::config::{
    Datastore, FieldPath, GoDuration, HostAddresses, K0sConfig, LoadedConfig, Overrides, Source, StorageType,
};
use crate::datastore::existing;
use crate::health::monitoring;
use crate::join::entry::TokenSource;
use crate::plan::Disableable;
use crate::plan::log_levels::{ComponentLevel, LogLevels};
use crate::run::{self, ControllerOptions};

/// k0s derives the controller's `node-role` label from this label, because a node may not set a `node-role` label itself.
const CONTROL_PLANE_LABEL: &str = "node.k0sproject.io/role=control-plane";
const CONTROL_PLANE_TAINT: &str = "node-role.kubernetes.io/control-plane:NoSchedule";

#[derive(Debug, Args)]
pub struct Controller {
    #[command(flatten)]
    pub(super) paths: PathFlags,
    #[command(flatten)]
    logs: LongRunningLogFlags,
    /// Token of the cluster to join; - is standard input. Other users of this machine can see arguments: prefer --token-file
    #[arg(value_name = "join-token")]
    join_token: Option<String>,
    /// File with the token of the cluster to join; - is standard input [environment variable: K0S_TOKEN contains the token itself]
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Configuration file; - is standard input [default: /etc/k0s/k0s.yaml if it exists]
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Datastore of the cluster; short for spec.storage.type
    #[arg(long, value_name = "TYPE")]
    storage: Option<StorageType>,
    /// Directory with the Kubernetes executables, searched before PATH
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// Log levels of the components, such as kube-apiserver=2
    #[arg(short = 'l', long, value_name = "COMPONENT=LEVEL,…", value_delimiter = ',')]
    logging: Vec<ComponentLevel>,
    /// Components not to run
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    disable_components: Vec<Disableable>,
    /// Arguments for kube-controller-manager, in one string
    #[arg(long, value_name = "ARGS", default_value = "", hide_default_value = true)]
    kube_controller_manager_extra_args: String,
    /// Start even if `k0s sysinfo` finds that this machine does not meet the requirements
    #[arg(long)]
    ignore_pre_flight_checks: bool,
    /// Run pods on this machine, too
    #[arg(long)]
    enable_worker: bool,
    /// Run a single-node cluster: this machine also runs pods, and no other machine can join
    #[arg(long)]
    single: bool,
    /// On raft: let workers join but no other controller, which reduces disk writes. A controller on SQLite always works this way
    #[arg(long)]
    sole_controller: bool,
    /// Join only as a voter of the datastore, without a control plane, so that either of two controllers can fail
    #[arg(long)]
    witness: bool,
    /// With --enable-worker: let all pods run here, not only those that tolerate control planes
    #[arg(long)]
    no_taints: bool,
    #[command(flatten)]
    node: NodeFlags,
    /// Let another machine take a node's name only after `kubectl delete node`. Must be the same on all controllers
    #[arg(long)]
    strict_node_names: bool,
    /// Read the cluster-wide configuration from the ClusterConfig object in the API
    #[arg(long)]
    enable_dynamic_config: bool,
    /// Serve the metrics of k0s, the datastore and the components on one HTTPS port, and maintain the Service k0s-metrics for that port
    #[arg(long)]
    enable_metrics_scraper: bool,
    /// Port for --enable-metrics-scraper. Must be the same on all controllers
    #[arg(long, value_name = "PORT", default_value_t = monitoring::DEFAULT_PORT, requires = "enable_metrics_scraper",
        value_parser = clap::value_parser!(u16).range(1..))]
    metrics_port: u16,
    /// Give nodes the addresses in their annotation k0sproject.io/node-ip-external
    #[arg(long)]
    enable_k0s_cloud_provider: bool,
    /// Interval at which the cloud provider checks all nodes again. It also reacts to changes of nodes at once
    #[arg(long, value_name = "DURATION", default_value = "2m")]
    k0s_cloud_provider_update_frequency: GoDuration,
    /// Has no effect, because the cloud provider listens on no port. Accepted for existing scripts
    #[arg(long, value_name = "PORT")]
    k0s_cloud_provider_port: Option<u16>,
    #[command(flatten)]
    _gates: FeatureGates,
    /// Create directories, certificates and kubeconfigs, then exit
    #[arg(long)]
    init_only: bool,
    /// Time limit for kube-apiserver to stop
    #[arg(long, value_name = "DURATION")]
    api_server_stop_timeout: Option<GoDuration>,
    /// Nice value of the datastore's threads that serve requests, from -20 to 0. With 0, their priority is not raised
    #[arg(long, value_name = "NICE", default_value_t = SERVING_NICE, allow_negative_numbers = true,
        value_parser = clap::value_parser!(i32).range(SERVING_NICE_RANGE))]
    datastore_nice: i32,
}

/// The configuration with the storage that the cluster uses now.
struct Configuration {
    config: K0sConfig,
    datastore: Datastore,
    /// True if the cluster has moved away from the storage that the configuration file names.
    has_old_storage: bool,
}

impl Controller {
    pub fn run(self, started: Instant) -> anyhow::Result<()> {
        worker::host::files::use_usual_umask();
        self.logs.install();
        let init_only = self.init_only;
        let ignore_checks = self.ignore_pre_flight_checks;
        let options = self.options(started)?;
        let mut problems = run::check::of_settings(&options).errors;
        // Skip this check with `--init-only`, whose files may be meant for another machine.
        if !init_only {
            problems.extend(run::check::machine::missing_addresses(&options));
        }
        if options.is_witness
            && options.token.is_none()
            && crate::datastore::standing(&options.datastore, &options.paths)?
                == crate::datastore::Standing::New
        {
            problems.push("--witness cannot create a cluster: give it a token from `k0s token create --role=controller`".to_owned());
        }
        refuse(&problems)?;
        let roles = Roles { controller: !options.is_witness, worker: options.worker.is_some() };
        preflight::before_start(roles, &options.paths.data_dir, ignore_checks)?;
        run::check::surroundings::warnings(&options).iter().for_each(|warning| tracing::warn!("{warning}"));
        super::long_running(async {
            match init_only {
                true => Ok(run::init_only(&options).await?),
                false => run::controller(&options).await,
            }
        })
    }

    /// Returns the taint that keeps ordinary pods off this controller, if it should have one.
    fn taint(&self) -> Option<&'static str> {
        (!self.single && !self.no_taints && !self.witness).then_some(CONTROL_PLANE_TAINT)
    }

    /// Reads the configuration and everything else that determines the start, and logs the configuration's warnings.
    pub(super) fn options(self, started: Instant) -> anyhow::Result<ControllerOptions> {
        self.read(started, |warning| tracing::warn!("{warning}"))
    }

    pub(super) fn read(self, started: Instant, warn: impl Fn(&str)) -> anyhow::Result<ControllerOptions> {
        let source = Source::from_flag(self.config.as_deref());
        let token = self.token(&source)?;
        let choices = PathChoices { bin_dir: self.bin_dir.clone(), ..self.paths.clone().choices() };
        let next_command = next_command(&choices);
        let paths = Paths::resolve(choices, super::is_root())?;
        self.node.identity.check_addresses()?;
        let node_address = self.node.identity.node_ip.first().copied();
        let mut host = HostAddresses::detect()?;
        host.address = node_address.unwrap_or(host.address);
        // A single machine needs no replication. As in upstream, a datastore chosen in the file overrides this default.
        let default_storage = if self.single { StorageType::Kine } else { StorageType::Etcd };
        let overrides = Overrides { storage: self.storage, default_storage, data_dir: &paths.data_dir };
        let loaded = LoadedConfig::load(&source, &overrides, &host)?;
        let Configuration { mut config, datastore, has_old_storage } = follow_moves(loaded, &paths, &warn)?;
        // A witness relays the API on loopback. It must connect to `localhost`, because the controllers' certificates include that name.
        config.spec.api.only_bind_to_address &= !self.witness;
        self.warn_of_flags(&warn);
        let period =
            positive("--k0s-cloud-provider-update-frequency", self.k0s_cloud_provider_update_frequency)?;
        let log_levels = LogLevels::with(self.logging.clone());
        let worker = self.worker(&paths, &config, &log_levels)?;
        self.check_role(&datastore, token.as_ref())?;
        Ok(ControllerOptions {
            single: self.single,
            is_sole: self.sole_controller,
            is_witness: self.witness,
            has_strict_node_names: self.strict_node_names,
            worker,
            config,
            datastore,
            has_old_storage,
            config_file: source.path(),
            datastore_nice: self.datastore_nice,
            host,
            node_name: self.node.identity.node_name,
            node_address,
            log_levels,
            disabled: self.disable_components.into_iter().collect(),
            controller_manager_extra_args: parse_extra(&self.kube_controller_manager_extra_args)
                .context("--kube-controller-manager-extra-args")?,
            has_dynamic_config: self.enable_dynamic_config,
            api_server_stop_timeout: self
                .api_server_stop_timeout
                .map(|timeout| positive("--api-server-stop-timeout", timeout))
                .transpose()?,
            metrics_port: self.enable_metrics_scraper.then_some(self.metrics_port),
            cloud_provider_period: self.enable_k0s_cloud_provider.then_some(period),
            started,
            next_command,
            is_repeatable: source != Source::Stdin && !matches!(token, Some(TokenSource::Stdin)),
            token,
            paths,
        })
    }

    fn token(&self, configuration: &Source) -> anyhow::Result<Option<TokenSource>> {
        let token = token_source(self.join_token.clone(), self.token_file.clone())?;
        ensure!(
            token.is_none() || !self.single,
            "--single is for a cluster of this machine alone, so it cannot join another cluster: leave out --single or the join token"
        );
        if matches!(token, Some(TokenSource::Stdin)) && *configuration == Source::Stdin {
            bail!(
                "standard input can provide the configuration or the join token, not both: use a file for one of them"
            );
        }
        Ok(token)
    }

    fn warn_of_flags(&self, warn: impl Fn(&str)) {
        for obsolete in self.disable_components.iter().filter(|component| component.is_obsolete()) {
            tracing::warn!("--disable-components={} has no effect any more: remove it", obsolete.name());
        }
        if self.k0s_cloud_provider_port.is_some() {
            warn("--k0s-cloud-provider-port has no effect: the cloud provider listens on no port");
        }
        let of_control_plane = [
            ("--api-server-stop-timeout", self.api_server_stop_timeout.is_some()),
            ("--enable-dynamic-config", self.enable_dynamic_config),
            ("--enable-k0s-cloud-provider", self.enable_k0s_cloud_provider),
            ("--kube-controller-manager-extra-args", !self.kube_controller_manager_extra_args.is_empty()),
            ("--strict-node-names", self.strict_node_names),
        ];
        for (flag, _) in of_control_plane.iter().filter(|(_, is_given)| self.witness && *is_given) {
            warn(&format!(
                "{flag} has no effect on a witness, which runs no control plane: set this flag on the controllers"
            ));
        }
    }

    /// Returns the settings of the worker role, or `None` if this machine runs no pods.
    fn worker(
        &self,
        paths: &Paths,
        config: &K0sConfig,
        levels: &LogLevels,
    ) -> anyhow::Result<Option<role::Config>> {
        if !self.single && !self.enable_worker {
            return Ok(None);
        }
        ensure!(super::is_root(), "--single and --enable-worker run pods, which needs root");
        let join = Join::Controller { admin_kubeconfig: paths.admin_kubeconfig() };
        let mut worker = self.node.clone().options(paths.clone(), join, &config.spec.images.pause, levels)?;
        worker.kubelet.labels.extend((!self.witness).then(|| CONTROL_PLANE_LABEL.to_owned()));
        worker.kubelet.taints.extend(self.taint().map(str::parse).transpose()?);
        Ok(Some(worker))
    }

    /// Refuses `--sole-controller` and `--witness` if they conflict with the datastore or with the other flags.
    fn check_role(&self, datastore: &Datastore, token: Option<&TokenSource>) -> anyhow::Result<()> {
        let is_local = matches!(datastore, Datastore::Raft { .. } | Datastore::Sqlite { .. });
        ensure!(
            !self.sole_controller || is_local && token.is_none(),
            "--sole-controller needs raft or SQLite, and no join token, because k0s must know that no other controller exists: \
             leave out --sole-controller"
        );
        let is_in_group = matches!(datastore, Datastore::Raft { force_new_cluster: false, .. });
        ensure!(
            !self.witness || is_in_group && !self.single && !self.sole_controller,
            "--witness is a voter among controllers on raft, so it cannot be combined with another storage, --single, \
             --sole-controller or force-new-cluster"
        );
        Ok(())
    }
}

/// Replaces the configured storage if the cluster has moved to another, and passes on the warnings that apply
/// to the storage in use.
fn follow_moves(loaded: LoadedConfig, paths: &Paths, warn: impl Fn(&str)) -> anyhow::Result<Configuration> {
    let LoadedConfig { mut config, warnings, file } = loaded;
    let moved = existing::moved_from(&config.spec.storage, paths);
    if let Some(target) = &moved {
        warn(&format!("the datastore has moved, and k0s uses the new storage: {}", target.remedy()));
        config.spec.storage = target.applied_to(&config.spec.storage);
    }
    let datastore = config.spec.datastore(&paths.data_dir)?;
    let runs_etcd = existing::runs_etcd(&datastore, paths);
    // Skip the warnings about ignored etcd arguments if a real etcd runs, because it receives all of them.
    let of_etcd = FieldPath::from("spec.storage.etcd");
    for warning in warnings.iter().filter(|warning| !(runs_etcd && warning.path.is_below(&of_etcd))) {
        warn(&warning.message);
    }
    if file.is_some() && moved.is_none() && config.spec.storage.is_managed_etcd() && !runs_etcd {
        tracing::info!(
            "spec.storage.type is etcd: k0s uses its own datastore instead, which has etcd's API and replicates the data by raft"
        );
    }
    Ok(Configuration { config, datastore, has_old_storage: moved.is_some() })
}

/// Fails with one line for each problem, if there are any.
pub(super) fn refuse(problems: &[String]) -> anyhow::Result<()> {
    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}

pub(super) fn positive(flag: &str, duration: GoDuration) -> anyhow::Result<Duration> {
    let duration = duration.to_std().filter(|duration| !duration.is_zero());
    duration.with_context(|| format!("{flag} must be greater than 0"))
}

/// Returns the command that lists the cluster's namespaces. It has the same program name and directory flags as this process.
fn next_command(choices: &PathChoices) -> String {
    let program = std::env::args().next().unwrap_or_else(|| "k0s".to_owned());
    let mut words = vec![program, "kubectl".to_owned()];
    for (flag, directory) in [("--data-dir", &choices.data_dir), ("--run-dir", &choices.run_dir)] {
        if let Some(directory) = directory {
            words.extend([flag.to_owned(), directory.display().to_string()]);
        }
    }
    words.extend(["get".to_owned(), "ns".to_owned()]);
    let quoted = |word: &String| shlex::try_quote(word).map_or_else(|_| word.clone(), |q| q.into_owned());
    words.iter().map(quoted).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        controller: Controller,
    }

    #[test]
    fn a_witness_names_the_flags_that_only_a_control_plane_uses() {
        for (flags, count) in
            [(&["k0s", "--strict-node-names"][..], 0), (&["k0s", "--strict-node-names", "--witness"], 1)]
        {
            let warnings = std::cell::Cell::new(0);
            Line::parse_from(flags).controller.warn_of_flags(|_| warnings.set(warnings.get() + 1));
            assert_eq!(warnings.get(), count);
        }
    }

    #[test]
    fn a_controller_that_runs_pods_is_tainted_unless_it_is_single_or_has_no_taints() {
        let taint = |flags: &[&str]| Line::parse_from([&["k0s"], flags].concat()).controller.taint();
        assert_eq!(taint(&["--enable-worker"]), Some("node-role.kubernetes.io/control-plane:NoSchedule"));
        assert_eq!(taint(&["--enable-worker", "--no-taints"]), None);
        assert_eq!(taint(&["--single"]), None);
    }
}
