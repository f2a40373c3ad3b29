//! The kubelet: its configuration file, its arguments, and its process.
//!
//! The cluster's part of the configuration comes from the worker profile, and this module adds the settings that depend on the
//! machine. Invariant: the same profile, options and facts give the same file and arguments. Called by `role`.

use crate::host::memory;
use std::collections::BTreeMap;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use hyper::StatusCode;
use hyper_util::rt::TokioIo;
use serde_json::{Map, Value, json};
use tokio::net::TcpStream;

use crate::host::arguments::{Arguments, Overridden};
use crate::host::executables::{MissingExecutable, SearchPath};
use crate::host::files::{self, Access, FileError};
use crate::host::http;
use crate::host::paths::Paths;
use crate::host::ports::PortClaim;
use crate::role::bootstrap::{KubeletFiles, certificate_dir};
use crate::supervise::{ComponentSpec, Readiness, SETTLE, component_environment};

pub const NAME: &str = "kubelet";

const HOSTNAME_OVERRIDE: &str = "hostname-override";
const NODE_IP: &str = "node-ip";
const RESOLV_CONF: &str = "resolvConf";
/// The container runtime's cgroup (`--runtime-cgroups`). As in upstream, the worker profile moves the kubelet into this cgroup too.
const RUNTIME_CGROUP: &str = "/system.slice/containerd.service";
/// The kubelet deletes images when disk usage exceeds the first percentage, until usage falls to the second.
const IMAGE_LIMITS: [&str; 2] = ["imageGCHighThresholdPercent", "imageGCLowThresholdPercent"];
/// Variable that tells our kubelet where containerd listens (`upstream/kubernetes/main.go`).
const CONTAINERD_ADDRESS: &str = "CONTAINERD_ADDRESS";
const HEALTHZ_PORT: u16 = 10248;
const PORT: u16 = 10250;
const CONFIG_FILE: &str = "config.yaml";
const CONFIG_MODE: u32 = 0o600;
const CA_MODE: u32 = 0o644;
const DIRECTORY_MODE: u32 = 0o755;
const REPLY_BYTES_MAX: usize = 4096;

#[derive(Debug, thiserror::Error)]
pub enum KubeletError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Missing(#[from] MissingExecutable),
}

/// A taint in kubectl's form `key[=value]:effect`. A key alone is accepted too, as in upstream, but is ignored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Taint {
    key: String,
    value: String,
    effect: String,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} must be key=value:effect with one of the effects NoSchedule, PreferNoSchedule, NoExecute")]
pub struct TaintError(String);

impl Taint {
    /// Checks the taint's key and value against the rules of Kubernetes.
    pub fn check(&self) -> Result<(), &'static str> {
        super::labels::check_pair(&self.key, &self.value)
    }
}

impl FromStr for Taint {
    type Err = TaintError;

    fn from_str(text: &str) -> Result<Taint, TaintError> {
        let wrong = || TaintError(text.to_owned());
        if !text.is_empty() && !text.contains([':', '=']) {
            return Ok(Taint { key: text.to_owned(), value: String::new(), effect: String::new() });
        }
        let (taint, effect) = text.rsplit_once(':').ok_or_else(wrong)?;
        let (key, value) = taint.split_once('=').unwrap_or((taint, ""));
        if key.is_empty() || !["NoSchedule", "PreferNoSchedule", "NoExecute"].contains(&effect) {
            return Err(wrong());
        }
        Ok(Taint { key: key.to_owned(), value: value.to_owned(), effect: effect.to_owned() })
    }
}

impl fmt::Display for Taint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Taint { key, value, effect } = self;
        match value.is_empty() {
            true if effect.is_empty() => write!(f, "{key}"),
            true => write!(f, "{key}:{effect}"),
            false => write!(f, "{key}={value}:{effect}"),
        }
    }
}

