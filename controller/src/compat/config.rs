//! Released items of `controller::config`.
//!
//! Invariant: a configuration loses nothing when it is converted to [`ClusterConfig`] and back. The released (frozen) types lack
//! the newer fields of `spec`. These fields are kept in an annotation, as Kubernetes does for fields that an older version of a
//! type lacks. Only the conversion writes that annotation, and it discards any value that came from a file.

#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::config::{
    AddressFamily, Api, ApiVersion, BackupSpec, Cidr, ClusterSpec, ControllerManager, Datastore, Extensions,
    FeatureGate, Field, FieldError, FieldPath, HostAddresses, Images, InstallConfig, K0sConfig, Keep, Kind,
    Konnectivity, LoadError, LoadedConfig, Metadata, MetricsServer, Network, Overrides, ParseError, Problems,
    Report, S3Spec, Scheduler, ShowImages, Source, Storage, Telemetry, Warning, WorkerProfile,
    without_defaults,
};

const ANNOTATION: &str = "k0s.k0sproject.io/later-fields";

/// The content of `k0s.yaml`.
#[derive(Clone, Debug, PartialEq)]
pub struct ClusterConfig {
    pub api_version: ApiVersion,
    pub kind: Kind,
    pub metadata: Metadata,
    pub spec: Spec,
    /// Present in objects read back from the API; means nothing in a file.
    pub status: Value,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Spec {
    pub api: Api,
    pub controller_manager: ControllerManager,
    pub scheduler: Scheduler,
    pub storage: Storage,
    pub network: Network,
    /// Named sets of kubelet settings. A worker chooses one of them with `--profile`.
    pub worker_profiles: Vec<WorkerProfile>,
    pub telemetry: Telemetry,
    /// System users that the components run as.
    pub install_config: InstallConfig,
    pub images: Images,
    pub extensions: Extensions,
    pub konnectivity: Konnectivity,
    /// Feature gates of Kubernetes.
    pub feature_gates: Vec<FeatureGate>,
    pub metrics_server: Option<MetricsServer>,
    /// Backups that k0s takes by itself.
    pub backup: Option<Backup>,
}

/// `spec.backup`. The manual's reference of `k0s.yaml` describes the fields.
#[derive(Clone, Debug, PartialEq)]
pub struct Backup {
    pub schedule: String,
    pub keep: Keep,
    pub target: String,
    pub continuous: bool,
    pub encrypt_to: Vec<String>,
    pub s3: S3,
}

/// `spec.backup.s3`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct S3 {
    pub endpoint: String,
    pub region: String,
    pub ca_file: String,
    pub path_style: Option<bool>,
    pub credentials_file: String,
    pub use_metadata_service: bool,
}

/// A configuration that has passed all checks.
#[derive(Debug)]
pub struct Loaded {
    pub config: ClusterConfig,
    /// Each warning is one line for the log.
    pub warnings: Vec<String>,
    /// The file it was read from; `None` for standard input and for defaults.
    pub file: Option<PathBuf>,
}

/// Reads the configuration, merges it over the defaults, and checks it.
///
/// # Errors
/// If the source cannot be read, is not YAML, breaks a rule, or asks for an unsupported feature.
pub fn load(source: &Source, overrides: &Overrides<'_>, host: &HostAddresses) -> Result<Loaded, LoadError> {
    LoadedConfig::load(source, overrides, host).map(Loaded::of)
}

/// Like [`load`], for text that was already read.
///
/// # Errors
/// See [`load`].
pub fn parse(text: &[u8], overrides: &Overrides<'_>, host: &HostAddresses) -> Result<Loaded, ParseError> {
    LoadedConfig::parse(text, overrides, host).map(Loaded::of)
}

impl Loaded {
    fn of(living: LoadedConfig) -> Loaded {
        Loaded {
            config: ClusterConfig::of(&living.config),
            warnings: messages(living.warnings),
            file: living.file,
        }
    }
}

impl Report {
    pub fn warn(&mut self, warning: impl Into<String>) {
        self.warn_of(&FieldPath::root(), warning);
    }

    /// Returns the warnings if there is no error, else all errors.
    pub fn finish(self) -> Result<Vec<String>, Problems> {
        self.into_warnings().map(messages)
    }
}

fn messages(warnings: Vec<Warning>) -> Vec<String> {
    warnings.into_iter().map(|warning| warning.message).collect()
}

impl ClusterConfig {
    /// The configuration of a host without a configuration file.
    pub fn default_on(host: &HostAddresses) -> Self {
        Self::of(&K0sConfig::default_on(host))
    }

    /// Returns a JSON document with every default filled in. It contains secrets if the configuration does.
    pub fn to_document(&self) -> Value {
        self.to_living().to_document()
    }

    /// Like `to_document`, with every secret hidden.
    pub fn to_shown_document(&self) -> Value {
        self.to_living().to_shown_document()
    }

    /// Returns this controller's configuration, combined with the cluster-wide part of a `ClusterConfig` object.
    ///
    /// # Errors
    /// If the result breaks one of the rules for a configuration file. Settings that belong to each controller are not read from
    /// the object.
    pub fn with_cluster_wide(&self, object: &Value, data_dir: &Path) -> Result<Loaded, Problems> {
        self.to_living().with_cluster_wide(object, data_dir).map(Loaded::of)
    }

    /// Returns the ClusterConfig object for the API. It has the cluster-wide settings that differ from the defaults.
    pub fn to_cluster_wide(&self) -> Value {
        self.to_living().to_cluster_wide()
    }

    /// Returns YAML with the keys in alphabetical order, as upstream prints them. It contains secrets if the configuration does.
    pub fn to_yaml(&self, images: ShowImages) -> String {
        self.to_living().to_yaml(images)
    }

