//! Measures a controller's work while many workers join, are checked, renew their certificates, and take part in a Plan.
//!
//! The controller and its API server are real, and the workers are simulated. `make test` counts the requests for a few workers,
//! and `long::scale` prints the figures of large clusters.

mod kubelet;
mod meter;
mod workers;

use std::fs;
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering;

use futures::FutureExt;
use futures::future::join_all;
use serde_json::json;
use testkit::node::{Cluster, host};
use testkit::process::run;
use testkit::wait::{until, until_async};

pub use self::meter::Cost;
use self::meter::Meter;
use self::workers::Workers;
use crate::reconciled::write;

/// The address of the controller and of all kubelets. The API server refuses to probe a kubelet on loopback.
const ADDRESS: &str = "10.0.0.1";
/// The number of workers that are on trial at once, alone and in the Plan.
const CONCURRENT: usize = 10;
/// A Plan is measured until this many workers are upgraded, because a whole Plan of 5,000 workers would take hours.
const UPGRADES_MEASURED_MAX: usize = 100;

/// The measurements of one cluster, in the order in which they were taken.
#[derive(Debug, Default)]
pub struct Costs(pub Vec<(&'static str, Cost)>);

struct Bench<'a> {
    cluster: Cluster,
    meter: Meter,
    workers: &'a Workers,
    size: usize,
    costs: Costs,
}

#[test]
fn the_controller_reads_little_for_each_worker_and_its_restart_continues_a_plan() {
    const WORKERS: usize = 30;
    if !host::is_possible("the_controller_reads_little_for_each_worker_and_its_restart_continues_a_plan") {
        return;
    }
    let costs = measure(WORKERS);
    assert!(costs.of("join").reads_of("nodes") <= 6.0 * WORKERS as f64, "{costs:#?}");
    let waiting = costs.of("waiting Plan");
    assert_eq!(["nodes", "plans", "pods"].map(|resource| waiting.reads_of(resource)), [0.0; 3], "{costs:#?}");
    let rotation = costs.of("rotation");
    assert!(rotation.reads_of("nodes") + rotation.reads_of("pods") < WORKERS as f64, "{costs:#?}");
    assert!(costs.of("Plan").requests > costs.of("Plan").workers as f64, "{costs:#?}");
}

impl Costs {
    pub fn of(&self, activity: &str) -> &Cost {
        &self.0.iter().find(|(name, _)| *name == activity).unwrap().1
    }
}

/// Runs each activity once with this many workers.
pub fn measure(size: usize) -> Costs {
    enter_own_network();
    let metrics_port = testkit::ports::free_address().port();
    let cluster = start(metrics_port);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let pki = cluster.data_dir().join("pki");
        let client = worker::host::api_client::of_file(&pki.join("admin.conf")).await.unwrap();
        let meter = Meter { client: client.clone(), pki, metrics_port, pid: cluster.pid() };
        let workers = Workers::new(client);
        let bench = Bench { cluster, meter, workers: &workers, size, costs: Costs::default() };
        tokio::select! {
            () = workers.run().boxed_local() => unreachable!("watches do not end"),
            costs = bench.run().boxed_local() => costs,
        }
    })
}

/// Moves this thread, and the processes that it starts, into a new network namespace that has [`ADDRESS`].
fn enter_own_network() {
    // SAFETY: the call takes no pointers, and changes only the network of this thread.
    assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNET) }, 0, "this test needs root");
    let script = format!(
        "ip link set lo up; ip link add eth0 type bridge; ip link set eth0 up; ip address add {ADDRESS}/24 dev eth0; ip route add default dev eth0"
    );
    run(Command::new("sh").args(["-ec", &script]));
}

