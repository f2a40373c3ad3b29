//! The machines of a test cluster, and the transcript of the commands that ran on them. A failed test prints the transcript.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::Arc;
use std::time::Instant;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};
use testkit::database::Database;
use testkit::dir::Dir;
use testkit::node::Cluster;
use testkit::node::network::{Network, address, host_name};
use testkit::process::stderr;
use testkit::programs::k0s;

use super::client::{Client, Server};
use super::route::MACHINES_MAX;
use crate::controllers::on;

/// Every machine has its own network namespace, so all can use the default port.
const API_PORT: u16 = 6443;
const CLIENT_MACHINE: usize = MACHINES_MAX + 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Controller,
    Witness,
}

pub struct Machine {
    pub node: Cluster,
    pub role: Role,
    /// The binary that this machine should run.
    pub binary: PathBuf,
    /// The binary to which this machine can roll back.
    pub previous: Option<PathBuf>,
}

pub struct Site {
    pub client: Client,
    /// The machines, by their number in the network. The first controller is number 1, and never leaves.
    pub machines: BTreeMap<usize, Machine>,
    /// `spec.storage` of all machines.
    pub storage: Value,
    /// The database servers that moves to another storage have used. They are dropped after the machines.
    pub databases: Vec<Database>,
    /// True while a rotation of the CAs waits for `drop-old`.
    pub is_rotating: bool,
    pub random: StdRng,
    pub dir: Dir,
    /// The machines on which k0s should run.
    running: BTreeSet<usize>,
    names: usize,
    transcript: RefCell<Vec<String>>,
    begun: Instant,
    network: Arc<Network>,
}

impl Site {
    pub fn new(seed: u64, random: StdRng) -> Site {
        let network = Arc::new(Network::new(CLIENT_MACHINE));
        let mut site = Site {
            client: Client::start(&network, CLIENT_MACHINE),
            machines: BTreeMap::new(),
            storage: json!({"type": "raft"}),
            databases: Vec::new(),
            is_rotating: false,
            random,
            dir: Dir::new(),
            running: BTreeSet::new(),
            names: 0,
            transcript: RefCell::new(vec![format!("K0S_TEST_SEED={seed}")]),
            begun: Instant::now(),
            network,
        };
        let first = site.add(Role::Controller);
        site.start(first);
        site
    }

    pub fn note(&self, line: String) {
        eprintln!("{:>4} s  {line}", self.begun.elapsed().as_secs());
        self.transcript.borrow_mut().push(line);
    }

    /// Adds a command on this machine to the transcript.
    pub fn typed(&self, machine: usize, words: &[&str]) {
        self.note(format!("{}$ {}", host_name(machine), shlex::try_join(words.iter().copied()).unwrap()));
    }

    /// Returns a new number, for a unique name of a file or an object.
    pub fn next_number(&mut self) -> usize {
        self.names += 1;
        self.names
    }

    pub fn node(&self, machine: usize) -> &Cluster {
        &self.machines[&machine].node
    }

    pub fn machine(&mut self, machine: usize) -> &mut Machine {
        self.machines.get_mut(&machine).unwrap()
    }

    pub fn all(&self) -> Vec<usize> {
        self.machines.keys().copied().collect()
    }

    pub fn with_role(&self, role: Role) -> Vec<usize> {
        self.all().into_iter().filter(|machine| self.machines[machine].role == role).collect()
    }

    pub fn any_controller(&mut self) -> usize {
        *self.with_role(Role::Controller).choose(&mut self.random).unwrap()
    }

    /// Prepares a machine with the same release as the first controller, and returns its number.
    pub fn add(&mut self, role: Role) -> usize {
        let number = (1..=MACHINES_MAX).find(|number| !self.machines.contains_key(number)).unwrap();
        let mut node = on(&self.network, number);
        let binary = self.machines.get(&1).map_or_else(k0s, |first| first.binary.clone());
        fs::copy(&binary, node.install_copy()).unwrap();
        node.run_api_alone();
        node.set_variable("K0S_TEST_FAULTS", super::faults::order_file(&node).to_str().unwrap());
        node.arguments.extend((role == Role::Witness).then(|| "--witness".to_owned()));
        self.machines.insert(number, Machine { node, role, binary, previous: None });
        self.configure(number);
        self.tell_the_client();
        number
    }

