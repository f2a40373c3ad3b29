//! Two controllers and a witness: each is cut off, killed and wiped in turn while a client writes.

use std::collections::BTreeMap;
use std::fs;

use testkit::node::Cluster;
use testkit::node::network::{Network, address};
use testkit::wait::until;
use testkit::{disk, effort};

use crate::controllers::{join, leader, no_acknowledged_write_is_lost, on, start, until_healthy};
use crate::refusals::error_of;

const WITNESS: usize = 3;
type Machines = BTreeMap<usize, Cluster>;

#[test]
fn either_of_two_controllers_can_fail_beside_a_witness() {
    if !disk::is_possible("either_of_two_controllers_can_fail_beside_a_witness") {
        return;
    }
    let network = Network::new(3);
    let mut machines: Machines = (1..=3).map(|machine| (machine, on(&network, machine))).collect();
    let port = machines[&1].port;
    let join_port = join_port_of(&machines[&1]);
    for machine in machines.values_mut() {
        let config = fs::read_to_string(machine.config()).unwrap();
        let config = config.replace(&join_port_of(machine), &join_port);
        fs::write(machine.config(), config.replace(&machine.port.to_string(), &port.to_string())).unwrap();
        machine.port = port;
        machine.run_api_alone();
    }
    machines.get_mut(&WITNESS).unwrap().arguments.push("--witness".to_owned());
    assert!(error_of(machines[&WITNESS].controller(&[])).contains("cannot create a cluster"));
    start(&mut machines, 1);
    up(&mut machines, 1);
    // The second controller joins with a token that the witness has created.
    for (machine, inviter) in [(WITNESS, 1), (2, WITNESS)] {
        let token = machines[&inviter].k0s(&["token", "create", "--role=controller", "--wait"]);
        join(&mut machines, machine, &token);
        up(&mut machines, machine);
        assert_eq!(machines[&1].k0s(&["status"]).contains("has two voters"), machine == WITNESS);
    }
    assert!(machines[&WITNESS].wait_until_ready().contains("Datastore role: witness"));
    assert!(machines[&WITNESS].component("kube-apiserver").is_none());
    assert!(machines[&2].k0s(&["etcd", "member-list", "-o", "table"]).contains(" witness "));
    until("its ControlNode", || {
        let listed =
            machines[&WITNESS].try_kubectl(&["get", "controlnodes", "-oname", "-lk0s.k0sproject.io/witness"]);
        (!listed.stdout.is_empty()).then_some(())
    });

    until("its state in the check", || {
        let checked = machines[&1].command(&["check"]).output().unwrap();
        let printed = String::from_utf8(checked.stdout).unwrap();
        printed.lines().any(|line| line.contains("disk") && line.contains("controller-3")).then_some(())
    });

    commands_work_or_name_the_controllers(&machines[&WITNESS]);

    // Cut off the other controller, so that only the leader and the witness get the last write. Then kill the leader.
    let first = leader(&machines[&1]);
    network.connect(3 - first, false);
    machines[&first].kubectl(&["create", "configmap", "unknown-to-the-other"]);
    machines.get_mut(&first).unwrap().kill();
    network.connect(3 - first, true);
    until("the write", || {
        machines[&(3 - first)]
            .try_kubectl(&["get", "configmap", "unknown-to-the-other"])
            .status
            .success()
            .then_some(())
    });
    until("the witness to hand over", || {
        machines[&(3 - first)].k0s(&["status"]).contains("role: leader").then_some(())
    });
    start(&mut machines, first);
    up(&mut machines, first);

    for victim in effort::choose(vec![WITNESS], vec![3 - first, first, WITNESS]) {
        let survivor = if victim == 1 { 2 } else { 1 };
        let cut = no_acknowledged_write_is_lost(&network, &mut machines, survivor, victim, |_| {
            network.connect(victim, false)
        });
        network.connect(victim, true);
        until_healthy(&machines[&victim]);
        let killed =
            no_acknowledged_write_is_lost(&network, &mut machines, survivor, 10 + victim, |machines| {
                machines.get_mut(&victim).unwrap().kill();
            });
        let wiped =
            no_acknowledged_write_is_lost(&network, &mut machines, survivor, 20 + victim, |machines| {
                fs::remove_dir_all(machines[&victim].data_dir()).unwrap();
                machines[&survivor].k0s(&["etcd", "leave", "--peer-address", &address(victim)]);
                let token = machines[&survivor].k0s(&["token", "create", "--role=controller"]);
                join(machines, victim, &token);
                up(machines, victim);
            });
        eprintln!(
            "longest time without a write when machine {victim} was cut off, killed and replaced: {:?}",
            [cut, killed, wiped]
        );
    }

    machines[&2].k0s(&["etcd", "leave"]);
    until("its lease to go", || {
        let leases = machines[&1].kubectl(&["get", "leases", "-nkube-node-lease", "-oname"]);
        (!leases.contains("controller-2")).then_some(())
    });
    assert!(error_of(machines[&1].command(&["etcd", "leave"])).contains("The only active controller"));
}

/// Returns the text `k0sApiPort: PORT` from the machine's configuration.
fn join_port_of(machine: &Cluster) -> String {
    let config = fs::read_to_string(machine.config()).unwrap();
    let field = &config[config.find("k0sApiPort").unwrap()..];
    field[..field.find(['}', ',']).unwrap()].to_owned()
}

fn commands_work_or_name_the_controllers(witness: &Cluster) {
    let controllers = [1, 2].map(|machine| format!("controller-{machine} ({})", address(machine)));
    for line in ["backup now", "backup --save-path=s3://bucket/a", "history list", "restore a --replace"] {
        until(&format!("`k0s {line}` to name both controllers"), || {
            let error = error_of(witness.command(&Vec::from_iter(line.split(' '))));
            controllers.iter().all(|controller| error.contains(controller)).then_some(())
        });
    }
    for line in ["kubeconfig admin", "kubeconfig create someone"] {
        let printed = witness.k0s(&Vec::from_iter(line.split(' ')));
        assert!(
            [1, 2].iter().any(|machine| printed.contains(&format!("https://{}:", address(*machine)))),
            "{line}"
        );
    }
    let directory = witness.dir().to_str().unwrap();
    witness.k0s(&["backup", "--save-path", directory]);
    witness.k0s(&["support-bundle", "--no-check", "--output", directory]);
    for line in [
        "airgap list-images",
        "certificate list",
        "certificate status",
        "config status",
        "logs -n1",
        "secrets-encrypt status",
        "status components",
        "token list",
    ] {
        witness.k0s(&Vec::from_iter(line.split(' ')));
    }
}

fn up(machines: &mut Machines, machine: usize) {
    machines.get_mut(&machine).unwrap().wait_until_up();
    until_healthy(&machines[&machine]);
}