/// The user's settings for this node.
#[derive(Debug, Clone, Default)]
pub struct KubeletOptions {
    pub root_dir: PathBuf,
    /// Each label is `key=value`.
    pub labels: Vec<String>,
    pub taints: Vec<Taint>,
    /// `--kubelet-extra-args`.
    pub extra_args: BTreeMap<String, String>,
    pub has_cloud_provider: bool,
    pub log_level: String,
}

/// Everything that the kubelet's process depends on besides the options.
#[derive(Debug)]
pub struct Facts<'a> {
    pub paths: &'a Paths,
    pub search: &'a SearchPath,
    pub environment: &'a [(String, String)],
    /// The KubeletConfiguration of the worker profile.
    pub profile: &'a Map<String, Value>,
    /// The node's addresses if the kubelet does not find them by itself.
    pub node_ips: Vec<IpAddr>,
    pub node_name: &'a str,
    /// The `resolv.conf` for pods that use the host's DNS. `None` if the user has chosen their own `resolv.conf`.
    pub resolv_conf: Option<&'a Path>,
    /// URL of the container runtime's socket.
    pub runtime_endpoint: &'a str,
    pub credentials: &'a KubeletFiles,
    /// PEM text of the CA that signs the certificates of the clients that may use the kubelet's API.
    pub ca_certificate: &'a [u8],
}

/// The kubelet's component spec, the ports that it listens on, and the arguments that the user has overridden.
#[derive(Debug)]
pub struct Kubelet {
    pub component: ComponentSpec,
    pub ports: Vec<PortClaim>,
    pub overridden: Vec<Overridden>,
}

impl KubeletOptions {
    /// Writes the kubelet's files and describes its process.
    pub fn component(&self, facts: &Facts<'_>) -> Result<Kubelet, KubeletError> {
        let paths = facts.paths;
        let run_dir = paths.kubelet_run_dir();
        for directory in [&run_dir, &self.root_dir] {
            files::ensure_directory(directory, Access::new(DIRECTORY_MODE))?;
        }
        for taint in self.taints.iter().filter(|taint| taint.effect.is_empty()) {
            tracing::warn!(
                "--taints={taint} is ignored because it names no effect, such as {taint}:NoSchedule"
            );
        }
        let ca = run_dir.join("ca.crt");
        let config = run_dir.join(CONFIG_FILE);
        files::ensure(&ca, facts.ca_certificate, Access::new(CA_MODE))?;
        let has_own_containerd =
            facts.runtime_endpoint.ends_with(&*paths.containerd_socket().to_string_lossy());
        let machine = Machine::detect(&self.root_dir, has_own_containerd.then(|| paths.containerd_dir()));
        let configuration = self.configuration(facts, &ca, &machine);
        let text = serde_saphyr::to_string(&configuration).expect("the document has string keys only");
        files::ensure(&config, text.as_bytes(), Access::new(CONFIG_MODE))?;

        let port = self.setting(&configuration, "port", "port").unwrap_or(PORT);
        let healthz = self.healthz(&configuration);
        let configured_by = "the worker profile or --kubelet-extra-args";
        let claim = |port, address| PortClaim { component: NAME, address, port, configured_by };
        let ports = vec![
            claim(port, self.setting(&configuration, "address", "address")),
            claim(healthz.port(), Some(healthz.ip())),
        ];
        let mut overridden = Vec::new();
        let runtime = facts.runtime_endpoint.trim_start_matches("unix://").to_owned();
        let environment = facts.environment.iter().cloned().chain([(CONTAINERD_ADDRESS.to_owned(), runtime)]);
        let mut generation = DefaultHasher::new();
        (text, facts.ca_certificate).hash(&mut generation);
        let component = ComponentSpec {
            args: self.arguments(facts, &config, &mut overridden),
            env: component_environment(NAME, environment, &paths.staged_bin_dir()),
            working_dir: paths.data_dir.clone(),
            readiness: readiness(healthz),
            files_generation: generation.finish(),
            ..ComponentSpec::new(NAME, facts.search.find(NAME)?)
        };
        Ok(Kubelet { component, ports, overridden })
    }

