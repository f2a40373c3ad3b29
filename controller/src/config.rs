//! The cluster configuration: `ClusterConfig` of `k0s.k0sproject.io/v1beta1`, as upstream k0s reads and writes it.
//!
//! The command line calls this module. The result determines the components to run, their certificates and their kubeconfigs.
//!
//! Invariant: a [`K0sConfig`] from [`LoadedConfig::load`] obeys all of upstream's rules, and asks for no feature that this
//! release lacks. All errors are reported together, each with the path of its field. Only [`Source::read`] and
//! [`HostAddresses::detect`] touch the system: the addresses that the defaults depend on are passed in as a [`HostAddresses`].
//!
//! Each section has one file below `config/`. `field` defines how sections are read and written, `document` turns bytes into
//! values, and `support` lists the unsupported settings.

mod address;
mod api;
mod backup;
mod cluster_wide;
mod cni;
pub(crate) mod common;
mod components;
pub mod document;
mod duration;
mod extensions;
mod feature_gates;
mod field;
pub(crate) mod flags;
#[cfg(test)]
pub(crate) mod generated_page;
mod history;
mod images;
mod kube_proxy;
mod kubelet;
mod load_balancing;
mod network;
mod patches;
mod problem;
pub(crate) mod recipients;
#[cfg(test)]
mod reference;
pub(crate) mod registries;
pub(crate) mod release;
mod schedule;
mod secret;
mod source;
mod storage;
mod support;
mod virtual_address;
mod worker_profiles;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use serde_json::Value;

pub use crate::compat::config::{Backup, ClusterConfig, Loaded, S3, Spec, load, parse};
pub use address::{Cidr, HostPort, Port, is_host, join_host_port};
pub use api::{Api, CUSTOM_CERTIFICATE, CertificateAuthority};
pub(crate) use backup::{BackupSpec, S3Spec};
pub use backup::{Keep, Location, endpoint as s3_endpoint};
pub use cluster_wide::definition;
pub(crate) use cluster_wide::{is_always_read_from_file, without_defaults};
pub use cni::{Calico, CalicoMode, Hairpin, KubeRouter, Overlay, Provider};
pub use components::{
    ControllerManager, InstallConfig, Konnectivity, MetricsServer, Scheduler, SystemUsers, Telemetry,
};
pub use document::DocumentError;
pub(crate) use document::write as to_yaml;
pub use duration::age;
pub use duration::{DurationOrNanos, GoDuration};
pub use extensions::{Chart, Extensions, Helm, Repository, StorageExtension, StorageExtensionType};
pub use feature_gates::FeatureGate;
pub use images::{Image, Images, PullPolicy};
pub use kube_proxy::KubeProxy;
pub use load_balancing::{BalancerPorts, NodeLocalLoadBalancing};
pub use network::{AddressFamily, CoreDns, DualStack, Network};
pub use patches::{Patch, PatchContent, PatchSpec, PatchTarget, PatchType};
pub use problem::{FieldError, FieldPath, Problems};
pub use schedule::Schedule;
pub use secret::{HIDDEN, Secret};
pub(crate) use secret::{hidden_in, spellings, stored as stored_secret};
pub use source::{DEFAULT_FILE, Source};
pub(crate) use storage::peer_url_at;
pub use storage::{
    Datastore, DatastoreKind, Etcd, ExternalCluster, Kine, PEER_PORT, Storage, StorageType, UnknownStorage,
    peer_url,
};
pub use virtual_address::{
    ControlPlaneLoadBalancing, Keepalived, VirtualRouter, VirtualServer, VrrpInstance,
};
pub use worker::host::addresses::{HostAddresses, HostError, Interface, InterfaceAddress};
pub use worker_profiles::WorkerProfile;

pub(crate) use field::Field;
use field::{choice, section};
use history::HistorySpec;
use problem::rendered;
pub(crate) use problem::{Report, Warning};
use registries::Registry;
pub(crate) use registries::{registries_in, with_registries_of};

section! {
    pub(crate) struct K0sConfig: rules {
        api_version "apiVersion" (zero_is_default): ApiVersion = ApiVersion::V1Beta1,
        kind "kind" (zero_is_default): Kind = Kind::ClusterConfig,
        metadata "metadata": Metadata = Metadata::default(),
        spec "spec": ClusterSpec = ClusterSpec::default(),
        /// Present in objects read back from the API; means nothing in a file.
        status "status": Value = Value::Null,
    }
}