    /// Returns YAML with only the fields that differ from the defaults on `host`. It contains secrets if the configuration does.
    pub fn to_portable_yaml(&self, host: &HostAddresses) -> String {
        self.to_living().to_portable_yaml(host)
    }

    pub(super) fn of(living: &K0sConfig) -> Self {
        let spec = Spec::of(&living.spec);
        // Find the missing fields by comparing the two forms, so that fields which later releases add are kept too.
        let rest = without_defaults(&living.spec.write(), &spec.to_living().write());
        let mut metadata = living.metadata.clone();
        metadata.annotations.remove(ANNOTATION);
        metadata.annotations.extend(rest.map(|rest| (ANNOTATION.to_owned(), rest.to_string())));
        Self {
            api_version: living.api_version,
            kind: living.kind,
            metadata,
            spec,
            status: living.status.clone(),
        }
    }

    pub(super) fn to_living(&self) -> K0sConfig {
        let mut metadata = self.metadata.clone();
        let kept = metadata.annotations.remove(ANNOTATION).and_then(|text| serde_json::from_str(&text).ok());
        let mut rest = ClusterSpec::default();
        // These values were checked when the file was read.
        rest.read(kept.unwrap_or_default(), &FieldPath::from("spec"), &mut Report::default());
        K0sConfig {
            api_version: self.api_version,
            kind: self.kind,
            metadata,
            spec: self.spec.over(rest),
            status: self.status.clone(),
        }
    }
}

impl Default for ClusterConfig {
    fn default() -> Self {
        Self::of(&K0sConfig::default())
    }
}

impl Spec {
    /// The datastore to run.
    ///
    /// # Errors
    /// If the data source is not understood, or does not fit the type.
    pub fn datastore(&self, data_dir: &Path) -> Result<Datastore, FieldError> {
        self.to_living().datastore(data_dir)
    }

    /// The address family that comes first wherever both are listed.
    pub fn primary_address_family(&self) -> AddressFamily {
        self.to_living().primary_address_family()
    }

    /// Returns every name that the user gave for the API, including the virtual IP addresses.
    pub fn api_names(&self) -> Vec<String> {
        self.to_living().api_names()
    }

    /// Service ranges, the primary family first.
    pub fn service_cidrs(&self) -> Vec<Cidr> {
        self.to_living().service_cidrs()
    }

    /// Pod ranges, the primary family first.
    pub fn pod_cidrs(&self) -> Vec<Cidr> {
        self.to_living().pod_cidrs()
    }

    /// The value of `--feature-gates` for a component: `given` from its `extraArgs`, then `spec.featureGates`. `None` if empty.
    pub fn feature_gates_argument(&self, component: &str, given: Option<&str>) -> Option<String> {
        self.to_living().feature_gates_argument(component, given)
    }

    fn of(living: &ClusterSpec) -> Self {
        Self {
            api: living.api.clone(),
            controller_manager: living.controller_manager.clone(),
            scheduler: living.scheduler.clone(),
            storage: living.storage.clone(),
            network: living.network.clone(),
            worker_profiles: living.worker_profiles.clone(),
            telemetry: living.telemetry.clone(),
            install_config: living.install_config.clone(),
            images: living.images.clone(),
            extensions: living.extensions.clone(),
            konnectivity: living.konnectivity.clone(),
            feature_gates: living.feature_gates.clone(),
            metrics_server: living.metrics_server.clone(),
            backup: living.backup.clone().map(Backup::of),
        }
    }

    pub(super) fn to_living(&self) -> ClusterSpec {
        self.over(ClusterSpec::default())
    }

    /// `rest` provides the fields that this type lacks.
    fn over(&self, rest: ClusterSpec) -> ClusterSpec {
        ClusterSpec {
            api: self.api.clone(),
            controller_manager: self.controller_manager.clone(),
            scheduler: self.scheduler.clone(),
            storage: self.storage.clone(),
            network: self.network.clone(),
            worker_profiles: self.worker_profiles.clone(),
            telemetry: self.telemetry.clone(),
            install_config: self.install_config.clone(),
            images: self.images.clone(),
            extensions: self.extensions.clone(),
            konnectivity: self.konnectivity.clone(),
            feature_gates: self.feature_gates.clone(),
            metrics_server: self.metrics_server.clone(),
            backup: self.backup.as_ref().map(|backup| backup.over(rest.backup.clone().unwrap_or_default())),
            ..rest
        }
    }
}

impl Default for Spec {
    fn default() -> Self {
        Self::of(&ClusterSpec::default())
    }
}

impl Backup {
    fn of(living: BackupSpec) -> Self {
        let BackupSpec { schedule, keep, target, continuous, encrypt_to, s3, .. } = living;
        let S3Spec { endpoint, region, ca_file, path_style, credentials_file, use_metadata_service, .. } = s3;
        let s3 = S3 { endpoint, region, ca_file, path_style, credentials_file, use_metadata_service };
        Self { schedule, keep, target, continuous, encrypt_to, s3 }
    }

    /// `rest` provides the fields that this type lacks.
    pub(super) fn over(&self, rest: BackupSpec) -> BackupSpec {
        let Self { schedule, keep, target, continuous, encrypt_to, s3 } = self.clone();
        let S3 { endpoint, region, ca_file, path_style, credentials_file, use_metadata_service } = s3;
        let s3 = S3Spec {
            endpoint,
            region,
            ca_file,
            path_style,
            credentials_file,
            use_metadata_service,
            ..rest.s3
        };
        BackupSpec { schedule, keep, target, continuous, encrypt_to, s3, ..rest }
    }
}

impl Default for Backup {
    fn default() -> Self {
        Self::of(BackupSpec::default())
    }
}
