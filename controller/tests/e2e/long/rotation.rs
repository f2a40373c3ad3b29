//! Three controllers and two workers replace all four keys, while one worker is off and the leader is killed.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};
use testkit::node::network::Network;
use testkit::node::{Cluster, host};
use testkit::process::Process;
use testkit::programs::bin_dir;
use testkit::wait::until;

use crate::pods::apply;
use crate::refusals::error_of;
use crate::rotation::{ROTATE_ALL, keys, status};

/// A client that alternates writes and reads. It exits when ten attempts in a row have failed on all `$SERVERS`.
const CLIENT: &str = r#"
    ask() {
        for attempt in 1 2 3 4 5 6 7 8 9 10; do
            for server in $SERVERS; do timeout 10 $KUBECTL $server "$@" && return; done
            sleep 2
        done
        exit 1
    }
    turn=0
    while turn=$((turn + 1)); do
        ask patch configmap $NAME -p "{\"data\": {\"turn\": \"$turn\"}}" >/dev/null
        [ "$(ask get configmap $NAME -ojsonpath={.data.turn})" = $turn ] || exit 1
        sleep 3
    done
"#;

fn wait_for_phase(controller: &Cluster, phase: &str) {
    let mut last = Value::Null;
    while last["phase"] != phase {
        last = until("the rotation to make progress", || {
            Some(status(controller)).filter(|now| !now.is_null() && *now != last)
        });
        eprintln!("{:.0} {} {}", jiff::Timestamp::now(), last["phase"], last["activity"]);
    }
}

#[test]
fn all_keys_are_replaced_while_a_worker_is_off_and_the_leader_is_killed() {
    if !host::is_possible("all_keys_are_replaced_while_a_worker_is_off_and_the_leader_is_killed") {
        return;
    }
    let network = Network::new(0);
    let [mut leader, mut second, mut third, mut worker, mut absent, mut lost] =
        ["c1", "c2", "c3", "worker", "absent", "lost"].map(|name| {
            let mut machine = Cluster::on_own_host(name, Some(&network));
            machine.has_konnectivity = true;
            machine.use_default_storage();
            fs::write(machine.config(), "spec: {api: {encryptSecrets: true}}").unwrap();
            machine
        });
    leader.start();
    leader.wait_until_up();
    for machine in [&mut second, &mut third] {
        machine.arguments.push(leader.k0s(&["token", "create", "--role=controller"]).trim().to_owned());
        machine.start();
        machine.wait_until_up();
    }
    fs::remove_dir_all(lost.data_dir().join("images")).unwrap();
    for machine in [&mut lost, &mut worker, &mut absent] {
        machine.be_a_worker();
        machine.arguments.push(leader.k0s(&["token", "create"]).trim().to_owned());
    }
    // This worker stays down until the old keys have been dropped.
    lost.start();
    lost.wait_until_up();
    lost.kill();
    leader.kubectl(&["delete", "node/lost", "--ignore-not-found"]);
    worker.start();
    absent.start();
    for words in [
        "configmap inside",
        "configmap outside",
        "rolebinding app --clusterrole=edit --serviceaccount=default:default",
    ] {
        leader.kubectl(&[vec!["create"], words.split(' ').collect()].concat());
    }
    worker.wait_until_ready();
    absent.wait_until_ready();
    start_pod(&leader);
    let containers = |through: &Cluster| {
        through.kubectl(&["get", "pod/app", "-ojsonpath={.status.phase} {..containerID}"])
    };
    let (running, old_keys) = (containers(&leader), keys(&leader));
    let dir = second.dir().display().to_string();
    second.host().run(&format!("cd {dir}; cp -r data/pki old; cp old/admin.conf client.conf"));
    let _client = start_client(&second, [&leader, &second, &third]);
    let token = leader.kubectl(&["create", "token", "default"]);
    absent.kill();

    let _command = Process::spawn(&mut leader.command(&ROTATE_ALL)).unwrap();
    wait_for_phase(&second, "Issue");
    let holder = until("the leader's name", || {
        let lease = third.try_kubectl(&[
            "-nkube-node-lease",
            "get",
            "lease/k0s-endpoint-reconciler",
            "-ojsonpath={..holderIdentity}",
        ]);
        String::from_utf8(lease.stdout).ok()?.get(1..2)?.parse::<usize>().ok()
    });
    let mut controllers = [leader, second, third];
    controllers.swap(0, holder - 1);
    let [mut leader, survivor, _other] = controllers;
    leader.kill();
    wait_for_phase(&survivor, "Waiting");
    let refusal = error_of(survivor.command(&["certificate", "drop-old"]));
    assert!(refusal.contains("  absent\n") && refusal.contains("  default/app\n"), "{refusal}");

    leader.start();
    absent.start();
    let only_the_pod = json!({"controllers": [], "nodes": [], "pods": ["default/app"], "tokenSecrets": []});
    until("the machines to catch up", || (status(&survivor)["dependents"] == only_the_pod).then_some(()));
    fs::write(format!("{dir}/client.conf"), survivor.k0s(&["kubeconfig", "admin"])).unwrap();
    survivor.k0s(&["certificate", "drop-old", "--ignore=pods"]);

    let succeeds = |arguments: &[&str]| {
        until(&arguments.join(" "), || leader.try_kubectl(arguments).status.success().then_some(()))
    };
    for name in ["inside", "outside"] {
        let turn = || leader.kubectl(&["get", "configmap", name, "-ojsonpath={.data.turn}"]);
        let last = turn();
        until(&format!("the client {name} to go on"), || (turn() != last).then_some(()));
    }
    assert_eq!(containers(&leader), running);
    succeeds(&["exec", "app", "--", "nslookup", "kubernetes.default.svc.cluster.local"]);
    for (machine, name) in [(&worker, "worker"), (&absent, "absent")] {
        machine.wait_until_ready();
        succeeds(&["get", "--raw", &format!("/api/v1/nodes/{name}/proxy/healthz")]);
        succeeds(&["top", "node", name]);
        assert_eq!(machine.k0s(&["certificate", "list"]).matches("kubelet.conf").count(), 1);
    }
    for (machine, port) in [(&leader, 6443), (&survivor, 6443), (&worker, 10250), (&absent, 10250)] {
        for old in [
            format!("--cert {dir}/old/admin.crt --key {dir}/old/admin.key"),
            format!("--oauth2-bearer {}", token.trim()),
        ] {
            let curl = format!(
                "curl -sk -o/dev/null -w '%{{http_code}}' --noproxy '*' {old} https://127.0.0.1:{port}/healthz"
            );
            assert_eq!(machine.host().run(&curl), "401");
        }
    }
    assert!(keys(&leader).is_disjoint(&old_keys));

    lost.start();
    until("the lost worker to ask for a token", || {
        let status = String::from_utf8(lost.command(&["status"]).output().unwrap().stdout).unwrap();
        (status.contains("another CA") && status.contains("k0s token create")).then_some(())
    });
    lost.kill();
    lost.arguments = vec![leader.k0s(&["token", "create"]).trim().to_owned()];
    lost.start();
    succeeds(&["get", "node/lost"]);
}