choice! {
    pub enum ApiVersion {
        V1Beta1 = "k0s.k0sproject.io/v1beta1",
    }
}

choice! {
    pub enum Kind {
        ClusterConfig = "ClusterConfig",
        /// Name of the kind in the first releases of k0s.
        Cluster = "Cluster",
    }
}

section! {
    /// Object metadata. Only the name and the namespace mean anything, and only in the API; the rest is accepted because
    /// files exported from the API carry it.
    pub struct Metadata {
        name "name": String = "k0s".to_owned(),
        namespace "namespace": String = "kube-system".to_owned(),
        labels "labels": BTreeMap<String, String> = BTreeMap::new(),
        annotations "annotations": BTreeMap<String, String> = BTreeMap::new(),
        generate_name "generateName": Value = Value::Null,
        self_link "selfLink": Value = Value::Null,
        uid "uid": Value = Value::Null,
        resource_version "resourceVersion": Value = Value::Null,
        generation "generation": Value = Value::Null,
        creation_timestamp "creationTimestamp": Value = Value::Null,
        deletion_timestamp "deletionTimestamp": Value = Value::Null,
        deletion_grace_period_seconds "deletionGracePeriodSeconds": Value = Value::Null,
        owner_references "ownerReferences": Value = Value::Null,
        finalizers "finalizers": Value = Value::Null,
        managed_fields "managedFields": Value = Value::Null,
    }
}

section! {
    pub(crate) struct ClusterSpec: rules {
        api "api": Api = Api::default(),
        controller_manager "controllerManager": ControllerManager = ControllerManager::default(),
        scheduler "scheduler": Scheduler = Scheduler::default(),
        storage "storage": Storage = Storage::default(),
        network "network": Network = Network::default(),
        /// Named sets of kubelet settings. A worker chooses one of them with `--profile`.
        worker_profiles "workerProfiles": Vec<WorkerProfile> = Vec::new(),
        telemetry "telemetry": Telemetry = Telemetry::default(),
        /// System users that the components run as.
        install_config "installConfig": InstallConfig = InstallConfig::default(),
        images "images": Images = Images::default(),
        extensions "extensions": Extensions = Extensions::default(),
        konnectivity "konnectivity": Konnectivity = Konnectivity::default(),
        /// Feature gates of Kubernetes.
        feature_gates "featureGates": Vec<FeatureGate> = Vec::new(),
        metrics_server "metricsServer": Option<MetricsServer> = None,
        /// Scheduled backups.
        backup "backup": Option<BackupSpec> = None,
        /// The local history, from which `k0s history undo` puts objects back. It is not a backup.
        history "history": Option<HistorySpec> = None,
        /// `cis` applies the settings of the CIS Kubernetes Benchmark. Must be the same on all controllers.
        hardening "hardening" (zero_is_default): Option<Hardening> = None,
        /// Mirrors, CAs and logins of registries, for all nodes. A change needs no restart.
        registries "registries": Vec<Registry> = Vec::new(),
    }
}

choice! {
    pub(crate) enum Hardening {
        Cis = "cis",
    }
}

/// Flags that change the configuration.
#[derive(Clone, Debug)]
pub struct Overrides<'a> {
    /// `--storage`.
    pub storage: Option<StorageType>,
    /// The storage to use if neither `--storage` nor the file chooses one.
    pub default_storage: StorageType,
    /// `--data-dir`.
    pub data_dir: &'a Path,
}

/// A configuration that has passed all checks.
#[derive(Debug)]
pub(crate) struct LoadedConfig {
    pub config: K0sConfig,
    pub warnings: Vec<Warning>,
    /// The file it was read from; `None` for standard input and for defaults.
    pub file: Option<PathBuf>,
}

#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("cannot read the configuration from {origin}")]
    Read { origin: Source, source: io::Error },
    #[error("the configuration from {origin}")]
    Document { origin: Source, source: DocumentError },
    #[error("the configuration from {origin} is not valid")]
    Invalid { origin: Source, source: Problems },
    /// The configuration is invalid, and since there is no file, the flags are the cause.
    #[error("invalid command-line flags")]
    Flags { source: Problems },
}

