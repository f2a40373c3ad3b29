//! Runs Plans despite obstacles: a broken DaemonSet, a strict disruption budget, and workers that are cut off, powered off or join late.

use std::fs;

use controller::release::K0S;
use serde_json::{Value, json};
use testkit::node::{Cluster, host};
use testkit::programs::bin_dir;
use testkit::wait::until;

use crate::pods::apply;
use crate::releases::{self, Site};
use crate::upgrade::{annotate, apply_plan, description, platforms, run_plan, sha256};

const OBSTACLES: &str = "
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: broken, namespace: kube-system}
spec:
  selector: {matchLabels: {app: broken}}
  template: {metadata: {labels: {app: broken}}, spec: {containers: [{name: a, image: missing, imagePullPolicy: Never}]}}
---
apiVersion: v1
kind: Pod
metadata: {name: only, labels: {app: only}}
spec: {terminationGracePeriodSeconds: 1, containers: [{name: a, image: 'k0s.test/tools:1', command: [sleep, '1000000']}]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: strict}
spec: {minAvailable: 1, selector: {matchLabels: {app: only}}}
";

fn until_the_plan_says(controller: &Cluster, text: &str) {
    until(text, || {
        let plan: Value =
            serde_json::from_slice(&controller.try_kubectl(&["get", "plan/autopilot", "-ojson"]).stdout)
                .ok()?;
        description(&plan["status"]).contains(text).then_some(())
    });
}

#[test]
fn a_plan_reaches_every_worker_and_deleting_it_rolls_it_back() {
    if !host::is_possible("a_plan_reaches_every_worker_and_deleting_it_rolls_it_back") {
        return;
    }
    let mut site = Site::new(&["controller-1"], |first| {
        first.arguments.push("--disable-components=metrics-server".to_owned())
    });
    ["worker-1", "worker-2"].iter().for_each(|name| site.join(name, |_| {}));
    site.ends_on(K0S);
    let (first, dir) = (&site.machines[0], site.machines[0].dir());
    let new = releases::next(dir);
    let (name, next) = (new.file_name().unwrap().to_str().unwrap(), releases::version(&new));
    let bundle = name.replacen("k0s", "k0s-airgap-bundle", 1);
    fs::copy(bin_dir().join("test-images.tar"), dir.join(&bundle)).unwrap();
    // Only the controller reaches this server.
    first.host().run(&format!(
        "cd {}; setsid python3 -m http.server -b 127.0.0.1 8000 </dev/null >server.log 2>&1 &",
        dir.display()
    ));
    let mut update = releases::update(&new);
    update["k0supdate"]["platforms"] = platforms(&format!("http://127.0.0.1:8000/{name}"), &sha256(&new));
    apply(first, OBSTACLES);
    first.kubectl(&["wait", "--for=condition=Ready", "pod/only", "--timeout=240s"]);

    apply_plan(first, "deleted", json!([update]));
    until_the_plan_says(first, "the disruption budget default/strict needs 1 of its 1 pods");
    assert_eq!(fs::read_to_string(dir.join("server.log")).unwrap().matches("GET /k0s").count(), 2);
    assert!(site.machines[1..].iter().all(|worker| worker.data_dir().join("images").join(&bundle).exists()));
    assert!(!first.log().contains("restarting to try"));
    first.kubectl(&["delete", "pdb/strict"]);
    until_the_plan_says(first, "worker-1: Restart");
    first.kubectl(&["delete", "plan/autopilot"]);
    until("the controller to go back", || {
        first.wait_until_ready().contains("rolled back: the Plan was deleted").then_some(())
    });
    assert!(site.machines[1].wait_until_ready().contains("rolled back: the Plan was deleted"));
    first.kubectl(&["-n", "kube-system", "delete", "daemonset/broken"]);
    site.ends_on(K0S);

    site.machines[1].kill();
    let first = &site.machines[0];
    let status = run_plan(first, "late", json!([update]));
    assert!(status["state"] == "Completed" && description(&status).ends_with("back: worker-1"), "{status}");
    assert!(first.k0s(&["status"]).contains(&format!("do not run {next}: worker-1 ({K0S})")));
    annotate(first, "paused=true");
    site.machines[1].start();
    until_the_plan_says(&site.machines[0], "worker-1: waits");
    annotate(&site.machines[0], "paused-");
    site.join("worker-3", |_| {});
    until_the_plan_says(&site.machines[0], "worker-3: Restart");
    site.machines[0].kubectl(&[
        "wait",
        "--for=jsonpath={.status.state}=Completed",
        "plan/autopilot",
        "--timeout=240s",
    ]);
    site.ends_on(&next);
}
