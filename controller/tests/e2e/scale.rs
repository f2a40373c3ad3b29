//! Counts a controller's API reads while many workers join, take part in a Plan, and renew their certificates.
//!
//! The controller and its API server are real, and the workers are simulated. `make test` counts the requests for a few workers,
//! and `long::scale` prints the figures of large clusters.

mod workers;

use std::collections::BTreeMap;
use std::fs;
use std::process::{Command, Stdio};
use std::time::Duration;

use futures::FutureExt;
use hyper::Request;
use serde_json::json;
use testkit::node::Cluster;
use testkit::process::run;
use testkit::wait::{until, until_async};

use self::workers::Workers;
use crate::reconciled::write;

/// The kinds of objects whose number, size or use grows with the nodes.
const COUNTED: [&str; 6] = ["certificatesigningrequests", "configmaps", "leases", "nodes", "plans", "pods"];
const MEMORY_SAMPLED_EVERY: Duration = Duration::from_millis(100);

/// The GET and LIST requests of one activity, by resource.
#[derive(Debug, Default)]
pub struct Cost {
    pub requests: BTreeMap<String, f64>,
    pub bytes: f64,
    /// The peak anonymous memory of the k0s process.
    pub peak_mib: u64,
}

struct Bench {
    cluster: Cluster,
    workers: Workers,
    metrics_port: u16,
    size: usize,
}

#[test]
fn the_controller_reads_little_for_each_worker_and_nothing_while_a_plan_waits() {
    const WORKERS: usize = 30;
    let costs = measure(WORKERS);
    let reads =
        |activity: &str, resource: &str| costs[activity].requests.get(resource).copied().unwrap_or(0.0);
    assert!(reads("join", "nodes") <= 6.0 * WORKERS as f64, "{costs:#?}");
    assert_eq!(
        ["nodes", "plans", "pods"].map(|resource| reads("waiting Plan", resource)),
        [0.0; 3],
        "{costs:#?}"
    );
    assert!(reads("rotation", "nodes") + reads("rotation", "pods") < WORKERS as f64, "{costs:#?}");
}

/// Runs each activity (join, Plan and rotation) once with this many workers.
pub fn measure(size: usize) -> BTreeMap<&'static str, Cost> {
    let metrics_port = testkit::ports::free_address().port();
    let cluster = start(metrics_port);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let client =
            worker::host::api_client::of_file(&cluster.data_dir().join("pki/admin.conf")).await.unwrap();
        let bench = Bench { cluster, workers: Workers::new(client), metrics_port, size };
        tokio::select! {
            () = bench.workers.run().boxed_local() => unreachable!("watches do not end"),
            costs = bench.activities().boxed_local() => costs,
        }
    })
}

/// Starts a controller without the node lifecycle controller and the scheduler, so the simulated nodes need not renew leases.
fn start(metrics_port: u16) -> Cluster {
    let mut cluster = Cluster::new();
    let config = fs::read_to_string(cluster.config())
        .unwrap()
        .replace("api: {", "api: {extraArgs: {disable-admission-plugins: TaintNodesByCondition}, ")
        .replace(
            "Manager: {extraArgs: {",
            "Manager: {extraArgs: {controllers: '*,-nodelifecycle,-ttl', kube-api-qps: '200', ",
        );
    let network = "  network: {provider: custom, podCIDR: 10.128.0.0/10, kubeProxy: {disabled: true}}\n";
    fs::write(cluster.config(), config + network).unwrap();
    cluster.arguments.push("--disable-components=coredns,helm,kube-scheduler,metrics-server".to_owned());
    cluster
        .arguments
        .extend(["--enable-metrics-scraper".to_owned(), format!("--metrics-port={metrics_port}")]);
    cluster.start();
    cluster.wait_until_up();
    for object in
        ["serviceaccount/default", "crd/plans.autopilot.k0sproject.io", "configmap/k0s-certificates"]
    {
        until(object, || {
            cluster.try_kubectl(&["-n", "kube-system", "get", object]).status.success().then_some(())
        });
    }
    cluster
}

impl Bench {
    async fn activities(&self) -> BTreeMap<&'static str, Cost> {
        let Bench { cluster, workers, size, .. } = self;
        let release = run(Command::new(testkit::programs::k0s()).arg("version")).trim().to_owned();
        let earlier = format!("{}+k0s.101", release.split('+').next().unwrap());
        let mut costs = BTreeMap::new();
        let join = async {
            workers.ask_to_join(*size).await;
            self.await_all("approved", *size).await;
            workers.register(*size, &earlier).await;
            self.await_all("pod", 3 * size).await;
        };
        costs.insert("join", self.cost(join).await);

