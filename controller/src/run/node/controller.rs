//! The start of a controller with a control plane.
//!
//! | step | what it does |
//! |---|---|
//! | configure | asks the programs, joins, issues the certificates and makes the plan; nothing runs yet |
//! | assemble | opens the datastore, binds the ports of this process, and spawns the named tasks |
//! | run | waits for the datastore, adopts the cluster's settings stored there, and runs the components and the worker role |
//!
//! Invariant: kube-apiserver starts only after this controller has become a voter, and has checked the data's Kubernetes
//! release, encryption keys and key prefix.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use futures::future::OptionFuture;
use tokio::sync::oneshot;
use worker::host::causes::with_causes;
use worker::host::ports;
use worker::status::problems::{Reporter, Severity};

use super::{DATASTORE_STOP_WITHIN, Node, beside};
use crate::backup::history;
use crate::cluster::task::Handle;
use crate::cluster::{ControllerSettings, Roster, leases};
use crate::config::{self, Datastore, DatastoreKind};
use crate::datastore::client::Client;
use crate::datastore::members::{Members, Place};
use crate::datastore::skew::Evidence;
use crate::datastore::{InUse, existing, secrets};
use crate::join::api::JoinApi;
use crate::join::entry::Wanted;
use crate::kubernetes::api_client;
use crate::kubernetes::election::Elections;
use crate::operation::move_record::PREFIX;
use crate::operation::survey::Surveyor;
use crate::operation::upgrade_record::UpgradeRecord;
use crate::os::accounts::Account;
use crate::os::blocking::blocking;
use crate::os::failure_log::FailureLog;
use crate::plan::programs::{self, Program};
use crate::plan::{self, Plan};
use crate::rotation::own_keys::OwnKeys;
use crate::rotation::secrets_keys::SecretsKeys;
use crate::run::channels::Channels;
use crate::run::components::{Components, Resources};
use crate::run::kubelet::Fitted;
use crate::run::prepare::{Prepared, authorities, prepare};
use crate::run::{
    ControllerOptions, NodeError, RunError, STOP_WITHIN, api_restart, facts, kubelet_certificate,
    witness_note,
};
use crate::virtual_address::VirtualAddresses;
use crate::{backup, join};

/// The share of [`STOP_WITHIN`] for kube-apiserver's clients, which stop before kube-apiserver.
const CLIENTS_STOP_WITHIN: Duration = Duration::from_secs(6);
const READ_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// Everything that is decided before the datastore opens.
struct Configured {
    /// `None` if kube-apiserver was not found.
    server: Option<Program>,
    /// The evidence in this machine's files about the Kubernetes release of the data.
    evidence: Evidence,
    /// The new membership in the raft group, if this controller has just joined.
    place: Option<Place>,
    prepared: Prepared,
    settings: ControllerSettings,
}

impl Node {
    pub(super) async fn run_as_controller(
        &mut self,
        options: &ControllerOptions,
        are_ready: oneshot::Sender<()>,
    ) -> Result<Infallible, NodeError> {
        let (server, kubelet) = tokio::join!(
            Program::ask(&options.paths, plan::KUBE_APISERVER),
            OptionFuture::from(options.worker.clone().map(Fitted::new))
        );
        let configured = configure(options, server).await?;
        let handle = self.assemble_controller(options, &configured).await?;

        let Node { group, worker, tasks, cluster, channels, starting, .. } = self;
        let resources = Resources { group, cluster: cluster.insert(handle), options, channels };
        let ready = || {
            starting.resolve();
            are_ready.send(()).ok();
        };
        tokio::select! {
            ended = run_control_plane(resources, configured, ready) => ended,
            ended = beside(options, worker, kubelet.as_ref(), tasks, channels.in_use.subscribe()) => Ok(ended?),
        }
    }