#[derive(Debug, thiserror::Error)]
pub enum ParseError {
    #[error(transparent)]
    Document(#[from] DocumentError),
    #[error(transparent)]
    Invalid(#[from] Problems),
}

impl LoadedConfig {
    /// Reads the configuration, merges it over the defaults, and checks it.
    ///
    /// # Errors
    /// If the source cannot be read, is not YAML, breaks a rule, or asks for an unsupported feature.
    pub fn load(
        source: &Source,
        overrides: &Overrides<'_>,
        host: &HostAddresses,
    ) -> Result<LoadedConfig, LoadError> {
        let text =
            source.read().map_err(|error| LoadError::Read { origin: source.clone(), source: error })?;
        let is_file = text.is_some();
        let file = source.path().filter(|_| is_file);
        let text = text.unwrap_or_default();
        let mut loaded = LoadedConfig::parse(&text, overrides, host).map_err(|error| match error {
            ParseError::Document(error) => LoadError::Document { origin: source.clone(), source: error },
            ParseError::Invalid(problems) if is_file => {
                LoadError::Invalid { origin: source.clone(), source: problems }
            }
            ParseError::Invalid(problems) => LoadError::Flags { source: problems },
        })?;
        if is_file && document::parse(&text).is_ok_and(|document| document.root.is_null()) {
            let message =
                format!("{source} is empty, so the defaults apply: `k0s config create` prints them");
            loaded.warnings.push(Warning { path: FieldPath::root(), message });
        }
        Ok(LoadedConfig { file, ..loaded })
    }

    /// Like [`LoadedConfig::load`], for text that was already read.
    pub fn parse(
        text: &[u8],
        overrides: &Overrides<'_>,
        host: &HostAddresses,
    ) -> Result<LoadedConfig, ParseError> {
        let document = document::parse(text)?;
        let mut default = K0sConfig::default_on(host);
        if overrides.storage.is_none() {
            default.spec.storage.kind = overrides.default_storage;
        }
        let mut config = default.clone();
        let mut report = Report::default();
        if document.is_followed {
            report.warn_of(
                &FieldPath::root(),
                "only the first YAML document was read; everything after the second `---` was ignored",
            );
        }
        let root = FieldPath::root();
        config.read(document.root, &root, &mut report);
        config.spec.network.settle();
        config.spec.extensions.helm.repositories.iter_mut().for_each(Repository::settle);
        config.spec.api.settle(&mut report);
        if let Some(storage) = overrides.storage {
            config.spec.storage.choose(storage, &FieldPath::from("spec.storage"), &mut report);
        }
        config.check(&root, &mut report);
        support::check(&config, &default, overrides.data_dir, &mut report);
        let warnings = report.into_warnings()?;
        Ok(LoadedConfig { config, warnings, file: None })
    }
}

/// `--include-images` of `config create`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShowImages {
    No,
    Yes,
}

/// Output of `config create`: the defaults on this host.
pub fn create(host: &HostAddresses, images: ShowImages) -> String {
    K0sConfig::default_on(host).to_yaml(images)
}

impl K0sConfig {
    /// The configuration of a host without a configuration file.
    pub fn default_on(host: &HostAddresses) -> Self {
        let mut config = Self::default();
        config.spec.api.address = host.address;
        config.spec.storage.etcd.peer_address = host.address.to_string();
        config
    }

    pub fn is_hardened(&self) -> bool {
        self.spec.hardening.is_some()
    }

    /// Returns a JSON document with every default filled in. It contains secrets if the configuration does.
    pub fn to_document(&self) -> Value {
        self.write()
    }

    /// Like `to_document`, with every secret hidden.
    pub fn to_shown_document(&self) -> Value {
        let mut document = self.write();
        secret::hide(&mut document, &Self::schema());
        document
    }

    /// Returns this controller's configuration, combined with the cluster-wide part of a `ClusterConfig` object.
    ///
    /// # Errors
    /// If the result breaks one of the rules for a configuration file. Settings that belong to each controller are not read from
    /// the object.
    pub fn with_cluster_wide(&self, object: &Value, data_dir: &Path) -> Result<LoadedConfig, Problems> {
        let mut report = Report::default();
        let config = cluster_wide::merged(self, object, &mut report);
        config.check(&FieldPath::root(), &mut report);
        support::check(&config, &K0sConfig::default(), data_dir, &mut report);
        Ok(LoadedConfig { warnings: report.into_warnings()?, config, file: None })
    }

    /// Returns the ClusterConfig object for the API. It has the cluster-wide settings that differ from the defaults.
    pub fn to_cluster_wide(&self) -> Value {
        cluster_wide::object(self)
    }