        self.apply_plan(&release);
        self.await_all("signalled", 10).await;
        self.await_rounds_of_plan(3).await;
        costs.insert("waiting Plan", self.cost(self.await_rounds_of_plan(3)).await);
        let plan = async {
            workers.answers.send_replace(true);
            self.await_all("upgraded", *size).await;
            let state = || cluster.kubectl(&["get", "plan", "autopilot", "-ojsonpath={.status.state}"]);
            until_async("the end of the Plan", async || (state() == "Completed").then_some(())).await;
        };
        costs.insert("Plan", self.cost(plan).await);

        // The rotation restarts the API server, which resets its counters. So begin to count after the first worker has renewed its certificate.
        let mut rotation = cluster
            .command(&["certificate", "rotate"])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        self.await_all("renewed", 1).await;
        costs.insert("rotation", self.cost(self.await_all("renewed", *size)).await);
        assert!(
            until_async("the end of the rotation", async || rotation.try_wait().unwrap()).await.success()
        );
        costs
    }

    fn apply_plan(&self, release: &str) {
        let update = json!({
            "version": release,
            "platforms": {"linux-amd64": {"url": "file:///k0s", "sha256": "0".repeat(64)}},
            "targets": {"workers": {"discovery": {"selector": {}}, "limits": {"concurrent": 30}}},
        });
        let plan = json!({
            "apiVersion": "autopilot.k0sproject.io/v1beta2",
            "kind": "Plan",
            "metadata": {"name": "autopilot"},
            "spec": {"id": "scale", "commands": [{"k0supdate": update}]},
        });
        let file = self.cluster.dir().join("plan.json");
        write(&file, &plan.to_string());
        self.cluster.kubectl(&["create", "-f", file.to_str().unwrap()]);
    }

    /// Waits until `wanted` workers have reached `step`. The wait fails only if the workers stop making progress.
    async fn await_all(&self, step: &str, wanted: usize) {
        while self.workers.count(step) < wanted {
            let before = self.workers.count("");
            let has_moved = async || (self.workers.count("") > before).then_some(());
            until_async(&format!("the step {step}"), has_moved).await;
        }
    }

    async fn await_rounds_of_plan(&self, more: u64) {
        let rounds = || {
            let pki = self.cluster.data_dir().join("pki");
            let mut curl = Command::new("curl");
            curl.args(["-sS", "--noproxy", "*", "--insecure", "--cert"]).arg(pki.join("admin.crt"));
            curl.arg("--key")
                .arg(pki.join("admin.key"))
                .arg(format!("https://127.0.0.1:{}/metrics", self.metrics_port));
            let metrics = run(&mut curl);
            let of_plan = |line: &str| {
                line.strip_prefix("k0s_reconcile_rounds_total{part=\"autopilot\"} ")?.parse().ok()
            };
            metrics.lines().find_map(of_plan).unwrap_or(0)
        };
        let wanted = rounds() + more;
        until_async("rounds of the Plan", async || (rounds() >= wanted).then_some(())).await;
    }

    async fn cost(&self, activity: impl Future<Output = ()>) -> Cost {
        let before = self.counters().await;
        let mut peak_mib = 0;
        let sample = async {
            loop {
                let status = fs::read_to_string(format!("/proc/{}/status", self.cluster.pid())).unwrap();
                let kib = status.split("RssAnon:").nth(1).and_then(|rest| rest.split_whitespace().next());
                peak_mib = peak_mib.max(kib.unwrap().parse::<u64>().unwrap() / 1024);
                tokio::time::sleep(MEMORY_SAMPLED_EVERY).await;
            }
        };
        tokio::select! {
            () = activity => {}
            () = sample => {}
        }
        let mut after = self.counters().await;
        before
            .requests
            .iter()
            .for_each(|(resource, count)| *after.requests.get_mut(resource).unwrap() -= count);
        Cost { requests: after.requests, bytes: after.bytes - before.bytes, peak_mib }
    }

    /// The API server's counters since its start.
    async fn counters(&self) -> Cost {
        let request = Request::get("/metrics").body(Vec::new()).unwrap();
        let mut counted = Cost::default();
        for line in self.workers.client.request_text(request).await.unwrap().lines() {
            let has = |label: &str, value: &str| line.contains(&format!(",{label}=\"{value}\""));
            let is_read = has("subresource", "") && (has("verb", "GET") || has("verb", "LIST"));
            let Some(resource) = COUNTED.into_iter().find(|resource| is_read && has("resource", resource))
            else {
                continue;
            };
            let value: f64 = line.rsplit(' ').next().unwrap().parse().unwrap();
            if line.starts_with("apiserver_request_total{") {
                *counted.requests.entry(resource.to_owned()).or_default() += value;
            } else if line.starts_with("apiserver_response_sizes_sum{") {
                counted.bytes += value;
            }
        }
        counted
    }
}