    async fn assemble_controller(
        &mut self,
        options: &ControllerOptions,
        configured: &Configured,
    ) -> Result<Handle, RunError> {
        let ControllerOptions { paths, config, .. } = options;
        let Configured { place, prepared: Prepared { plan, facts, .. }, settings, .. } = configured;
        self.stop_within = stop_within(plan);
        // First end the processes that an earlier k0s left running, because they still hold their ports.
        for spec in plan.stages.iter().flatten() {
            self.launcher.reclaim(spec).await?;
        }
        ports::check(&plan.ports)?;
        let activity = &self.channels.activity;
        self.virtual_addresses =
            VirtualAddresses::start_on(&config.spec, paths, activity.driver.clone(), &activity.holders);
        self.start_datastore(options, &facts.accounts, place.clone(), Default::default()).await?;
        self.follow_datastore_of_api_server(options);
        self.channels.ports.send_replace(plan.ports.clone());
        self.serve_metrics(options).await?;
        if options.serves_join_api() && !settings.is_sole {
            self.serve_join_api(options).await?;
        }
        self.follow_upgrades(
            options,
            settings,
            backup::saved_configuration(config, &options.host, &paths.data_dir),
        );
        Ok(self.start_parts(options, settings.clone()))
    }

    fn follow_datastore_of_api_server(&mut self, options: &ControllerOptions) {
        let paths = options.paths.clone();
        let url = options.config.spec.api.local_url();
        let board = self.group.board();
        let restarts = InUse::each(self.channels.in_use.subscribe(), move |in_use| {
            api_restart::follow(in_use.datastore, paths.clone(), url.clone(), board.clone())
        });
        self.tasks.spawn("monitor of kube-apiserver's datastore", restarts);
    }

    async fn serve_join_api(&mut self, options: &ControllerOptions) -> Result<(), RunError> {
        let controller = join::api::Controller {
            in_use: self.channels.in_use.subscribe(),
            members: Members::of(&options.paths.datastore_socket()),
            surveyor: Surveyor::of(&options.paths, &options.config.spec),
            settings: facts::common(options),
        };
        let api = join_api(options, self.channels.elections.clone()).await?;
        self.tasks.spawn("join API", api.following(controller).run());
        Ok(())
    }
}

async fn configure(options: &ControllerOptions, server: Option<Program>) -> Result<Configured, NodeError> {
    let kubernetes = server.as_ref().and_then(|server| server.release);
    let evidence = match &server {
        Some(server) => check_programs(options, server).await?,
        None => Evidence::default(),
    };
    let (authorities, place) = authorities(options, Wanted::Place).await?;
    let mut prepared = prepare(options, authorities).await?;
    witness_note::remove(&options.paths).map_err(RunError::from)?;
    backup::named::give_to_components(&options.paths, &prepared.facts.accounts);
    if options.is_only_controller() {
        prepared.facts.has_peers = false;
        prepared.of_api_server =
            plan::sole::configured(&options.config, &options.disabled, kubernetes.unwrap_or_default());
    }
    for overridden in &prepared.plan.overridden {
        tracing::warn!("{overridden}");
    }
    kubelet_certificate::provide(options, prepared.certificates.cluster_ca());
    let settings = facts::of_cluster(options, &prepared.facts, kubernetes);
    Ok(Configured { server, evidence, place, prepared, settings })
}

/// Refuses Kubernetes programs whose release does not fit this machine's data, and warns about programs that may not work.
async fn check_programs(options: &ControllerOptions, server: &Program) -> Result<Evidence, NodeError> {
    let datastore = options.datastore.clone();
    let paths = options.paths.clone();
    let evidence = blocking(move || Evidence::before_start(&datastore, &paths)).await?;
    check_skew(&evidence, server, options)?;
    let runs = |name: &str| !options.disabled.iter().any(|disabled| disabled.name() == name);
    for warning in programs::warnings(&options.paths, server, runs).await {
        tracing::warn!("{warning}");
    }
    Ok(evidence)
}

