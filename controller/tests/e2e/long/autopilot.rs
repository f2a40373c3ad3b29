//! A Plan upgrades three controllers and two workers while clients write and pods run.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use serde_json::json;
use testkit::node::network::Network;
use testkit::node::{Cluster, host};
use testkit::programs::bin_dir;
use testkit::wait::until;

use crate::pods::apply;
use crate::upgrade::{broken, platforms, run_plan, sha256, size, sound};

const APP: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: app}
spec:
  replicas: 2
  selector: {matchLabels: {app: app}}
  template:
    metadata: {labels: {app: app}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: app, image: 'k0s.test/tools:1', command: [sleep, '1000000']}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: app}
spec: {minAvailable: 1, selector: {matchLabels: {app: app}}}
---
# Its replacement comes back to the cordoned node.
apiVersion: apps/v1
kind: Deployment
metadata: {name: operator}
spec:
  selector: {matchLabels: {app: operator}}
  template:
    metadata: {labels: {app: operator}}
    spec:
      terminationGracePeriodSeconds: 1
      tolerations: [{operator: Exists}]
      nodeSelector: {kubernetes.io/hostname: worker-1}
      containers: [{name: app, image: 'k0s.test/tools:1', command: [sleep, '1000000']}]
";

/// Stops the writer also when the test fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn start(network: &Network, name: &str, first: Option<&Cluster>) -> (Cluster, PathBuf) {
    let mut machine = Cluster::on_own_host(name, Some(network));
    let (installed, role) = (machine.install_copy(), &name[..name.len() - 2]);
    machine.use_default_storage();
    match role {
        "worker" => machine.be_a_worker(),
        _ => machine.arguments.push("--disable-components=metrics-server".to_owned()),
    }
    if let Some(first) = first {
        fs::copy(first.config(), machine.config()).unwrap();
        machine.arguments.push(first.k0s(&["token", "create", &format!("--role={role}")]).trim().to_owned());
    }
    machine.start();
    machine.wait_until_up();
    (machine, installed)
}

#[test]
fn a_plan_upgrades_three_controllers_and_two_workers_without_a_failed_write() {
    if !host::is_possible("a_plan_upgrades_three_controllers_and_two_workers_without_a_failed_write") {
        return;
    }
    let network = Network::new(0);
    let mut machines = vec![start(&network, "controller-1", None)];
    for name in ["controller-2", "controller-3", "worker-1", "worker-2"] {
        machines.push(start(&network, name, Some(&machines[0].0)));
    }
    let first = &machines[0].0;
    apply(first, APP);
    first.kubectl(&["rollout", "status", "deployment/app", "--timeout=240s"]);
    machines.iter().for_each(|(machine, _)| drop(machine.wait_until_ready()));
    let (exits, sound, images) =
        (broken(first.dir(), "exits", "exit 1"), sound(first.dir()), bin_dir().join("test-images.tar"));
    let of = |file: &PathBuf| platforms(&format!("file://{}", file.display()), &sha256(file));
    let all = json!({"discovery": {"selector": {}}});
    let cordoned =
        || first.kubectl(&["get", "nodes", "-o", "name", "--field-selector=spec.unschedulable=true"]);

    let update = json!({"version": "v1.37.9+k0s.999", "platforms": of(&exits), "targets": {"workers": all}});
    let status = run_plan(first, "exits", json!([{"k0supdate": update}]));
    let states = [0, 1].map(|n| &status["commands"][0]["k0supdate"]["workers"][n]["state"]);
    assert!(status["state"] == "ApplyFailed" && states == ["SignalApplyFailed", "SignalPending"], "{status}");
    assert!(first.log().contains("draining the node worker-1") && cordoned().is_empty());

    // A client that knows all controllers, as the kubelets do.
    let (stop, begun) = (AtomicBool::new(false), Instant::now());
    let written = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let names = (0..).map(|n| format!("write-{n}")).take_while(|_| !stop.load(Ordering::Relaxed));
            let write = |name: &String| {
                let is_taken = |(controller, _): &(Cluster, PathBuf)| {
                    let output = controller.try_kubectl(&["create", "configmap", name]);
                    output.status.success()
                        || String::from_utf8_lossy(&output.stderr).contains("already exists")
                };
                assert!(machines[..3].iter().any(is_taken), "no controller takes {name}");
                std::thread::sleep(std::time::Duration::from_millis(500));
            };
            names.inspect(write).count()
        });
        let stop = Stop(&stop);
        let update = json!({"version": "v1.37.9+k0s.999", "forceupdate": true, "platforms": of(&sound), "targets": {"controllers": all, "workers": all}});
        let commands =
            json!([{"airgapupdate": {"platforms": of(&images), "workers": all}}, {"k0supdate": update}]);
        let status = run_plan(first, "sound", commands);
        assert_eq!(status["state"], "Completed", "{status}");
        drop(stop);
        writer.join().unwrap()
    });
    eprintln!("the Plan took {:.0?}, beside {written} writes", begun.elapsed());
    assert_eq!(first.kubectl(&["get", "configmaps", "-o", "name"]).matches("/write-").count(), written);
    assert!(machines.iter().all(|(_, installed)| size(installed) == size(&sound)));
    assert!(!machines[4].0.data_dir().join("images/test-images.tar").is_symlink());
    assert_eq!(cordoned(), "");
    until("the pods to run", || {
        (first.kubectl_json(&["get", "deployment/app"])["status"]["readyReplicas"] == 2).then_some(())
    });
}
