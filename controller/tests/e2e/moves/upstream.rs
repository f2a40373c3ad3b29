//! Three machines with real etcd members, whose files are laid out as upstream k0s does it.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use testkit::node::Cluster;
use testkit::node::network::Network;
use testkit::process::{Process, run, stderr};
use testkit::programs::bin_dir;
use testkit::wait::until;

use super::history::stored;

/// The etcd members run without k0s at first. Then each member is stopped in turn, and k0s starts on that member's data.
pub fn replaced_one_by_one(network: &Network, prepare: impl Fn(&mut Cluster)) -> Vec<Cluster> {
    let mut machines = Vec::from_iter(
        (1..=3).map(|number| Cluster::on_own_host(&format!("controller-{number}"), Some(network))),
    );
    let keys = machines[0].data_dir().join("pki");
    for machine in &mut machines {
        fs::write(machine.config(), "spec:\n  api: {port: 6443}\n").unwrap();
        machine.use_default_storage();
        prepare(machine);
        if keys.exists() {
            run(Command::new("cp").arg("-a").arg(&keys).arg(machine.data_dir()));
        }
        run(&mut machine.controller(&["--init-only"]));
        symlink(bin_dir().join("etcd"), machine.data_dir().join("bin/etcd")).unwrap();
    }
    let members = Vec::from_iter(
        machines
            .iter()
            .zip(1..)
            .map(|(machine, number)| format!("controller-{number}=https://{}:2380", machine.host().address)),
    )
    .join(",");
    let start = |machine| {
        Process::start(
            &mut etcd(machine, &format!("--initial-cluster={members}")),
            &machine.dir().join("etcd.log"),
        )
    };
    let running: Vec<_> = machines.iter().map(start).collect();
    for machine in &machines {
        until("etcd to serve", || {
            fs::read_to_string(machine.dir().join("etcd.log"))
                .ok()?
                .contains("ready to serve client")
                .then_some(())
        });
    }
    for (index, mut etcd) in running.into_iter().enumerate() {
        let machine = &mut machines[index];
        until("etcd to write its members", || {
            fs::read(machine.data_dir().join("etcd/member/snap/db"))
                .ok()?
                .windows(8)
                .any(|word| word == b"peerURLs")
                .then_some(())
        });
        // k0sctl runs this command before it stops the old k0s.
        machine.k0s(&["config", "validate", "--config", machine.config().to_str().unwrap()]);
        machine.host().run("kill $(cat /run/etcd.pid)");
        etcd.wait_for_exit();
        machine.start();
        machine.wait_until_up();
        assert!(machine.wait_until_ready().contains("the move is not finished"));
    }
    machines
}

pub fn etcd(machine: &Cluster, further: &str) -> Command {
    let script = format!(
        "cd {}; echo $$ > /run/etcd.pid; url=https://{}:2380; exec bin/etcd --data-dir=etcd --name=$(hostname) --listen-peer-urls=$url \
         --initial-advertise-peer-urls=$url --peer-client-cert-auth --peer-trusted-ca-file=pki/etcd/ca.crt \
         --peer-cert-file=pki/etcd/peer.crt --peer-key-file=pki/etcd/peer.key {further}",
        machine.data_dir().display(),
        machine.host().address
    );
    let prefix = machine.host().prefix();
    let mut command = Command::new(&prefix[0]);
    command.args(&prefix[1..]).args(["sh", "-c", &script]);
    command
}

/// Returns the cluster to etcd with the commands that the export of the datastore prints. Our k0s stands in for upstream's k0s, and
/// runs the same etcd.
pub fn go_back(machines: &mut [Cluster]) {
    let (before, file) = (stored(&machines[0]), machines[0].dir().join("export.db"));
    let printed = machines[0].k0s(&["datastore", "export", file.to_str().unwrap()]);
    assert!(
        stderr(&machines[1].try_kubectl(&["create", "configmap", "too-late"])).contains("corrupt cluster")
    );
    assert!(
        String::from_utf8(machines[2].command(&["status"]).output().unwrap().stdout)
            .unwrap()
            .contains("it was exported")
    );
    machines.iter().for_each(|machine| machine.signal("TERM"));
    machines.iter_mut().for_each(|machine| assert!(machine.wait_until_ended().0.success()));
    for (machine, number) in machines.iter_mut().zip(1..) {
        let line =
            printed.lines().find(|line| line.contains(&format!("--name controller-{number} "))).unwrap();
        machine.host().run(&format!(
            "cd {}; mkdir ../away; mv db datastore* etcd ../away; {}/{line} 2>&1",
            machine.data_dir().display(),
            bin_dir().display()
        ));
        machine.start();
    }
    machines.iter_mut().for_each(Cluster::wait_until_up);
    assert!(machines[1].component("etcd").is_some());
    assert_eq!(stored(&machines[1]), before);
    machines[2].kubectl(&["create", "configmap", "back"]);
}
