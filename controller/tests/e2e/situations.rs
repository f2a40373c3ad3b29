//! Runs every command in every *situation*: on a controller, a witness and a worker, with k0s running, starting, stopped and not
//! installed, and as root and as another user. Each error must describe the situation, and the commands that it recommends must work.

use std::cell::RefCell;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use testkit::node::network::Network;
use testkit::node::{Cluster, host, send};
use testkit::programs::bin_dir;
use testkit::wait::until;

use crate::service::SYSTEMCTL;
use crate::upgrade::broken;

/// These commands succeed on every machine, for every user, and whether or not k0s runs.
const ANYWHERE: [&str; 4] = ["version", "completion bash", "config create", "airgap list-images"];
/// These commands succeed whether or not k0s runs, on every machine, but they need the kubectl program.
const OFFLINE_KUBECTL: [&str; 4] = [
    "kubectl version --client",
    "kubectl completion bash",
    "kubectl __complete ge",
    "kubectl -n a config view",
];
/// These commands need the files of a machine of any role.
const FILES: [&str; 2] = ["logs -n1", "certificate list"];
/// These commands need a running k0s of any role.
const PROCESS: [&str; 2] = ["status", "status components"];
/// These commands need the keys of a controller or a witness.
const KEYS: [&str; 3] = ["kubeconfig admin", "kubeconfig create someone", "certificate renew-ca"];
/// These commands succeed on a running controller or witness.
const CLUSTER: [&str; 17] = [
    "backup --save-path=.",
    "certificate status",
    "config status",
    "datastore prune --dry-run",
    "etcd alarm disarm",
    "etcd alarm list",
    "etcd compact",
    "etcd defrag",
    "etcd health",
    "etcd member-list",
    "etcd reconnect 127.0.0.1",
    "etcd status",
    "kubectl get namespaces",
    "secrets-encrypt status",
    "token create",
    "token invalidate abcdef",
    "token list",
];
/// These commands also need a running controller or witness. In this test they have nothing to do, and fail with the given text.
const CLUSTER_REFUSES: [(&str, &str); 10] = [
    ("certificate cancel", "no rotation is in flight"),
    ("certificate drop-old", "no key was replaced"),
    ("certificate rotate --ca=cluster,datastore --cert=a --key=b", "--cert is for one CA"),
    ("check --timeout=1s", "--timeout must be between"),
    ("config edit", "there is nothing to edit, because dynamic configuration is not enabled"),
    ("datastore export k0s.yaml", "k0s.yaml"),
    ("datastore move --cancel", "no move is in flight"),
    ("etcd leave --peer-address=127.0.0.99", "no member has the peer URL"),
    ("secrets-encrypt disable", "Secrets are not encrypted"),
    ("secrets-encrypt rotate", "Secrets are not encrypted"),
];
/// These commands need a backup target or the local history. No machine of this test has a backup target.
const BACKUPS: [&str; 11] = [
    "backup adopt",
    "backup drill",
    "backup list",
    "backup now",
    "backup pin a",
    "backup unpin a",
    "backup verify",
    "history diff cm/a --from=1s",
    "history list",
    "history show cm/a",
    "history undo cm/a --at=now",
];
/// These commands are tested one by one, because their output depends on the role or because they change the machine's state.
const SEPARATE: [&str; 9] = [
    "config validate",
    "controller",
    "ctr",
    "datastore rollback",
    "install controller",
    "restore",
    "start",
    "stop",
    "upgrade",
];
/// Other tests run these commands. Each command either behaves the same on every machine and in every state, or removes or installs k0s.
const TESTED_ELSEWHERE: [&str; 11] = [
    "airgap bundle-artifacts",
    "certificate accept-ca",
    "fetch",
    "install worker",
    "reset",
    "restart",
    "sandbox",
    "support-bundle",
    "sysinfo",
    "token pre-shared",
    "worker",
];

const IS_WORKER: &str = "this machine is a worker: run this command on a controller";
const IS_STARTING: &str = "k0s is still starting";
const IS_STOPPED: &str = "k0s is not running";
const IS_ABSENT: &str = "there is no cluster in";
const IS_FOREIGN: &str = "belongs to another user";