    /// Returns the value of a flag in `--kubelet-extra-args`, or else the value of the field in the configuration. The kubelet uses
    /// the same precedence.
    fn setting<T: FromStr>(&self, configuration: &Map<String, Value>, flag: &str, field: &str) -> Option<T> {
        let written = configuration
            .get(field)
            .map(|value| value.as_str().map_or_else(|| value.to_string(), str::to_owned));
        self.extra_args.get(flag).cloned().or(written)?.parse().ok()
    }

    fn healthz(&self, configuration: &Map<String, Value>) -> SocketAddr {
        let address = self.setting(configuration, "healthz-bind-address", "healthzBindAddress");
        let address = address
            .filter(|address: &IpAddr| !address.is_unspecified())
            .unwrap_or(Ipv4Addr::LOCALHOST.into());
        SocketAddr::new(
            address,
            self.setting(configuration, "healthz-port", "healthzPort").unwrap_or(HEALTHZ_PORT),
        )
    }

    fn configuration(&self, facts: &Facts<'_>, ca: &Path, machine: &Machine) -> Map<String, Value> {
        let mut configuration = facts.profile.clone();
        let mut set_default = |name: &str, value: Value| {
            configuration.entry(name).or_insert(value);
        };
        set_default("apiVersion", json!("kubelet.config.k8s.io/v1beta1"));
        set_default("kind", json!("KubeletConfiguration"));
        if let Some(file) = facts.resolv_conf {
            set_default(RESOLV_CONF, json!(file));
        }
        if machine.has_cgroup_v1 {
            // Since Kubernetes 1.35, the kubelet refuses to start on cgroup v1 without this setting.
            set_default("failCgroupV1", json!(false));
        }
        let of_pods = DiskReserve::of(machine.pods_disk_bytes);
        let of_images = DiskReserve::of(machine.images_disk_bytes);
        let of_memory = (machine.memory_bytes < SMALL_MEMORY_BYTES).then_some(machine.memory_bytes / 10);
        if of_pods.is_some() || of_images.is_some() || of_memory.is_some() {
            set_default("evictionHard", eviction(of_memory, of_pods.as_ref(), of_images.as_ref()));
        }
        // The low threshold must be below the high one, so set neither if the user has set one of them.
        if let Some(reserve) =
            of_images.filter(|_| !IMAGE_LIMITS.iter().any(|name| facts.profile.contains_key(*name)))
        {
            let [high, low] = IMAGE_LIMITS;
            set_default(high, json!(reserve.images_percent_max));
            set_default(low, json!(reserve.images_percent_max - 5));
        }
        configuration.insert("containerRuntimeEndpoint".to_owned(), json!(facts.runtime_endpoint));
        let certificates = object(object(&mut configuration, "authentication"), "x509");
        certificates.insert("clientCAFile".to_owned(), json!(ca));
        // The API server refuses a node that has a taint with an empty `effect` field.
        let taints: Vec<_> = self.taints.iter().filter(|taint| !taint.effect.is_empty()).collect();
        if !taints.is_empty() {
            // As in upstream, these taints replace the profile's taints. Merging could duplicate a taint, and the API server refuses
            // a node with duplicate taints.
            let ours = taints.iter().map(|t| json!({"key": t.key, "value": t.value, "effect": t.effect}));
            configuration.insert("registerWithTaints".to_owned(), ours.collect());
        }
        configuration
    }

    fn arguments(&self, facts: &Facts<'_>, config: &Path, overridden: &mut Vec<Overridden>) -> Vec<String> {
        let credentials = facts.credentials;
        let mut arguments = Arguments::default();
        arguments.set("root-dir", self.root_dir.display());
        arguments.set("config", config.display());
        arguments.set("kubeconfig", credentials.kubeconfig.display());
        arguments.set("cert-dir", certificate_dir(&self.root_dir).display());
        arguments.set("runtime-cgroups", RUNTIME_CGROUP);
        arguments.set("v", &self.log_level);
        if let Some(bootstrap) = &credentials.bootstrap {
            arguments.set("bootstrap-kubeconfig", bootstrap.display());
        }
        if !self.labels.is_empty() {
            arguments.set("node-labels", self.labels.join(","));
        }
        if !facts.node_ips.is_empty() {
            arguments
                .set(NODE_IP, facts.node_ips.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(","));
        }
        if self.has_cloud_provider {
            arguments.set("cloud-provider", "external");
        }
        overridden.extend(arguments.override_with(NAME, &self.extra_args, "--kubelet-extra-args"));
        arguments.set(HOSTNAME_OVERRIDE, facts.node_name);
        arguments.into_argv(&[])
    }