    /// Returns YAML with the keys in alphabetical order, as upstream prints them. It contains secrets if the configuration does.
    pub fn to_yaml(&self, images: ShowImages) -> String {
        let mut config = self.write();
        if images == ShowImages::No {
            images::without_images(&mut config);
        }
        document::write(config.as_object().expect("a section is written as a mapping"))
    }

    /// Returns YAML with only the fields that differ from the defaults on `host`. Another host that reads the YAML therefore uses its
    /// own addresses. The YAML contains secrets if the configuration does.
    pub fn to_portable_yaml(&self, host: &HostAddresses) -> String {
        let default = Self::default_on(host).write();
        let changed = cluster_wide::without_defaults(&self.write(), &default).unwrap_or_default();
        let mut document = changed.as_object().cloned().unwrap_or_default();
        document.insert("apiVersion".to_owned(), self.api_version.as_str().into());
        document.insert("kind".to_owned(), self.kind.as_str().into());
        document::write(&document)
    }

    fn rules(&self, at: &FieldPath, report: &mut Report) {
        if !matches!(self.status, Value::Null | Value::Object(_)) {
            report.invalid(&at.child("status"), rendered(&self.status), "must be a mapping");
        }
    }
}

impl ClusterSpec {
    /// The value of `spec.history.enabled`. `None` means that the cluster's default applies.
    pub fn keeps_history(&self) -> Option<bool> {
        self.history.as_ref()?.enabled
    }

    /// The datastore to run.
    ///
    /// # Errors
    /// If the data source is not understood, or does not fit the type.
    pub fn datastore(&self, data_dir: &Path) -> Result<Datastore, FieldError> {
        self.storage.datastore(data_dir)
    }

    /// The address family that comes first wherever both are listed.
    pub fn primary_address_family(&self) -> AddressFamily {
        let public_address = self.api.public_host().parse::<std::net::IpAddr>();
        let detected = if public_address.is_ok_and(|address| address.is_ipv6()) {
            AddressFamily::Ipv6
        } else {
            AddressFamily::Ipv4
        };
        self.network.primary_address_family.unwrap_or(detected)
    }

    /// Returns every name that the user gave for the API, including the virtual IP addresses.
    pub fn api_names(&self) -> Vec<String> {
        let mut names = self.api.names();
        let shared = self.network.virtual_addresses();
        let shared: Vec<_> =
            shared.iter().map(ToString::to_string).filter(|name| !names.contains(name)).collect();
        names.extend(shared);
        names
    }

    /// The configured names in the certificates of the API server and of konnectivity-server.
    pub fn server_names(&self) -> Vec<String> {
        let of_konnectivity =
            self.konnectivity.external_address.iter().map(|external| external.host().to_owned());
        self.api_names().into_iter().chain(of_konnectivity).collect()
    }

    /// Service ranges, the primary family first.
    pub fn service_cidrs(&self) -> Vec<Cidr> {
        self.network.service_cidrs(self.primary_address_family())
    }

    /// Pod ranges, the primary family first.
    pub fn pod_cidrs(&self) -> Vec<Cidr> {
        self.network.pod_cidrs(self.primary_address_family())
    }

    /// The value of `--feature-gates` for a component: `given` from its `extraArgs`, then `spec.featureGates`. `None` if empty.
    pub fn feature_gates_argument(&self, component: &str, given: Option<&str>) -> Option<String> {
        feature_gates::argument(&self.feature_gates, component, given)
    }

