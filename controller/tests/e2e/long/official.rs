//! Tests nodes whose Kubernetes programs are separate executables, not our combined executable.
//! `xtask/test/long-parts.sh` sets the directories of those programs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;
use testkit::node::{Cluster, host};
use testkit::programs::bin_dir;
use testkit::wait::until;

use crate::programs::field;
use crate::{charts, scheduled};

/// Go packages register this feature gate and these metrics in every program of our combined Kubernetes executable.
/// `docs/reference/upstream-programs.md` lists them.
const FOREIGN_GATE: &str = "ControllerManagerReleaseLeaderElectionLockOnExit";
const FOREIGN_METRICS: [&str; 4] =
    ["apiserver_cel_", "apiserver_kube_aggregator_x509_", "kubelet_imagemanager_", "node_collector_update_"];
/// Metrics with these words in their names appear only after their first event, which may happen in only one of the two clusters.
const ACCIDENTS: [&str; 12] = [
    "abort",
    "consistency_checks",
    "metrics_provider",
    "stale",
    "error",
    "fail",
    "reject",
    "releases",
    "restart",
    "retries",
    "terminat",
    "timeout",
];

fn given(variable: &str) -> PathBuf {
    std::env::var_os(variable)
        .unwrap_or_else(|| panic!("{variable} is not set: run make test-long PART=programs"))
        .into()
}

/// Starts a node with the Kubernetes in `programs`, a chart and continuous backups. Returns once its metrics have container names.
fn node(programs: &Path) -> Cluster {
    let mut cluster = Cluster::on_own_host("single", None);
    let dir = cluster.dir().join("bin");
    fs::create_dir(&dir).unwrap();
    let others = fs::read_dir(bin_dir()).unwrap().flatten().filter(|file| file.file_name() != "k0s-decode");
    let files = others.chain(fs::read_dir(programs).unwrap().flatten());
    for (name, file) in files.map(|file| (file.file_name(), file.path())).collect::<BTreeMap<_, _>>() {
        symlink(file, dir.join(name)).unwrap();
    }
    let object = "{apiVersion: v1, kind: ConfigMap, metadata: {name: of-chart}, data: {a: b}}";
    charts::package(cluster.dir(), "app", "1.0.0", ("templates/a.yaml", object));
    let chart =
        json!({"name": "app", "chartname": cluster.dir().join("app-1.0.0.tgz"), "namespace": "default"});
    let backup = json!({"target": cluster.dir().join("backups"), "continuous": true});
    let config = fs::read_to_string(cluster.config()).unwrap();
    fs::write(
        cluster.config(),
        format!("{config}  backup: {backup}\n  extensions: {{helm: {{charts: [{chart}]}}}}\n"),
    )
    .unwrap();
    cluster.arguments =
        vec!["--single".into(), "--enable-metrics-scraper".into(), format!("--bin-dir={}", dir.display())];
    cluster.start();
    cluster.wait_until_up();
    cluster.wait_until_ready();
    until("metrics of containers that name their pods", || {
        let metrics =
            cluster.try_kubectl(&["get", "--raw", "/api/v1/nodes/single/proxy/metrics/cadvisor"]).stdout;
        String::from_utf8_lossy(&metrics).contains("container=\"coredns\"").then_some(())
    });
    assert_eq!(field(&cluster, "default", "configmap/of-chart", ".data.a"), "b");
    cluster
}

#[test]
fn a_node_runs_on_the_programs_of_an_earlier_release_that_others_have_built() {
    if !host::is_possible("a_node_runs_on_the_programs_of_an_earlier_release_that_others_have_built") {
        return;
    }
    // Our image bundle has a newer kube-proxy than this Kubernetes needs, and there is no registry to pull the right one from.
    let cluster = node(&given("K0S_TEST_OFFICIAL"));
    assert!(cluster.k0s(&["status"]).contains("because not all nodes have kube-proxy"));
    scheduled::saved(&cluster, "saved");
    assert!(
        cluster
            .k0s(&["history", "show", "-n", "kube-system", "deploy/coredns"])
            .contains("containerPort: 53")
    );

    symlink(given("K0S_TEST_OFFICIAL_IMAGES"), cluster.data_dir().join("images/official.tar")).unwrap();
    let minor = cluster.kubectl_json(&["version"])["serverVersion"]["minor"].take();
    let wanted = format!("/kube-proxy:v1.{}.", minor.as_str().unwrap().trim_end_matches('+'));
    until(&wanted, || {
        field(&cluster, "kube-system", "daemonset/kube-proxy", "..containers[0].image")
            .contains(&wanted)
            .then_some(())
    });
    cluster.kubectl(&["-n", "kube-system", "rollout", "status", "daemonset/kube-proxy", "--timeout=240s"]);
    assert!(!cluster.wait_until_ready().contains("Problem"));
}

#[test]
fn combined_programs_have_the_same_flags_as_separate_ones() {
    for file in fs::read_dir(given("K0S_TEST_ALONE")).unwrap().flatten() {
        let flags = |program: PathBuf| -> BTreeSet<String> {
            let output = Command::new(&program)
                .arg(if program.ends_with("kubectl") { "options" } else { "--help" })
                .output()
                .unwrap();
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            // The help lists the feature gates, too.
            text.split_whitespace()
                .filter(|word| word.starts_with("--") || word.ends_with("=true|false"))
                .map(str::to_owned)
                .collect()
        };
        let (alone, shared) = (flags(file.path()), flags(bin_dir().join(file.file_name())));
        let different: Vec<_> = alone
            .difference(&shared)
            .chain(shared.difference(&alone).filter(|flag| !flag.contains(FOREIGN_GATE)))
            .collect();
        assert!(alone.len() > 3 && different.is_empty(), "{:?}: {different:?}", file.file_name());
    }
}

/// Returns every pair of a component and one of its metrics.
fn metrics(cluster: &Cluster) -> BTreeSet<(&'static str, String)> {
    let pki = cluster.data_dir().join("pki/admin").display().to_string();
    let mut all = BTreeSet::new();
    for (component, address) in [
        ("kube-apiserver", "9444/metrics/kube-apiserver"),
        ("kube-controller-manager", "9444/metrics/kube-controller-manager"),
        ("kube-scheduler", "9444/metrics/kube-scheduler"),
        ("kubelet", "10250/metrics"),
    ] {
        let text = cluster.host().run(&format!(
            "curl -fsk --noproxy '*' --cert {pki}.crt --key {pki}.key https://127.0.0.1:{address}"
        ));
        all.extend(
            text.lines().filter_map(|line| Some((component, line.strip_prefix("# TYPE ")?.to_owned()))),
        );
    }
    all.retain(|(_, name)| !ACCIDENTS.iter().any(|word| name.contains(word)));
    all
}

#[test]
fn combined_programs_have_the_same_metrics_as_separate_ones() {
    if !host::is_possible("combined_programs_have_the_same_metrics_as_separate_ones") {
        return;
    }
    let nodes = [given("K0S_TEST_ALONE"), bin_dir()].map(|programs| node(&programs));
    // Some metrics appear only after the first run of a periodic task.
    until("both nodes to have the same metrics", || {
        let [alone, shared] = nodes.each_ref().map(metrics);
        let more = shared
            .difference(&alone)
            .filter(|(_, name)| !FOREIGN_METRICS.iter().any(|known| name.starts_with(known)));
        let (missing, more) = (Vec::from_iter(alone.difference(&shared)), Vec::from_iter(more));
        eprintln!("missing {missing:?}, more {more:?}");
        (missing.is_empty() && more.is_empty()).then_some(())
    });
}