    /// True if the user has chosen the node's addresses.
    pub fn names_addresses(&self) -> bool {
        self.extra_args.contains_key(NODE_IP)
    }

    /// True if the user has chosen the `resolv.conf` for pods.
    pub(super) fn names_resolv_conf(&self, profile: &Map<String, Value>) -> bool {
        self.extra_args.contains_key("resolv-conf") || profile.get(RESOLV_CONF).is_some_and(Value::is_string)
    }

    /// The addresses that the user has chosen.
    pub(super) fn named_addresses(&self) -> Vec<IpAddr> {
        let given = self.extra_args.get(NODE_IP).into_iter().flat_map(|given| given.split(','));
        given.filter_map(|address| address.trim().parse().ok()).collect()
    }

    /// The file from which the running kubelet takes the DNS settings of new pods.
    pub(super) fn resolv_conf_in_use(&self, paths: &Paths) -> Result<PathBuf, tower::BoxError> {
        let text = std::fs::read_to_string(paths.kubelet_run_dir().join(CONFIG_FILE))?;
        Ok(self.setting(&serde_saphyr::from_str(&text)?, "resolv-conf", RESOLV_CONF).unwrap_or_default())
    }

    /// Name of this node in the cluster, in lower case: the host name, unless the user has chosen another name.
    pub fn node_name(&self) -> String {
        let host = rustix::system::uname();
        let given = self.extra_args.get(HOSTNAME_OVERRIDE).cloned();
        given.unwrap_or_else(|| host.nodename().to_string_lossy().into_owned()).trim().to_lowercase()
    }
}

/// Returns the JSON object in the field `name`. Any other value, which the kubelet would refuse, is replaced by an empty object.
fn object<'a>(fields: &'a mut Map<String, Value>, name: &str) -> &'a mut Map<String, Value> {
    let value = fields.entry(name).or_insert(Value::Null);
    if !value.is_object() {
        *value = json!({});
    }
    value.as_object_mut().expect("it is an object now")
}

/// Properties of the machine that the configuration depends on.
#[derive(Debug)]
struct Machine {
    has_cgroup_v1: bool,
    memory_bytes: u64,
    /// Size of the file system with the kubelet's directory.
    pods_disk_bytes: u64,
    /// Size of the file system with the images; 0 if the runtime is the user's, whose directory is unknown.
    images_disk_bytes: u64,
}

impl Machine {
    fn detect(root_dir: &Path, containerd_dir: Option<PathBuf>) -> Machine {
        let has_cgroup_v1 = !Path::new("/sys/fs/cgroup/cgroup.controllers").exists();
        let size = |dir: &Path| rustix::fs::statvfs(dir).map_or(0, |disk| disk.f_blocks * disk.f_frsize);
        Machine {
            has_cgroup_v1,
            memory_bytes: memory::of_machine(),
            pods_disk_bytes: size(root_dir),
            images_disk_bytes: containerd_dir.as_deref().map_or(0, size),
        }
    }
}

/// On a machine with less memory than this, the kubelet keeps a tenth of the memory free. Its default of 100 MiB would be a third
/// of the memory on a 384 MB machine.
const SMALL_MEMORY_BYTES: u64 = 900 << 20;