    fn rules(&self, at: &FieldPath, report: &mut Report) {
        registries::refuse_duplicates(&self.registries, &at.child("registries"), report);
        if let Some(shared) = &self.network.control_plane_load_balancing {
            shared.rules_in_use(self.api.address, report);
        }
        if self.api.only_bind_to_address
            && self.network.keepalived().is_some_and(|shared| shared.disable_load_balancer)
        {
            let detail = "with disableLoadBalancer, nothing would listen on the virtual address";
            report.forbidden(&at.child("api").child("onlyBindToAddress"), detail);
        }
        if self.storage.etcd.external_cluster.is_some() && self.storage.kind == StorageType::Etcd {
            let paths = [
                self.backup.is_some().then(|| at.child("backup")),
                self.api.encrypt_secrets.then(|| at.child("api").child("encryptSecrets")),
            ];
            paths
                .iter()
                .flatten()
                .for_each(|path| report.forbidden(path, "does not work with an external etcd"));
        }
        let enabled = self.network.node_local_load_balancing.enabled;
        if enabled && self.api.external_address.is_some() {
            let path = at.child("network").child("nodeLocalLoadBalancing").child("enabled");
            report.forbidden(&path, "cannot be used together with spec.api.externalAddress");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(address: &str) -> HostAddresses {
        let address = address.parse().unwrap();
        HostAddresses { address, addresses: vec![address] }
    }

    fn loaded(text: &str) -> Result<K0sConfig, String> {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("k0s.yaml");
        std::fs::write(&file, text).unwrap();
        let overrides = Overrides {
            storage: Some(StorageType::Sqlite),
            default_storage: StorageType::Etcd,
            data_dir: Path::new("/data"),
        };
        let shown = |error: LoadError| {
            let source = std::error::Error::source(&error).expect("every error of loading has a source");
            format!("{error}: {source}").replace(&file.display().to_string(), "FILE")
        };
        LoadedConfig::load(&Source::File(file.clone()), &overrides, &host("192.0.2.10"))
            .map(|loaded| loaded.config)
            .map_err(shown)
    }

    #[test]
    fn errors_name_the_file_and_the_field() {
        assert_eq!(
            loaded("spec: {api: {port: 0.5, prot: 1}}").unwrap_err(),
            "the configuration from FILE is not valid: spec.api.prot: unknown field, did you mean \"port\"?\n\
             spec.api.port: Invalid value: 0.5: must be a whole number"
        );
        assert_eq!(
            loaded("a: 1\na: 2").unwrap_err(),
            "the configuration from FILE: line 2, column 1: field \"a\" is given twice"
        );
        let missing = Source::File("/nonexistent/k0s.yaml".into());
        let overrides =
            Overrides { storage: None, default_storage: StorageType::Etcd, data_dir: Path::new("/data") };
        let error = LoadedConfig::load(&missing, &overrides, &host("192.0.2.10")).unwrap_err();
        assert_eq!(error.to_string(), "cannot read the configuration from /nonexistent/k0s.yaml");
    }

    #[test]
    fn the_datastore_comes_from_the_flag_and_the_data_directory() {
        let config = loaded("").unwrap();
        let sqlite = Datastore::Sqlite { file: "/data/db/state.db".into() };
        assert_eq!(config.spec.datastore(Path::new("/data")), Ok(sqlite));
        assert!(matches!(
            K0sConfig::default().spec.datastore(Path::new("/data")),
            Ok(Datastore::Raft { .. })
        ));
    }

    #[test]
    fn the_flag_wins_over_the_default_of_a_single_node() {
        let datastore = |storage| {
            let data_dir = Path::new("/data");
            let overrides = Overrides { storage, default_storage: StorageType::Kine, data_dir };
            LoadedConfig::parse(b"", &overrides, &host("192.0.2.10"))
                .unwrap()
                .config
                .spec
                .datastore(data_dir)
                .unwrap()
        };
        assert!(matches!(datastore(None), Datastore::Sqlite { .. }));
        assert!(matches!(datastore(Some(StorageType::Raft)), Datastore::Raft { .. }));
    }

    #[test]
    fn the_primary_family_is_that_of_the_address_the_api_is_known_by() {
        let family = |address: &str, external: Option<&str>| {
            let mut config = K0sConfig::default_on(&host(address));
            config.spec.api.external_address = external.map(|external| external.parse().unwrap());
            config.spec.primary_address_family()
        };
        assert_eq!(family("192.0.2.1", None), AddressFamily::Ipv4);
        assert_eq!(family("2001:db8::1", None), AddressFamily::Ipv6);
        assert_eq!(family("2001:db8::1", Some("lb.example.com")), AddressFamily::Ipv4);
        assert_eq!(family("192.0.2.1", Some("[2001:db8::1]:443")), AddressFamily::Ipv6);
    }

    #[test]
    fn hardening_stays_through_a_backup_and_a_dynamic_configuration() {
        let config = loaded("spec: {hardening: cis}").unwrap();
        let saved = config.to_portable_yaml(&host("192.0.2.10"));
        assert!(loaded(&saved).unwrap().is_hardened() && !saved.contains("annotations"), "{saved}");
        assert!(
            config
                .with_cluster_wide(&config.to_cluster_wide(), Path::new("/data"))
                .unwrap()
                .config
                .is_hardened()
        );
        assert!(loaded("spec: {hardening: stig}").unwrap_err().contains("spec.hardening"));
    }
}
