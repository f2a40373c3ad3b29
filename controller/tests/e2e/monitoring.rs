//! The real Prometheus scrapes three controllers, with the manual's configuration, alert rules and dashboard.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use testkit::node::network::{Network, address};
use testkit::node::{Cluster, send};
use testkit::process::{Process, run};
use testkit::wait::until;
use testkit::{disk, requirement};

use crate::controllers::{join, on, start};

const PROMETHEUS: &str = "127.0.0.1:9090";
/// The scrape targets of each controller: k0s, the datastore and three components.
const TARGETS: usize = 5;

fn shipped(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/operating/prometheus").join(name)
}

#[test]
fn prometheus_scrapes_three_controllers_and_alerts_when_one_is_lost() {
    let test = "prometheus_scrapes_three_controllers_and_alerts_when_one_is_lost";
    let is_installed = Command::new("promtool").arg("--version").output().is_ok();
    if !disk::is_possible(test) || !requirement::is_met(is_installed, "Prometheus", test) {
        return;
    }
    let network = Network::new(3);
    let mut machines: BTreeMap<usize, Cluster> =
        (1..=3).map(|machine| (machine, on(&network, machine))).collect();
    let flag = "--enable-metrics-scraper".to_owned();
    machines.values_mut().for_each(|machine| machine.arguments.push(flag.clone()));
    start(&mut machines, 1);
    machines.get_mut(&1).unwrap().wait_until_up();
    let token = machines[&1].k0s(&["token", "create", "--role=controller"]);
    let elects = |cluster: &Cluster, component| {
        let pid = cluster.component(component).unwrap().0;
        fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap().contains("--leader-elect=true")
    };
    let elected = ["kube-controller-manager", "kube-scheduler"];
    assert_eq!(elected.map(|component| elects(&machines[&1], component)), [false; 2]);
    let is_sole = |cluster: &Cluster| {
        elected.map(|name| {
            crate::programs::field(cluster, "kube-system", &format!("lease/{name}"), ".spec.holderIdentity")
                .ends_with("_sole")
        })
    };
    assert_eq!(is_sole(&machines[&1]), [true; 2]);
    (2..=3).for_each(|machine| join(&mut machines, machine, &token));
    until("a member to be added", || machines[&1].log().contains("added a controller").then_some(()));
    assert_eq!(elected.map(|component| elects(&machines[&1], component)), [true; 2]);
    machines.values_mut().for_each(Cluster::wait_until_up);
    until("the first controller to renew its lease again", || {
        machines[&1].log().contains("3 controllers are running").then_some(())
    });
    until("the components to take their leases", || (is_sole(&machines[&1]) == [false; 2]).then_some(()));
    machines[&1].kubectl(&[
        "-nkube-node-lease",
        "get",
        &format!("lease/k0s-ctrl-{}", testkit::node::network::host_name(3)),
    ]);
    network.enter(1);

    let first = &machines[&1];
    let dir = first.dir().join("prometheus");
    fs::create_dir(&dir).unwrap();
    write_credentials(first, &dir);
    only_allowed_callers_get_metrics(first, &dir);
    until("the Service to have all controllers", || {
        let addresses = "jsonpath={.items[*].endpoints[*].addresses[*]}";
        let label = "kubernetes.io/service-name=k0s-metrics";
        let found =
            first.kubectl(&["-n", "kube-system", "get", "endpointslices", "-l", label, "-o", addresses]);
        (found.split_whitespace().count() == 3).then_some(())
    });

    let _prometheus = start_prometheus(&dir);
    until("all targets to be up", || (query("up == 1").len() == 3 * TARGETS).then_some(()));
    let dashboard: Value = serde_json::from_slice(&fs::read(shipped("dashboard.json")).unwrap()).unwrap();
    for panel in dashboard["panels"].as_array().unwrap() {
        let expression = panel["targets"][0]["expr"].as_str().unwrap();
        until(expression, || (!query(expression).is_empty()).then_some(()));
    }
    every_series_exists_or_is_listed_as_absent();
    assert!(query(r#"k0s_certificate_days_left{file="ca.crt"} > 3600"#).len() == 3);

    // A controller must serve its metrics even if its API server hangs.
    let api_server = machines[&2].component("kube-apiserver").unwrap().0;
    send("STOP", api_server);
    for path in ["", "/etcd", "/kube-scheduler"] {
        assert_eq!(status(&dir, 2, path, &CERTIFICATE), "200", "{path}");
    }
    send("KILL", api_server);
    let restarts = r#"k0s_component_restarts_total{component="kube-apiserver"} == 1"#;
    until("a restart to be counted", || (query(restarts).len() == 1).then_some(()));

    let firing = format!(
        r#"ALERTS{{alertname="K0sControllerDown", alertstate="firing", instance="{}:9444"}}"#,
        address(3)
    );
    assert!(query(&firing).is_empty());
    let has_api_servers = |first: &Cluster, count| {
        let found = first.kubectl(&["get", "endpointslice", "kubernetes", "-o", "jsonpath={..addresses[*]}"]);
        (found.split_whitespace().count() == count).then_some(())
    };
    until("the Service of the API to have all controllers", || has_api_servers(&machines[&1], 3));
    machines.get_mut(&3).unwrap().kill();
    until("an alert about the lost controller", || (!query(&firing).is_empty()).then_some(()));
    until("the Service of the API to drop it", || has_api_servers(&machines[&1], 2));
}

/// The metrics that etcd's monitoring mixin uses, as of kube-prometheus-stack 88.5.3.
const OF_MIXIN: &str = "
    etcd_disk_backend_commit_duration_seconds_bucket etcd_disk_wal_fsync_duration_seconds_bucket etcd_mvcc_db_total_size_in_bytes
    etcd_mvcc_db_total_size_in_use_in_bytes etcd_network_client_grpc_received_bytes_total etcd_network_client_grpc_sent_bytes_total
    etcd_network_peer_received_bytes_total etcd_network_peer_sent_bytes_total etcd_network_peer_round_trip_time_seconds_bucket
    etcd_network_peer_sent_failures_total etcd_server_has_leader etcd_server_leader_changes_seen_total etcd_server_proposals_failed_total
    etcd_server_quota_backend_bytes grpc_server_handled_total grpc_server_started_total grpc_server_handling_seconds_bucket
    process_resident_memory_bytes";

fn every_series_exists_or_is_listed_as_absent() {
    let [alerts, dashboard, manual] = ["alerts.yaml", "dashboard.json", "../monitoring.md"]
        .map(|file| fs::read_to_string(shipped(file)).unwrap());
    let absent =
        manual.split("\n\n").find(|paragraph| paragraph.contains("these series can be absent")).unwrap();
    let (used, name) =
        (alerts + &dashboard, regex::Regex::new(r"\b(k0s|etcd|kine|grpc|apiserver|process)_\w+").unwrap());
    let ours = name.find_iter(&used).map(|found| (found.as_str(), ""));
    for (series, job) in ours.chain(OF_MIXIN.split_whitespace().map(|series| (series, r#"{job="etcd"}"#))) {
        assert!(
            absent.contains(&format!("`{series}`")) || !query(&format!("{series}{job}")).is_empty(),
            "{series}"
        );
    }
}

const CERTIFICATE: [&str; 4] = ["--cert", "client.crt", "--key", "client.key"];

fn write_credentials(cluster: &Cluster, dir: &Path) {
    fs::copy(cluster.data_dir().join("pki/ca.crt"), dir.join("ca.crt")).unwrap();
    for (name, group) in [("client", "system:monitoring"), ("other", "developers")] {
        let kubeconfig = cluster.k0s(&["kubeconfig", "create", name, "--groups", group]);
        for (field, extension) in [("client-certificate-data: ", "crt"), ("client-key-data: ", "key")] {
            let encoded = kubeconfig.lines().find_map(|line| line.trim().strip_prefix(field)).unwrap();
            fs::write(dir.join(format!("{name}.{extension}")), STANDARD.decode(encoded).unwrap()).unwrap();
        }
    }
}

/// Returns the HTTP status with which a machine answers `/metrics<path>`.
fn status(dir: &Path, machine: usize, path: &str, arguments: &[&str]) -> String {
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--noproxy", "*", "--cacert", "ca.crt", "-o", "/dev/null", "-w", "%{http_code}"]);
    run(curl.args(arguments).arg(format!("https://{}:9444/metrics{path}", address(machine))).current_dir(dir))
}

fn only_allowed_callers_get_metrics(cluster: &Cluster, dir: &Path) {
    let status = |path, arguments: &[&str]| status(dir, 1, path, arguments);
    assert_eq!(status("", &[]), "401");
    assert_eq!(status("/etcd", &["-H", "Authorization: Bearer wrong"]), "401");
    assert_eq!(status("/etcd", &["--cert", "other.crt", "--key", "other.key"]), "403");
    assert_eq!(status("/etcd/../v3/kv/range", &[&CERTIFICATE[..], &["--path-as-is"]].concat()), "404");
    cluster.kubectl(&["create", "serviceaccount", "prometheus"]);
    let header =
        format!("Authorization: Bearer {}", cluster.kubectl(&["create", "token", "prometheus"]).trim());
    assert_eq!(status("/etcd", &["-H", &header]), "403");
    let binding = ["--clusterrole=system:monitoring", "--serviceaccount=default:prometheus"];
    cluster.kubectl(&[&["create", "clusterrolebinding", "prometheus"], &binding[..]].concat());
    until("the service account to be allowed", || (status("/etcd", &["-H", &header]) == "200").then_some(()));
}

/// Starts Prometheus with the manual's files, changing only their addresses and intervals.
fn start_prometheus(dir: &Path) -> Process {
    run(Command::new("promtool").args(["check", "rules"]).arg(shipped("alerts.yaml")));
    let rules = fs::read_to_string(shipped("alerts.yaml")).unwrap();
    fs::write(dir.join("alerts.yaml"), rules.replace("for: 2m", "for: 2s")).unwrap();
    let config = fs::read_to_string(shipped("prometheus.yaml")).unwrap();
    fs::write(dir.join("prometheus.yaml"), config.replace("192.0.2.", "10.177.0.").replace("30s", "4s"))
        .unwrap();
    let mut prometheus = Command::new("prometheus");
    prometheus.args(["--config.file=prometheus.yaml", "--storage.tsdb.path=data"]);
    prometheus.arg(format!("--web.listen-address={PROMETHEUS}"));
    Process::start(prometheus.current_dir(dir), &dir.join("log"))
}

/// Returns the results of a PromQL query, or no results while Prometheus is starting.
fn query(expression: &str) -> Vec<Value> {
    let mut curl = Command::new("curl");
    curl.args(["-s", "--noproxy", "*", "--data-urlencode", &format!("query={expression}")]);
    let output = curl.arg(format!("http://{PROMETHEUS}/api/v1/query")).output().unwrap();
    let Ok(answer) = serde_json::from_slice::<Value>(&output.stdout) else { return Vec::new() };
    answer["data"]["result"].as_array().unwrap_or_else(|| panic!("{expression}: {answer}")).clone()
}