fn of_cluster() -> Vec<&'static str> {
    CLUSTER.into_iter().chain(CLUSTER_REFUSES.map(|(line, _)| line)).collect()
}

#[test]
fn every_command_of_the_reference_is_listed_here() {
    let lists =
        [&ANYWHERE[..], &FILES, &PROCESS, &KEYS, &of_cluster(), &BACKUPS, &SEPARATE, &TESTED_ELSEWHERE]
            .concat();
    let reference = include_str!("../../../docs/reference/commands.md");
    let commands = reference.lines().filter_map(|line| line.strip_prefix("##")?.split_once(" k0s "));
    let commands = Vec::from_iter(commands.map(|(_, command)| command));
    assert!(commands.contains(&"etcd alarm disarm"));
    for command in commands {
        let is_listed = |line: &&str| format!("{line} ").starts_with(&format!("{command} "));
        assert!(lists.iter().any(is_listed), "`k0s {command}` is not tried in each situation");
    }
}

#[test]
fn every_command_names_its_situation_and_its_advice_works() {
    if !host::is_possible("every_command_names_its_situation_and_its_advice_works") {
        return;
    }
    let network = Network::new(0);
    let mut controller = Machine::new("controller", &network);
    let mut witness = Machine::new("witness", &network);
    let mut worker = Machine::new("worker", &network);
    fs::copy(controller.0.config(), witness.0.config()).unwrap();
    witness.0.arguments.push("--witness".to_owned());
    worker.0.be_a_worker();
    worker.0.arguments.clear();

    is_not_installed(&controller);
    controller.0.start();
    controller.0.wait_until_ready();
    worker.join(&controller.succeeds("token create"));
    let token = controller.succeeds("token create --role=controller");

    // A joining machine stays in the state "starting" for as long as the controller does not answer.
    controller.0.signal("STOP");
    witness.join(&token);
    is_starting(&witness);
    controller.resume();
    witness.0.wait_until_ready();
    until("the worker to join", || worker.0.data_dir().join("kubelet.conf").exists().then_some(()));

    is_running(&controller);
    is_running(&witness);
    commands_that_change_nothing_say_so(&controller);
    controller.fails(&["ctr version"], "k0s runs no containerd on this machine");
    controller.fails(&["datastore rollback"], "has no record of a move");
    controller.fails(&["backup now", "backup list"], "has no spec.backup");
    witness.fails(&BACKUPS, "this machine is a witness");
    witness.fails(&["datastore rollback", "restore a --replace"], "this machine is a witness");
    assert!(witness.succeeds("status").contains("\nWitness: true\n"));
    is_a_worker(&worker);
    worker.all_succeed(&PROCESS);
    until("containerd", || worker.try_k0s("ctr version").ok());
    a_worker_runs_kubectl_with_a_kubeconfig(&worker, &controller);

    worker.stop();
    is_a_worker(&worker);
    worker.fails(&[&PROCESS[..], &["ctr version"]].concat(), "start it with `k0s worker --data-dir");
    witness.stop();
    is_stopped(&witness, "start it with `k0s controller --witness --data-dir");
    witness.fails(&BACKUPS, "this machine is a witness");
    controller.stop();
    is_stopped(&controller, "start it with `k0s controller --data-dir");
    controller.all_succeed(&[&KEYS[..], &["history list"]].concat());
    an_upgrade_says_that_it_has_no_backup(&controller);

    // Without its witness, the controller has no quorum and stays in the state "starting".
    controller.0.start();
    until("the start", || controller.try_k0s("status").ok());
    controller.fails(&["kubectl get namespaces", "config edit", "token list"], IS_STARTING);
    let advice = controller.try_k0s("kubectl get namespaces").unwrap_err();
    witness.0.start();
    until("the advice to work", || controller.shell(quoted(&advice)).contains("Ready: true").then_some(()));
    controller.succeeds("kubectl get namespaces");

    until("the witness", || witness.try_k0s("etcd health").ok());
    assert!(witness.said("etcd leave").contains("k0s now stops on this machine"));
    witness.0.wait_until_ended();
    witness.fails(&["status", "token list"], "this machine has left its cluster");

    a_restored_cluster_becomes_a_service(&controller, &Machine::new("restored", &network));
}