    pub fn remove(&mut self, machine: usize) {
        self.note(format!("# {} is switched off, and its disk is erased", host_name(machine)));
        self.machines.remove(&machine);
        self.running.remove(&machine);
        self.tell_the_client();
    }

    fn tell_the_client(&self) {
        let server = |machine| Server {
            url: format!("https://{}:{API_PORT}", address(machine)),
            kubeconfig: self.node(machine).data_dir().join("pki/admin.conf"),
        };
        *self.client.shared.servers.lock().unwrap() =
            self.with_role(Role::Controller).into_iter().map(server).collect();
    }

    pub fn configure(&self, machine: usize) {
        let backup =
            json!({"target": self.dir.path().join("target"), "continuous": true, "schedule": "@yearly"});
        let config =
            json!({"spec": {"api": {"encryptSecrets": true}, "backup": backup, "storage": self.storage}});
        self.note(format!("{}$ echo '{config}' >/etc/k0s/k0s.yaml", host_name(machine)));
        fs::write(self.node(machine).config(), config.to_string()).unwrap();
    }

    pub fn start(&mut self, machine: usize) {
        self.start_together(&[machine]);
    }

    pub fn start_together(&mut self, machines: &[usize]) {
        self.launch(machines);
        machines.iter().for_each(|machine| self.machine(*machine).node.wait_until_up());
    }

    /// Starts k0s, and does not wait until it is ready.
    pub fn launch(&mut self, machines: &[usize]) {
        for machine in machines {
            let arguments = self.node(*machine).arguments.iter().map(String::as_str);
            self.typed(*machine, &Vec::from_iter(["k0s", "controller"].into_iter().chain(arguments)));
            self.machine(*machine).node.start();
            self.running.insert(*machine);
        }
    }

    /// Returns the machines whose k0s has exited although the test did not stop it.
    pub fn ended(&self) -> Vec<usize> {
        let has_ended = |machine: &&usize| {
            let stat = fs::read_to_string(format!("/proc/{}/stat", self.node(**machine).pid())).unwrap();
            stat.contains(") Z ")
        };
        self.running.iter().filter(has_ended).copied().collect()
    }

    /// Starts k0s again on machines where it has exited, and does not wait until it is ready.
    pub fn restart(&mut self, machines: &[usize]) {
        for machine in machines {
            let (status, _) = self.machine(*machine).node.wait_until_ended();
            self.note(format!("# k0s has ended on {} ({status}), and starts again", host_name(*machine)));
            self.machine(*machine).node.start();
        }
    }

    /// Returns the values of all lines in the output of `k0s status` that have the label `name`.
    pub fn status(&self, machine: usize, name: &str) -> Vec<String> {
        let output = self.node(machine).command(&["status"]).output().unwrap();
        let value = |line: &str| Some(line.strip_prefix(name)?.strip_prefix(": ")?.to_owned());
        String::from_utf8_lossy(&output.stdout).lines().filter_map(value).collect()
    }

    pub fn stop(&mut self, machine: usize) {
        self.k0s(machine, &["stop"]);
        self.machine(machine).node.wait_until_ended();
        self.running.remove(&machine);
    }

    /// Builds a k0s command, and adds it to the transcript.
    pub fn command(&self, machine: usize, arguments: &[&str]) -> Command {
        self.typed(machine, &[&["k0s"], arguments].concat());
        match arguments {
            ["kubectl", rest @ ..] => self.node(machine).kubectl_command(rest),
            _ => self.node(machine).command(arguments),
        }
    }

    /// Runs a k0s command. Returns its standard output if it succeeds. Otherwise returns an error with everything that it printed.
    pub fn try_k0s(&self, machine: usize, arguments: &[&str]) -> Result<String, String> {
        result_of(&self.command(machine, arguments).output().unwrap())
    }

    pub fn k0s(&self, machine: usize, arguments: &[&str]) -> String {
        self.try_k0s(machine, arguments).unwrap_or_else(|error| panic!("k0s {arguments:?}: {error}"))
    }
}

pub fn result_of(output: &Output) -> Result<String, String> {
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() { Ok(printed) } else { Err(printed + &stderr(output)) }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the walk so far:\n{}", self.transcript.borrow().join("\n"));
        }
    }
}