/// Calls `ready` when all components run.
async fn run_control_plane(
    resources: Resources<'_>,
    configured: Configured,
    ready: impl FnOnce(),
) -> Result<Infallible, NodeError> {
    let Resources { options, channels, .. } = resources;
    let ControllerOptions { paths, config, .. } = options;
    let Configured { server, mut evidence, mut prepared, settings, .. } = configured;
    let owner = prepared.facts.accounts.owner(Account::KubeApiserver);
    let roster = Roster::new(&settings, config.spec.api.address);
    let own = backup::new_life::Own {
        control_node: settings.control_node(),
        leases: [roster.own().to_owned(), leases::lease(&settings.host_name)],
    };
    let (own_keys, orders) = OwnKeys::new(paths, &config.spec, roster.own());
    let secrets_keys = SecretsKeys::new(paths.clone(), config.spec.api.clone(), owner, roster);

    let datastore = wait_until_voter(options, channels).await;
    existing::remember(&datastore, paths)?;
    // k0s keeps nothing of its own in an external etcd.
    let is_own_store = !matches!(datastore, Datastore::ExternalEtcd(_));
    if let Some(server) = &server {
        if is_own_store {
            evidence = stored_release(options).await;
            check_skew(&evidence, server, options)?;
        }
        // If no other controller can exist, emulation is needed only during the trial of an upgrade. At other times, the
        // controller records the new minor release at once.
        if (settings.has_peers || UpgradeRecord::is_on_trial(paths))
            && let Some(minor) = evidence.to_emulate(server, &config.spec.api)
        {
            tracing::info!(
                "the components emulate Kubernetes 1.{minor} until all controllers have passed their trials of the new release"
            );
            channels.emulated.send_replace(Some(minor));
        }
    }
    if is_own_store {
        backup::new_life::begin(paths, &own).await;
    }
    let keeps_history = decide_on_history(options, &datastore).await;
    own_keys.catch_up(&mut prepared.certificates).await;
    let unencrypted = Reporter::new("hardening");
    if is_own_store {
        prepare_secrets(options, &mut prepared, &unencrypted).await?;
    }

    let has_keyring = prepared.facts.has_keyring;
    let components = async {
        let mut components = Components::new(resources, prepared, orders).await;
        components.start().await?;
        ready();
        components.run().await
    };
    let driver = &channels.activity.driver;
    tokio::select! {
        ended = components => Ok(ended?),
        never = Box::pin(driver.run("own-keys", |_| own_keys)) => match never {},
        never = Box::pin(secrets_keys.run(driver)), if has_keyring => match never {},
        never = Box::pin(backup::new_life::follow(paths)), if is_own_store => match never {},
        never = Box::pin(history::local::record(paths)), if keeps_history => match never {},
    }
}

/// Returns true if this controller keeps the local history for `k0s history undo`. Otherwise deletes any existing history.
async fn decide_on_history(options: &ControllerOptions, datastore: &Datastore) -> bool {
    let ControllerOptions { paths, config, .. } = options;
    // Keep no history on a real etcd. That cluster may return to upstream's k0s, which would never expire the history.
    let is_etcd = matches!(datastore, Datastore::ExternalEtcd(_)) || existing::runs_etcd(datastore, paths);
    if is_etcd && config.spec.keeps_history() == Some(true) {
        tracing::warn!("spec.history.enabled takes effect at the first start after `k0s datastore move`");
    }
    let decide = || history::local::is_wanted(paths, &config.spec);
    let keeps = !is_etcd && until_read("the default of spec.history", decide).await;
    if !keeps {
        history::local::remove(paths).await;
    }
    keeps
}

/// With raft, waits until this controller is a voter. Returns the datastore that is in use afterwards.
async fn wait_until_voter(options: &ControllerOptions, channels: &Channels) -> Datastore {
    let current = || channels.in_use.borrow().datastore.clone();
    if let Datastore::Raft { peer_address, .. } = &current() {
        let members = Members::of(&options.paths.datastore_socket());
        members.wait_until_voter(&config::peer_url(peer_address)).await;
        if members.list().await.is_ok_and(|group| group.members.len() == 1) {
            channels.elections.spare();
        }
    }
    current()
}

