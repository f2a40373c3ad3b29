//! Applies the faults of `breakages.yaml` to two nodes, one at a time. `K0S_TEST_BREAKAGES` selects faults by a regular expression.

use std::fs;
use std::time::Instant;

use regex::Regex;
use serde::Deserialize;
use testkit::node::network::Network;
use testkit::node::{Cluster, host};
use testkit::programs::{bin_dir, k0s};
use testkit::wait::until;

use crate::check::{leftovers, outcomes, passes};

const PROFILE: &str =
    "  workerProfiles: [{name: default, values: {evictionPressureTransitionPeriod: 10s}}]\n";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Breakage {
    name: String,
    /// If set, the scripts `cause` and `repair` run on the controller instead of the worker.
    #[serde(default)]
    on_controller: bool,
    cause: String,
    repair: String,
    /// The worker's k0s is restarted after the repair, if this is set.
    #[serde(default)]
    restarts: bool,
    /// Regular expressions. `check` must match a failed probe of `k0s check` (`PROBE SUBJECT: CAUSE`). `status` must match the output of
    /// `k0s status` on either machine.
    check: String,
    status: Option<String>,
}

struct Nodes {
    controller: Cluster,
    worker: Cluster,
    _network: Network,
}

impl Nodes {
    fn start() -> Nodes {
        let network = Network::new(0);
        let [mut controller, mut worker] =
            ["controller", "worker"].map(|name| Cluster::on_own_host(name, Some(&network)));
        controller.has_konnectivity = true;
        controller.use_default_storage();
        controller.arguments = vec!["--enable-worker".to_owned(), "--no-taints".to_owned()];
        fs::write(controller.config(), format!("spec:\n{PROFILE}")).unwrap();
        controller.start();
        controller.wait_until_ready();
        worker.be_a_worker();
        worker.set_variable("K0S_TOKEN", controller.k0s(&["token", "create"]).trim());
        worker.host().run(&format!(
            "cd {}; mkdir kubelet; mount -t tmpfs -o size=20G disk kubelet",
            worker.data_dir().display()
        ));
        worker.start();
        worker.wait_until_ready();
        passes(&controller);
        Nodes { controller, worker, _network: network }
    }

    fn run(&self, on_controller: bool, script: &str) {
        let machine = if on_controller { &self.controller } else { &self.worker };
        let (programs, k0s) = (bin_dir(), k0s());
        let [programs, k0s, data, admin] =
            [&programs, &k0s, machine.data_dir(), self.controller.data_dir()].map(|path| path.display());
        let controller = &self.controller.host().address;
        machine.host().run(&format!(
            "cd {data}; PATH={data}/bin:{programs}:$PATH
             k0s() {{ {k0s} \"$@\" --data-dir {data} --run-dir {data}/run; }}
             kc() {{ kubectl --kubeconfig {admin}/pki/admin.conf --server https://{controller}:6443 -n kube-system \"$@\"; }}
             {script}"
        ));
    }

    fn status(&self) -> String {
        self.controller.k0s(&["status"]) + &self.worker.k0s(&["status"])
    }

    fn failures(&self) -> String {
        let line = |outcome: serde_json::Value| {
            let [probe, subject, cause, remedy] =
                ["probe", "subject", "cause", "remedy"].map(|field| outcome[field].as_str().unwrap());
            assert_ne!(remedy, "", "{outcome}");
            format!("{probe} {subject}: {cause}\n")
        };
        let failures: String = outcomes(&self.controller, &[], &["failed"]).into_iter().map(line).collect();
        eprintln!("{failures}--");
        failures
    }

    fn suffer(&mut self, breakage: &Breakage) {
        let (Breakage { name, on_controller, .. }, begun) = (breakage, Instant::now());
        eprintln!("== {name}");
        self.run(*on_controller, &breakage.cause);
        std::thread::scope(|scope| {
            if let Some(sign) = &breakage.status {
                scope.spawn(|| {
                    let sign = Regex::new(sign).unwrap();
                    until(&format!("the status to show {name}"), || {
                        sign.is_match(&self.status()).then_some(())
                    });
                    eprintln!("the status shows it after {:.0?}", begun.elapsed());
                });
            }
            assert!(
                Regex::new(&breakage.check).unwrap().is_match(&self.failures()),
                "{name}: {}",
                self.status()
            );
        });
        self.run(*on_controller, &breakage.repair);
        if breakage.restarts {
            self.worker.kill();
            self.worker.start();
            self.worker.wait_until_up();
        }
        self.get_clean();
        eprintln!("clean after {:.0?}", begun.elapsed());
    }

    fn get_clean(&self) {
        let has_clean_status = || !self.status().contains("\nProblem: ");
        until("a clean status and check", || {
            (has_clean_status() && self.failures().is_empty() && has_clean_status()).then_some(())
        });
    }
}

#[test]
fn check_and_status_name_each_fault_and_are_clean_after_its_repair() {
    if !host::is_possible("check_and_status_name_each_fault_and_are_clean_after_its_repair") {
        return;
    }
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/long/breakages.yaml");
    let all: Vec<Breakage> = serde_saphyr::from_slice(&fs::read(file).unwrap()).unwrap();
    let chosen = Regex::new(&std::env::var("K0S_TEST_BREAKAGES").unwrap_or_default()).unwrap();
    let mut nodes = Nodes::start();
    all.iter().filter(|breakage| chosen.is_match(&breakage.name)).for_each(|breakage| nodes.suffer(breakage));
}

#[test]
fn fifty_checks_in_a_row_pass_and_a_killed_one_leaves_nothing() {
    if !host::is_possible("fifty_checks_in_a_row_pass_and_a_killed_one_leaves_nothing") {
        return;
    }
    let nodes = Nodes::start();
    (0..50).for_each(|_| assert_eq!(nodes.failures() + &leftovers(&nodes.controller), ""));
    nodes.run(
        true,
        "k0s check --timeout=30s >/dev/null 2>&1 &
        for _ in $(seq 600); do kc get services | grep -q k0s-check && break; sleep 0.1; done
        kill -KILL $(pgrep -P $!)",
    );
    assert_ne!(leftovers(&nodes.controller), "");
    until("Kubernetes to remove the objects", || leftovers(&nodes.controller).is_empty().then_some(()));
}

#[test]
fn a_lost_bridge_is_repaired_and_the_check_passes_with_policy_and_quota() {
    if !host::is_possible("a_lost_bridge_is_repaired_and_the_check_passes_with_policy_and_quota") {
        return;
    }
    let nodes = Nodes::start();
    // Until its next sync, kube-router masquerades traffic from pods to the new node, so network policies cannot match those pods.
    nodes.run(true, "kc delete pods -l k8s-app=kube-router --field-selector spec.nodeName=controller");
    nodes.run(false, "ip link delete kube-bridge");
    until("the repair", || nodes.worker.log().contains("kube-bridge was deleted").then_some(()));
    nodes.get_clean();
    let only_pods = "\n---\n{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: dns, namespace: kube-system},
        spec: {podSelector: {matchLabels: {k8s-app: kube-dns}}, ingress: [{from: [{namespaceSelector: {}}]}]}}";
    crate::pods::apply(&nodes.controller, only_pods);
    nodes.run(
        true,
        "kc create quota all --hard=requests.cpu=20,requests.memory=20Gi,limits.cpu=20,limits.memory=20Gi",
    );
    for _ in 0..3 {
        assert_eq!(nodes.failures(), "");
        assert!(!nodes.status().contains("\nProblem: "), "{}", nodes.status());
    }
}