/// Starts a controller without the node lifecycle controller and the scheduler, so the simulated nodes need not renew leases.
fn start(metrics_port: u16) -> Cluster {
    let mut cluster = Cluster::new();
    let config = fs::read_to_string(cluster.config())
        .unwrap()
        .replace(
            "api: {",
            &format!(
                "api: {{address: {ADDRESS}, extraArgs: {{disable-admission-plugins: TaintNodesByCondition}}, "
            ),
        )
        .replace(
            "Manager: {extraArgs: {",
            "Manager: {extraArgs: {controllers: '*,-nodelifecycle,-ttl', kube-api-qps: '200', ",
        );
    let network = "  network: {provider: custom, podCIDR: 10.128.0.0/10, kubeProxy: {disabled: true}}\n";
    fs::write(cluster.config(), config + network).unwrap();
    cluster.arguments.push(
        "--disable-components=coredns,helm,konnectivity-server,kube-scheduler,metrics-server".to_owned(),
    );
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

impl Bench<'_> {
    async fn run(mut self) -> Costs {
        let release = run(Command::new(testkit::programs::k0s()).arg("version")).trim().to_owned();
        self.join(&format!("{}+k0s.101", release.split('+').next().unwrap())).await;
        self.ask_for_checks().await;
        self.rotate().await;
        self.begin_plan(&release).await;
        self.restart_during_plan().await;
        self.costs
    }

    async fn join(&mut self, release: &str) {
        let kubelet_port = kubelet::start(&self.meter.pki).await;
        let join = async {
            self.workers.ask_to_join(self.size).await;
            self.await_all("approved", self.size).await;
            self.workers.register(self.size, release, kubelet_port).await;
            self.await_all("pod", 3 * self.size).await;
        };
        self.note("join", self.meter.cost(self.size, join).await);
        self.note("idle", self.meter.cost(self.size, self.meter.await_rounds("certificates", 2)).await);
    }

    async fn ask_for_checks(&mut self) {
        let checks = async {
            for failed in join_all((0..CONCURRENT).map(|number| self.workers.ask_for_check(number))).await {
                // A simulated test pod can end before kube-controller-manager has made it an endpoint of its service.
                let is_expected = |failure: &serde_json::Value| failure["probe"] == "service";
                assert!(failed.as_array().unwrap().iter().all(is_expected), "{failed}");
            }
        };
        self.note("ten trials", self.meter.cost(CONCURRENT, checks).await);
    }

    async fn rotate(&mut self) {
        let mut command = self.cluster.command(&["certificate", "rotate"]);
        let mut rotation = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        // The rotation restarts the API server, which resets its counters. So begin to count when the first worker has renewed its
        // certificate.
        self.await_all("renewed", 1).await;
        self.note("rotation", self.meter.cost(self.size, self.await_all("renewed", self.size)).await);
        assert!(
            until_async("the end of the rotation", async || rotation.try_wait().unwrap()).await.success()
        );
    }

    async fn begin_plan(&mut self, release: &str) {
        self.apply_plan(release);
        self.await_all("signalled", CONCURRENT).await;
        self.meter.await_rounds("autopilot", 3).await;
        self.note("waiting Plan", self.meter.cost(self.size, self.meter.await_rounds("autopilot", 3)).await);
        // Before the first restart, all workers download the release, and the controller checks all nodes.
        self.workers.answers.send_replace(true);
        self.note("start of a Plan", self.meter.cost(self.size, self.await_all("restarted", 1)).await);
        let measured = UPGRADES_MEASURED_MAX.min(self.size / 3);
        self.note("Plan", self.meter.cost(measured, self.await_all("upgraded", measured)).await);
    }

    /// Kills the leader. The Plan must continue, without a second check of the cluster or a second upgrade of a worker.
    async fn restart_during_plan(&mut self) {
        let before = self.workers.count("upgraded");
        self.cluster.kill();
        self.cluster.start();
        let wanted = self.size.min(before + 3 * CONCURRENT);
        self.await_all("upgraded", wanted).await;
        if wanted == self.size {
            let state = || self.cluster.kubectl(&["get", "plan", "autopilot", "-ojsonpath={.status.state}"]);
            until_async("the end of the Plan", async || (state() == "Completed").then_some(())).await;
        }
        assert!(self.workers.upgrades_begun.load(Ordering::Relaxed) <= self.workers.count("signalled"));
        let checks =
            self.cluster.kubectl(&["get", "events", "-A", "--field-selector=reason=Checked", "-oname"]);
        assert_eq!(checks.lines().count(), 1, "{checks}");
    }

    fn note(&mut self, activity: &'static str, cost: Cost) {
        println!("{}", cost.row(self.size, activity));
        self.costs.0.push((activity, cost));
    }

    fn apply_plan(&self, release: &str) {
        let update = json!({
            "version": release,
            "platforms": {"linux-amd64": {"url": "file:///k0s", "sha256": "0".repeat(64)}},
            "targets": {"workers": {"discovery": {"selector": {}}, "limits": {"concurrent": CONCURRENT}}},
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
            let before = self.workers.progress();
            let has_moved = async || (self.workers.progress() > before).then_some(());
            until_async(&format!("the step {step}"), has_moved).await;
        }
    }
}