/// Tells kube-apiserver the prefix of the cluster's keys, and whether a keyring encrypts the Secrets.
async fn prepare_secrets(
    options: &ControllerOptions,
    prepared: &mut Prepared,
    unencrypted: &Reporter,
) -> Result<(), NodeError> {
    let prefix = stored_prefix(options).await;
    let is_wanted = plan::hardening::encrypts_secrets(&options.config);
    let encrypts = is_wanted && prefix.is_none();
    if let Some(prefix) = prefix {
        if options.config.spec.api.encrypt_secrets {
            return Err(NodeError::SecretsElsewhere { prefix });
        }
        if is_wanted {
            let message = format!(
                "spec.hardening does not encrypt Secrets, because this cluster uses the datastore prefix {prefix} instead of /registry"
            );
            unencrypted.report(Severity::Warning, message, "");
        }
        prepared.of_api_server.spec.api.extra_args.entry("etcd-prefix".to_owned()).or_insert(prefix);
    }
    let facts = &mut prepared.facts;
    let owner = facts.accounts.owner(Account::KubeApiserver);
    facts.has_keyring = secrets::prepare(&options.paths, encrypts, !facts.has_peers, owner).await;
    Ok(())
}

fn check_skew(evidence: &Evidence, server: &Program, options: &ControllerOptions) -> Result<(), NodeError> {
    evidence
        .refusal_of_start(server, &options.config.spec.api)
        .map_or(Ok(()), |reason| Err(NodeError::Skew(reason)))
}

async fn stored_release(options: &ControllerOptions) -> Evidence {
    until_read("the release of Kubernetes", || Evidence::in_datastore(&options.paths)).await
}

/// The key prefix that the cluster used in an external etcd and has kept after a move. `None` if it is `/registry`.
async fn stored_prefix(options: &ControllerOptions) -> Option<String> {
    let read = || async { Client::of(&options.paths.datastore_socket())?.get(PREFIX).await };
    let found = until_read("the prefix of kube-apiserver's keys", read).await?;
    Some(String::from_utf8_lossy(&found.value).into_owned())
}

/// Repeats `read` until the datastore answers. While this waits, the datastore's monitor shows the reason in the status.
async fn until_read<T, F: Future<Output = io::Result<T>>>(subject: &str, read: impl Fn() -> F) -> T {
    let mut failures = FailureLog::new(format!("cannot read {subject} from the datastore"));
    loop {
        if let Some(found) = failures.note(read().await.map_err(|error| with_causes(&error))) {
            return found;
        }
        tokio::time::sleep(READ_AGAIN_AFTER).await;
    }
}

/// The API through which other controllers join this one's cluster.
async fn join_api(options: &ControllerOptions, elections: Elections) -> Result<JoinApi, RunError> {
    let paths = options.paths.clone();
    let api = options.config.spec.api.clone();
    let storage = options.datastore.kind();
    let settings = join::api::Settings {
        address: api.only_bind_to_address.then_some(api.address),
        port: api.k0s_api_port.get(),
        pki_dir: paths.pki_dir(),
        storage,
        elections,
        members: (storage == DatastoreKind::Raft).then(|| Members::of(&paths.datastore_socket())),
        client: Box::new(move || api_client::admin(&paths, &api)),
    };
    Ok(JoinApi::bind(settings).await?)
}

/// Time for the components to stop. It is longer than usual if the user has given kube-apiserver a longer stop timeout.
fn stop_within(plan: &Plan) -> Duration {
    let longest = plan.stages.iter().flatten().map(|spec| spec.stop.grace).max().unwrap_or_default();
    (STOP_WITHIN - DATASTORE_STOP_WITHIN).max(longest + CLIENTS_STOP_WITHIN)
}