fn is_not_installed(machine: &Machine) {
    machine.all_succeed(&[&ANYWHERE[..], &OFFLINE_KUBECTL].concat());
    machine.fails(
        &[&PROCESS[..], &KEYS, &of_cluster(), &["ctr version", "datastore rollback"]].concat(),
        IS_ABSENT,
    );
    machine.fails(&FILES, "--data-dir");
    machine.fails(&["backup list", "backup verify", "backup drill"], "has no spec.backup");
    machine.fails(&["config validate"], "nothing was checked, because /etc/k0s/k0s.yaml does not exist");
    machine.shell(&format!("mkdir -p /etc/k0s; cp {} /etc/k0s", machine.0.config().display()));
    assert!(machine.said("config validate").ends_with("/etc/k0s/k0s.yaml is valid\n"));
    machine.shell("echo 'spec: {api: {port: x}}' >/etc/k0s/k0s.yaml");
    machine.fails(&["config validate"], "spec.api.port");
    machine.shell("rm /etc/k0s/k0s.yaml");
}

fn is_starting(machine: &Machine) {
    until("the start", || machine.try_k0s("status").ok());
    machine.all_succeed(&[&ANYWHERE[..], &OFFLINE_KUBECTL, &PROCESS].concat());
    machine.fails(&[&KEYS[..], &of_cluster(), &BACKUPS].concat(), IS_STARTING);
    machine.is_closed_to_others(IS_FOREIGN);
}

fn is_running(machine: &Machine) {
    until("the datastore", || machine.try_k0s("etcd health").ok());
    machine.all_succeed(&[&ANYWHERE[..], &OFFLINE_KUBECTL, &FILES, &PROCESS, &KEYS, &CLUSTER].concat());
    for (line, reason) in CLUSTER_REFUSES {
        machine.fails(&[line], reason);
    }
    let valid = format!("{} is valid\n", machine.0.config().display());
    assert!(machine.said("config validate").ends_with(&valid));
    machine.is_closed_to_others(IS_FOREIGN);
    let elsewhere = machine
        .shell(&format!("! k0s status --data-dir {} --run-dir /run/a", machine.0.data_dir().display()));
    assert!(elsewhere.contains("give this command the --run-dir"), "{elsewhere}");
}

fn is_stopped(machine: &Machine, advice: &str) {
    let offline = ["kubectl create namespace a --dry-run=client"];
    machine.all_succeed(&[&ANYWHERE[..], &OFFLINE_KUBECTL, &FILES, &offline].concat());
    machine.fails(&[&PROCESS[..], &of_cluster(), &["ctr version", "kubectl version"]].concat(), advice);
    machine.fails(&["stop"], "already stopped");
    machine.is_closed_to_others(IS_FOREIGN);
}

fn is_a_worker(machine: &Machine) {
    machine.all_succeed(&[&ANYWHERE[..], &OFFLINE_KUBECTL, &FILES].concat());
    machine.fails(
        &[&KEYS[..], &of_cluster(), &BACKUPS, &["datastore rollback", "token create --wait"]].concat(),
        IS_WORKER,
    );
    machine.fails(&["config validate"], "this machine is a worker, which has no configuration file");
    machine.is_closed_to_others(IS_WORKER);
}

fn a_worker_runs_kubectl_with_a_kubeconfig(worker: &Machine, controller: &Machine) {
    fs::write(worker.0.dir().join("admin.conf"), controller.succeeds("kubeconfig admin")).unwrap();
    worker.succeeds("kubectl get namespaces --kubeconfig admin.conf");
    worker.shell(&format!("KUBECONFIG=admin.conf k0s config status{}", worker.flags()));
    let server = format!("https://{}:{}", controller.0.host().address, controller.0.port);
    let pki = controller.0.data_dir().join("pki").display().to_string();
    let keys = format!(
        "--certificate-authority {pki}/ca.crt --client-certificate {pki}/admin.crt --client-key {pki}/admin.key"
    );
    worker.all_succeed(&[&format!("kubectl get namespaces --server {server} {keys}")]);
}

