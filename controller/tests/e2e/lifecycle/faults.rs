//! Makes each step of an operation fail in turn, follows the advice in the error messages, and checks that the cluster recovers.
//!
//! `os/fault.rs` in the product marks the steps, and makes each step fail once, either by killing the process or by returning an error. A
//! test therefore repeats its operation until no step fails any more. While the operation runs, the test restarts every k0s that exits,
//! as a service manager does.

pub mod moves;
pub mod restores;
pub mod rotations;
pub mod upgrades;

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use rand::SeedableRng;
use rand::rngs::StdRng;
use testkit::effort;
use testkit::node::{Cluster, host};
use testkit::process::Process;
use testkit::wait::until;

use super::site::Site;

#[derive(Debug, Clone, Copy)]
pub enum Kind {
    Kill,
    Error,
}

/// Injects failures of one kind into one operation on one machine.
struct Faults {
    kind: Kind,
    order_file: PathBuf,
    /// A directory with one file for each step that has failed.
    failed: PathBuf,
    noted: BTreeSet<String>,
}

pub(super) fn order_file(node: &Cluster) -> PathBuf {
    node.dir().join("faults")
}

impl Faults {
    fn new(site: &mut Site, machine: usize, kind: Kind) -> Faults {
        let name = format!("failed-{}", site.next_number());
        let failed = site.dir.path().join(name);
        fs::create_dir(&failed).unwrap();
        Faults { kind, order_file: order_file(site.node(machine)), failed, noted: BTreeSet::new() }
    }

    fn arm(&self) {
        let kind = format!("{:?}", self.kind).to_lowercase();
        fs::write(&self.order_file, format!("{kind}\n{}", self.failed.display())).unwrap();
    }

    fn disarm(&self) {
        fs::remove_file(&self.order_file).ok();
    }

    /// Adds the steps that have failed since the last call to the transcript, and returns whether there are any.
    fn note_new(&mut self, site: &Site) -> bool {
        let names = self.failed.read_dir().unwrap().map(|entry| entry.unwrap().file_name());
        let names = names.map(|name| name.into_string().unwrap().replace('|', "/"));
        let new = Vec::from_iter(names.filter(|name| self.noted.insert(name.clone())));
        new.iter().for_each(|name| site.note(format!("# {:?} at the step: {name}", self.kind)));
        !new.is_empty()
    }

    /// Runs a command and lets at most one step fail. Returns the command's outcome, or `None` if no step failed and the command succeeded.
    fn run(&mut self, site: &mut Site, machine: usize, arguments: &[&str]) -> Option<Outcome> {
        self.arm();
        let mut has_failed = false;
        let outcome = run_watching(site, machine, arguments, |site| {
            if self.note_new(site) {
                self.disarm();
                has_failed = true;
            }
        });
        self.disarm();
        has_failed |= self.note_new(site);
        assert!(has_failed || outcome.is_ok(), "no step was made to fail: {outcome:?}");
        has_failed.then_some(outcome)
    }

    /// Fails if no failure was injected at `step`, for example because k0s was built without debug assertions.
    fn assert_failed(&self, step: &str) {
        assert!(self.noted.iter().any(|name| name.contains(step)), "{step:?} is not among {:?}", self.noted);
    }
}

/// The output of a command: `Ok` if it succeeded, and `Err` if it failed.
type Outcome = Result<String, String>;

/// Starts one controller on raft. Returns `None` if this machine cannot run the test.
fn site() -> Option<Site> {
    let seed = effort::seed(1);
    host::is_possible(std::thread::current().name().unwrap())
        .then(|| Site::new(seed, StdRng::seed_from_u64(seed)))
}

fn run(site: &mut Site, machine: usize, arguments: &[&str]) -> Outcome {
    run_watching(site, machine, arguments, |_| {})
}

/// Calls `watch` repeatedly while the command runs. After each call, restarts every k0s that has exited.
fn run_watching(
    site: &mut Site,
    machine: usize,
    arguments: &[&str],
    mut watch: impl FnMut(&Site),
) -> Outcome {
    let log = site.dir.path().join("command.log");
    fs::write(&log, "").unwrap();
    let mut command = Process::start(&mut site.command(machine, arguments), &log);
    let mut said = String::new();
    while command.is_running() {
        let earlier = said;
        said = until("the command to make progress", || {
            let ended = site.ended();
            watch(site);
            site.restart(&ended);
            let now = fs::read_to_string(&log).unwrap();
            (now != earlier || !ended.is_empty() || !command.is_running()).then_some(now)
        });
    }
    let said = fs::read_to_string(&log).unwrap();
    if command.wait_for_exit().success() {
        return Ok(said);
    }
    site.note(format!("# {}", said.lines().last().unwrap_or("the command was killed")));
    Err(said)
}

/// Waits until every machine that should run is ready.
fn wait_until_ready(site: &mut Site) {
    until("all machines to be ready", || {
        site.restart(&site.ended());
        site.all().into_iter().all(|machine| site.status(machine, "Ready") == ["true"]).then_some(())
    });
}

/// Returns the k0s commands that a message quotes in backticks, without the word `k0s`.
fn advice(message: &str) -> Vec<&str> {
    message.split('`').skip(1).step_by(2).filter_map(|quoted| quoted.strip_prefix("k0s ")).collect()
}

/// Runs the commands that the last line of an error quotes, except those in `own`, which the caller handles.
fn follow_advice(site: &mut Site, machine: usize, outcome: &Outcome, own: &[&str]) {
    let Err(said) = outcome else { return };
    for command in advice(said.lines().last().unwrap_or_default()) {
        if !own.contains(&command) {
            run(site, machine, &Vec::from_iter(command.split(' '))).expect("an advised command must work");
        }
    }
}