/// Starts a client in a pod. Its kubectl uses the token and the CA of the pod's service account.
fn start_pod(controller: &Cluster) {
    let script = format!("NAME=inside KUBECTL=/kubectl SERVERS=--v=0 {CLIENT}");
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "app"}, "spec": {
        "nodeName": "worker",
        "restartPolicy": "Never",
        "containers": [{
            "name": "app", "image": "k0s.test/tools:1", "command": ["sh", "-c", script], "resources": {"requests": {"cpu": "500m"}},
            "volumeMounts": [{"name": "kubectl", "mountPath": "/kubectl"}],
        }],
        "volumes": [{"name": "kubectl", "hostPath": {"path": bin_dir().join("kubectl").canonicalize().unwrap()}}],
    }});
    apply(controller, &pod.to_string());
    controller.kubectl(&["wait", "--for=jsonpath={.data.turn}", "configmap/inside", "--timeout=240s"]);
}

/// Starts a client outside the cluster, with an exported kubeconfig.
fn start_client(machine: &Cluster, controllers: [&Cluster; 3]) -> Process {
    let prefix = machine.host().prefix();
    let mut client = Command::new(&prefix[0]);
    client.args(&prefix[1..]).args(["sh", "-c", CLIENT]).env("NAME", "outside").env("NO_PROXY", "*");
    client.env("KUBECTL", bin_dir().join("kubectl")).env("KUBECONFIG", machine.dir().join("client.conf"));
    client.env(
        "SERVERS",
        controllers
            .map(|controller| format!("--server=https://{}:6443", controller.host().address))
            .join(" "),
    );
    Process::start(&mut client, &machine.dir().join("client.log"))
}