fn commands_that_change_nothing_say_so(controller: &Machine) {
    let listed = controller.succeeds("token list --role=controller");
    let id = listed.lines().nth(1).unwrap().split_whitespace().next().unwrap();
    assert_eq!(
        controller.said(&format!("token invalidate {id}")),
        format!("token {id} deleted successfully\n")
    );
    let repeated = controller.said(&format!("token invalidate {id}"));
    assert!(repeated.contains("does not exist") && !repeated.contains("successfully"), "{repeated}");
    assert_eq!(controller.said("etcd alarm disarm"), "no alarm is raised, so nothing was changed\n");
    assert!(controller.said("config status").contains("dynamic configuration is not enabled"));
}

fn an_upgrade_says_that_it_has_no_backup(controller: &Machine) {
    let new = broken(controller.0.dir(), "new", "false");
    let said = controller.said(&format!("upgrade {}", new.display()));
    let (_, warning) = said.split_once("no backup was taken").expect(&said);
    assert!(controller.shell(quoted(warning)).contains("k0s is not running: its next start"));
}

fn a_restored_cluster_becomes_a_service(controller: &Machine, machine: &Machine) {
    let archive = controller.shell("ls $PWD/k0s_backup_*");
    fs::write(machine.0.dir().join("systemctl"), SYSTEMCTL).unwrap();
    machine.shell("install systemctl /usr/bin/systemctl; mkdir -p /run/systemd/system");
    // Copy the programs, because the service's system users cannot enter the directory in which they were built.
    let programs = "kube-apiserver kube-controller-manager kubectl";
    machine.shell(&format!(
        "mkdir bin; for name in {programs}; do cp -L {}/$name bin; done",
        bin_dir().display()
    ));
    let said = machine.said(&format!("restore {} --bin-dir bin", archive.trim()));
    let (_, commands) = said.split_once("as a service instead, use: ").expect(&said);
    machine.shell(commands);
    until("the service", || machine.try_k0s("etcd status").ok());
    machine.succeeds("stop");
    is_stopped(machine, "start it with `k0s start`");
    machine.shell(quoted(&machine.try_k0s("token list").unwrap_err()));
    until("the service", || machine.try_k0s("status").ok());
    machine.succeeds("stop");
}

/// Returns the first command that a message quotes.
fn quoted(message: &str) -> &str {
    message.split('`').nth(1).expect(message)
}

/// A host with its own copy of k0s, which every user may run. The second field collects the wrong answers that k0s has given.
struct Machine(Cluster, RefCell<Vec<String>>);

/// The test continues after a wrong answer and fails only here, so that one run shows all wrong answers.
impl Drop for Machine {
    fn drop(&mut self) {
        let wrong = self.1.take();
        wrong.iter().for_each(|answer| eprintln!("{answer}"));
        assert!(wrong.is_empty() || std::thread::panicking(), "{} answers were wrong", wrong.len());
    }
}

impl Machine {
    fn new(name: &str, network: &Network) -> Machine {
        let mut cluster = Cluster::on_own_host(name, Some(network));
        fs::remove_dir_all(cluster.data_dir()).unwrap();
        fs::set_permissions(cluster.dir(), fs::Permissions::from_mode(0o755)).unwrap();
        cluster.install_copy();
        cluster.use_default_storage();
        // kube-controller-manager stays enabled, because it signs the worker's certificate.
        cluster.arguments.push("--disable-components=kube-scheduler".to_owned());
        Machine(cluster, RefCell::default())
    }

    fn join(&mut self, token: &str) {
        let file = self.0.dir().join("token");
        fs::write(&file, token).unwrap();
        self.0.arguments.push(format!("--token-file={}", file.display()));
        self.0.start();
    }

    /// Resumes a k0s that was paused with SIGSTOP. Its parent, nsenter, pauses itself when its child is paused, and must be resumed, too.
    fn resume(&self) {
        let status = fs::read_to_string(format!("/proc/{}/status", self.0.pid())).unwrap();
        let parent = status.lines().find_map(|line| line.strip_prefix("PPid:")).unwrap();
        send("CONT", parent.trim().parse().unwrap());
        self.0.signal("CONT");
    }