/// Free space that the kubelet keeps on a large disk. By default the kubelet evicts pods and deletes images when 15 % of the disk
/// is free, which may be hundreds of gigabytes.
#[derive(Debug, PartialEq, Eq)]
struct DiskReserve {
    /// Images are deleted when more than this percentage of the disk is in use.
    images_percent_max: u64,
}

impl DiskReserve {
    const BYTES: u64 = 10 << 30;
    /// The kubelet's default for `imageGCHighThresholdPercent`.
    const USUAL_PERCENT_MAX: u64 = 85;

    /// Returns `None` for a disk so small that 15 % of it is less than the reserve.
    fn of(disk_bytes: u64) -> Option<DiskReserve> {
        let used_max = disk_bytes.checked_sub(Self::BYTES)?;
        let images_percent_max = used_max * 100 / disk_bytes;
        (images_percent_max > Self::USUAL_PERCENT_MAX).then_some(DiskReserve { images_percent_max })
    }
}

/// Returns the kubelet's default eviction limits, adjusted for little memory and large disks. All limits are listed, because the
/// kubelet turns off every limit that is missing from the list.
fn eviction(of_memory: Option<u64>, of_pods: Option<&DiskReserve>, of_images: Option<&DiskReserve>) -> Value {
    json!({
        "memory.available": format!("{}Mi", of_memory.map_or(100, |bytes| bytes >> 20)),
        "nodefs.available": of_pods.map_or("10%", |_| "5Gi"),
        "nodefs.inodesFree": "5%",
        "imagefs.available": of_images.map_or("15%", |_| "5Gi"),
        "imagefs.inodesFree": "5%",
    })
}

