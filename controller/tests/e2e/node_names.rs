//! A node name belongs to only one machine. The nodes run no pods, and have no images.

use std::fs;

use testkit::node::network::Network;
use testkit::node::{Cluster, host};
use testkit::wait::until;

fn shows(machine: &Cluster, text: &str) {
    until(text, || {
        String::from_utf8_lossy(&machine.command(&["status"]).output().unwrap().stdout)
            .contains(text)
            .then_some(())
    });
}

fn restart(machine: &mut Cluster) {
    machine.kill();
    machine.start();
}

#[test]
fn a_second_machine_gets_the_name_of_a_node_only_when_that_is_free() {
    if !host::is_possible("a_second_machine_gets_the_name_of_a_node_only_when_that_is_free") {
        return;
    }
    let network = Network::new(0);
    let mut controller = Cluster::on_own_host("controller", Some(&network));
    controller.arguments = vec!["--disable-components=kube-scheduler".into(), "--strict-node-names".into()];
    controller.start();
    controller.wait_until_up();
    let created = controller.command(&["token", "create"]).output().unwrap();
    assert!(String::from_utf8_lossy(&created.stderr).contains("never expires"));
    let token = String::from_utf8(created.stdout).unwrap();
    let [mut first, mut second] = ["board", "controller"].map(|name| {
        let mut worker = Cluster::on_own_host(name, Some(&network));
        fs::remove_dir_all(worker.data_dir().join("images")).unwrap();
        worker.be_a_worker();
        worker.arguments.push(token.trim().to_owned());
        worker.start();
        worker
    });
    let is_the_node = |controller: &Cluster, machine: &Cluster| {
        until("the node to have the machine's address", || {
            let address =
                controller.try_kubectl(&["get", "node/board", "-ojsonpath={.status.addresses[0].address}"]);
            (address.stdout == machine.host().address.as_bytes()).then_some(())
        })
    };
    is_the_node(&controller, &first);
    shows(&second, "the name controller belongs to a controller");

    second.host().run("hostname board");
    restart(&mut second);
    shows(&second, "free the name with `k0s kubectl delete node board`");
    shows(&controller, "machine that joins as board: is refused");

    // The controller recognizes the first machine by its key, even after the machine has lost its certificate.
    first.wait_until_up();
    fs::write(first.data_dir().join("kubelet/pki/kubelet-client-current.pem"), "").unwrap();
    restart(&mut first);
    first.wait_until_up();
    assert!(first.log().contains("has joined") && !second.log().contains("has joined"));

    first.kill();
    controller.arguments.pop();
    restart(&mut controller);
    shows(&second, "belongs to another machine, which is running");
    is_the_node(&controller, &second);

    first.start();
    shows(&first, "another machine runs as the node board");
    assert_eq!(first.component("kubelet"), None);
    drop((first, second));
    a_worker_beside_the_controller_waits_for_its_token_and_gets_the_name(&controller);
}

fn a_worker_beside_the_controller_waits_for_its_token_and_gets_the_name(controller: &Cluster) {
    let mut worker = Cluster::through(&Vec::from_iter(controller.host().prefix().iter().map(String::as_str)));
    let (k0s, data, out) =
        (testkit::programs::k0s(), controller.data_dir().display(), worker.dir().display().to_string());
    let url = format!("https://{}:{}", controller.host().address, controller.port);
    controller.host().run(&format!("cd {out} && {} token pre-shared --role worker --cert {data}/pki/ca.crt --url {url} --out . && mv token_* token", k0s.display()));
    worker.be_a_worker();
    worker.arguments.push(format!("--token-file={out}/token"));
    worker.start();
    shows(&worker, "its Secret is still being created");
    controller
        .host()
        .run(&format!("mkdir {data}/manifests/token && cp {out}/bootstrap-token-* {data}/manifests/token"));
    until("the worker to join", || worker.log().contains("has joined").then_some(()));
}