    fn stop(&mut self) {
        self.succeeds("stop");
        self.0.wait_until_ended();
    }

    fn flags(&self) -> String {
        format!(" --data-dir {} --run-dir {}", self.0.data_dir().display(), self.0.run_dir().display())
    }

    /// Runs a script in this machine's directory. Returns its standard output if it succeeds, and otherwise its standard error.
    fn try_shell(&self, script: &str) -> Result<String, String> {
        let prefix = self.0.host().prefix();
        let script =
            format!("cd {}; PATH=$PWD:{}:$PATH; {script}", self.0.dir().display(), bin_dir().display());
        let mut command = Command::new(&prefix[0]);
        let output =
            command.args(&prefix[1..]).args(["sh", "-c", &script]).env_remove("KUBECONFIG").output().unwrap();
        match output.status.code() {
            Some(0) => Ok(String::from_utf8(output.stdout).unwrap()),
            Some(1) => Err(String::from_utf8([output.stderr, output.stdout].concat()).unwrap()),
            _ => panic!("{script}: {output:?}"),
        }
    }

    /// Runs a script that must succeed, and returns everything that it prints.
    fn shell(&self, script: &str) -> String {
        self.try_shell(&format!("exec 2>&1; {script}")).unwrap_or_else(|error| panic!("{script}: {error}"))
    }

    /// Returns the k0s command line for `line`. Adds the flags for this machine's directories if the command has such flags.
    fn line(&self, line: &str) -> String {
        let has_flags = !["version", "completion bash"].contains(&line);
        format!("k0s {line}{}", if has_flags { self.flags() } else { String::new() })
    }

    fn try_k0s(&self, line: &str) -> Result<String, String> {
        self.try_shell(&self.line(line))
    }

    fn succeeds(&self, line: &str) -> String {
        self.try_k0s(line).unwrap_or_else(|error| panic!("k0s {line}: {error}"))
    }

    fn said(&self, line: &str) -> String {
        self.shell(&self.line(line))
    }

    fn all_succeed(&self, lines: &[&str]) {
        let errors =
            lines.iter().filter_map(|line| Some(format!("k0s {line}: {}", self.try_k0s(line).err()?)));
        self.1.borrow_mut().extend(errors);
    }

    /// Checks that each command fails with this text, and that its error does not claim that the machine has another role or state.
    fn fails(&self, lines: &[&str], text: &str) {
        self.fails_as("", lines, text);
    }

    fn fails_as(&self, user: &str, lines: &[&str], text: &str) {
        let may_be_stopped =
            text == IS_ABSENT || text.starts_with("start it") || text.ends_with("left its cluster");
        let others = [IS_WORKER, IS_STARTING, IS_STOPPED, IS_ABSENT, IS_FOREIGN];
        let others =
            others.into_iter().filter(|other| *other != text && (*other != IS_STOPPED || !may_be_stopped));
        let is_true =
            |error: &String| error.contains(text) && !others.clone().any(|other| error.contains(other));
        let answers = lines.iter().map(|line| (line, self.try_shell(&format!("{user} {}", self.line(line)))));
        let wrong = answers.filter(|(_, answer)| !answer.as_ref().is_err_and(is_true));
        self.1.borrow_mut().extend(
            wrong.map(|(line, answer)| format!("{user} k0s {line}: expected {text:?}, got {answer:?}")),
        );
    }

    /// Checks the errors for a user without permission. `of_controller` is the expected error of the commands that need a controller.
    fn is_closed_to_others(&self, of_controller: &str) {
        const NOBODY: &str = "setpriv --reuid=65534 --regid=65534 --clear-groups";
        for line in ANYWHERE {
            self.shell(&format!("{NOBODY} {}", self.line(line)));
        }
        self.fails_as(NOBODY, &[&PROCESS[..], &["logs -n1", "stop"]].concat(), IS_FOREIGN);
        self.fails_as(NOBODY, &[&KEYS[..], &of_cluster(), &BACKUPS].concat(), of_controller);
    }
}