/// The kubelet answers `/healthz` without TLS. Port 0 turns it off.
fn readiness(address: SocketAddr) -> Readiness {
    if address.port() == 0 {
        return Readiness::RunningFor(SETTLE);
    }
    Readiness::probe(move || async move {
        let stream =
            TcpStream::connect(address).await.map_err(|_| format!("it does not listen on {address} yet"))?;
        match http::get(TokioIo::new(stream), "/healthz", REPLY_BYTES_MAX).await {
            Ok((StatusCode::OK, _)) => Ok(()),
            Ok((status, body)) => {
                Err(format!("/healthz answers {status}: {}", String::from_utf8_lossy(&body).trim()))
            }
            Err(error) => Err(format!("/healthz: {error}")),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::paths::PathChoices;

    #[test]
    fn taints_are_written_as_for_kubectl() {
        for text in ["node-role.kubernetes.io/control-plane:NoSchedule", "a=b:NoExecute", "a"] {
            assert_eq!(text.parse::<Taint>().unwrap().to_string(), text);
        }
        for wrong in ["", "a=b", "a:Never", ":NoSchedule"] {
            assert!(wrong.parse::<Taint>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_large_disk_keeps_gigabytes_free_and_a_small_one_its_share() {
        let percent =
            |gigabytes: u64| DiskReserve::of(gigabytes << 30).map(|reserve| reserve.images_percent_max);
        assert_eq!([0, 5, 20, 66, 100, 250].map(percent), [None, None, None, None, Some(90), Some(96)]);
    }

    #[test]
    fn profile_is_completed_by_the_machine_and_options_by_ours() {
        let paths =
            Paths::resolve(PathChoices { data_dir: Some("/d".into()), ..Default::default() }, true).unwrap();
        let profile = json!({
            "authentication": {"anonymous": {}, "x509": "nonsense"},
            "clusterDNS": ["10.96.0.10"],
            "registerWithTaints": [{"key": "x", "effect": "NoSchedule"}],
            "resolvConf": "/own",
        });
        let credentials = KubeletFiles { kubeconfig: "/k".into(), bootstrap: Some("/b".into()) };
        let facts = Facts {
            paths: &paths,
            search: &SearchPath::of(&paths),
            environment: &[],
            profile: profile.as_object().unwrap(),
            node_ips: vec!["192.0.2.1".parse().unwrap(), "fd00::1".parse().unwrap()],
            node_name: "node-1",
            resolv_conf: None,
            runtime_endpoint: "unix:///run/k0s/containerd.sock",
            credentials: &credentials,
            ca_certificate: b"",
        };
        let options = KubeletOptions {
            root_dir: "/d/kubelet".into(),
            labels: vec!["a=b".into(), "c=d".into()],
            taints: vec!["x:NoSchedule".parse().unwrap(), "bare".parse().unwrap()],
            extra_args: [("hostname-override", "Node-1"), ("v", "5")]
                .map(|(n, v)| (n.into(), v.into()))
                .into(),
            log_level: "1".into(),
            ..Default::default()
        };
        let machine = Machine {
            has_cgroup_v1: true,
            memory_bytes: 970 << 20,
            pods_disk_bytes: 1 << 30,
            images_disk_bytes: 1 << 30,
        };
        assert_eq!(
            Value::from(options.configuration(&facts, Path::new("/ca"), &machine)),
            json!({
                "apiVersion": "kubelet.config.k8s.io/v1beta1",
                "kind": "KubeletConfiguration",
                "authentication": {"anonymous": {}, "x509": {"clientCAFile": "/ca"}},
                "clusterDNS": ["10.96.0.10"],
                "containerRuntimeEndpoint": "unix:///run/k0s/containerd.sock",
                "failCgroupV1": false,
                "registerWithTaints": [{"key": "x", "value": "", "effect": "NoSchedule"}],
                "resolvConf": "/own",
            })
        );
        let small = Machine { memory_bytes: 340 << 20, ..machine };
        let limits = options.configuration(&facts, Path::new("/ca"), &small)["evictionHard"].take();
        assert_eq!([&limits["memory.available"], &limits["nodefs.available"]], ["34Mi", "10%"]);
        let small_images_disk = Machine { pods_disk_bytes: 250 << 30, ..machine };
        let configuration = options.configuration(&facts, Path::new("/ca"), &small_images_disk);
        let limits =
            ["nodefs.available", "imagefs.available"].map(|name| configuration["evictionHard"][name].clone());
        assert_eq!((limits, configuration.get(IMAGE_LIMITS[0])), (["5Gi", "15%"].map(Value::from), None));
        let large = Machine { images_disk_bytes: 250 << 30, ..machine };
        let configuration = options.configuration(&facts, Path::new("/ca"), &large);
        assert_eq!(IMAGE_LIMITS.map(|name| configuration[name].clone()), [96, 91]);
        let profile = json!({"imageGCHighThresholdPercent": 85});
        let facts = Facts { profile: profile.as_object().unwrap(), ..facts };
        let configuration = options.configuration(&facts, Path::new("/ca"), &large);
        assert_eq!(configuration.get(IMAGE_LIMITS[1]), None);
        let mut overridden = Vec::new();
        assert_eq!(
            options.arguments(&facts, Path::new("/c"), &mut overridden).join(" "),
            "--bootstrap-kubeconfig=/b --cert-dir=/d/kubelet/pki --config=/c --hostname-override=node-1 --kubeconfig=/k \
             --node-ip=192.0.2.1,fd00::1 --node-labels=a=b,c=d --root-dir=/d/kubelet \
             --runtime-cgroups=/system.slice/containerd.service --v=5"
        );
        assert_eq!(overridden.len(), 1);
    }

    #[test]
    fn the_health_port_is_that_of_the_flag_and_else_that_of_the_profile() {
        let healthz = |flags: &str, profile: Value| {
            let options = KubeletOptions {
                extra_args: crate::host::arguments::parse_extra(flags).unwrap(),
                ..Default::default()
            };
            options.healthz(profile.as_object().unwrap()).to_string()
        };
        assert_eq!(healthz("", json!({"healthzBindAddress": "0.0.0.0"})), "127.0.0.1:10248");
        assert_eq!(healthz("", json!({"healthzBindAddress": "::1", "healthzPort": 7})), "[::1]:7");
        assert_eq!(healthz("--healthz-port=10348", json!({"healthzPort": 7})), "127.0.0.1:10348");
    }
}
