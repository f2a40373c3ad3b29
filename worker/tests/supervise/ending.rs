//! Tests of stopping a component: by its stop signal, by force, and together with its descendants.

use std::fs;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use testkit::requirement;
use worker::supervise::{Backoff, CgroupUse, Descendants, Exit, Readiness, State, Supervisor};

use crate::fixture::{Fixture, is_alive, line_after, sh, soon, until};

const NEVER: Duration = Duration::from_secs(3600);
const STUBBORN: &str = "trap '' TERM; echo up; while :; do sleep 0.1; done";

#[tokio::test]
async fn stop_signal_comes_first_and_the_last_output_is_kept() {
    let fixture = Fixture::new();
    // The shell waits in `wait`, which a signal interrupts. With a foreground child, the shell would run the trap only after the
    // child exits.
    let mut spec = sh("polite", "trap 'echo bye; exit 7' INT; echo up; sleep 3600 & wait");
    spec.stop.signal = Signal::INT;
    spec.stop.grace = NEVER;
    let mut supervisor = fixture.start(spec).await;
    line_after(&supervisor, "up").await;
    supervisor.stop(soon()).await.unwrap();
    let status = supervisor.status();
    assert_eq!((status.state, status.last_exit, status.pid), (State::Stopped, Some(Exit::Code(7)), None));
    assert_eq!(status.last_log_lines, ["up", "bye"]);
    supervisor.stop(soon()).await.unwrap();
}

#[tokio::test]
async fn component_that_ignores_the_stop_signal_is_killed_after_its_grace() {
    let fixture = Fixture::new();
    let mut spec = sh("stubborn", STUBBORN);
    spec.stop.grace = Duration::from_millis(200);
    let mut supervisor = fixture.start(spec).await;
    line_after(&supervisor, "up").await;
    let pid = supervisor.status().pid.unwrap();
    let asked = Instant::now();
    supervisor.stop(soon()).await.unwrap();
    assert!(asked.elapsed() >= Duration::from_millis(200));
    assert_eq!(supervisor.status().last_exit, Some(Exit::Signal(9)));
    assert!(!is_alive(pid));
}

#[tokio::test]
async fn deadline_cuts_the_grace_short() {
    let fixture = Fixture::new();
    let mut spec = sh("stubborn", STUBBORN);
    spec.stop.grace = NEVER;
    let mut supervisor = fixture.start(spec).await;
    line_after(&supervisor, "up").await;
    supervisor.stop(tokio::time::Instant::now() + Duration::from_millis(50)).await.unwrap();
    assert_eq!(supervisor.status().last_exit, Some(Exit::Signal(9)));
}

#[tokio::test]
async fn stop_does_not_wait_for_back_off_or_readiness() {
    let fixture = Fixture::new();
    let mut crashing = sh("crashing", "exit 1");
    crashing.restart = Backoff { first: NEVER, max: NEVER, ..Backoff::default() };
    let mut crashing = fixture.start(crashing).await;
    until("it backs off", || crashing.status().state == State::Backoff).await;
    crashing.stop(soon()).await.unwrap();
    assert_eq!(crashing.status().state, State::Stopped);

    let mut silent = sh("silent", "exec sleep 1000");
    silent.readiness = Readiness::probe(std::future::pending);
    let mut silent = fixture.start(silent).await;
    silent.stop(soon()).await.unwrap();
    assert_eq!(silent.status().state, State::Stopped);
}

/// Starts a component with two children. With cgroups, one of them leaves the session and the process group.
async fn with_descendants(
    fixture: &Fixture,
    cgroups: CgroupUse,
    descendants: Descendants,
) -> (Supervisor, [u32; 2]) {
    let escape = if cgroups == CgroupUse::WherePossible { "setsid" } else { "" };
    let script =
        format!("sleep 1000 & echo first $!; {escape} sh -c 'echo second $$; exec sleep 1001' & wait");
    let mut spec = sh("parent", &script);
    spec.stop.descendants = descendants;
    spec.restart = Backoff { first: NEVER, max: NEVER, ..Backoff::default() };
    let supervisor = fixture.start(spec).await;
    let first = line_after(&supervisor, "first ").await.parse().unwrap();
    let second = line_after(&supervisor, "second ").await.parse().unwrap();
    (supervisor, [first, second])
}

/// Returns the ways of tracking descendants that this machine supports.
async fn kinds_of_supervision(test: &str) -> Vec<CgroupUse> {
    let fixture = Fixture::new();
    let mut supervisor = fixture.start(sh("probe", "exec sleep 1000")).await;
    let cgroup = fs::read_to_string(format!("/proc/{}/cgroup", supervisor.status().pid.unwrap())).unwrap();
    supervisor.stop(soon()).await.unwrap();
    let has_cgroups = cgroup.lines().any(|line| line.starts_with("0::") && line.contains("/k0s-"));
    match requirement::is_met(has_cgroups, "a writable cgroup v2 hierarchy", test) {
        true => vec![CgroupUse::WherePossible, CgroupUse::Never],
        false => vec![CgroupUse::Never],
    }
}

#[tokio::test]
async fn descendants_end_with_their_component_even_if_they_left_its_process_group() {
    for cgroups in kinds_of_supervision("descendants_end_with_their_component (escaped ones)").await {
        let fixture = Fixture::with(cgroups);
        let (mut supervisor, descendants) = with_descendants(&fixture, cgroups, Descendants::Kill).await;
        supervisor.stop(soon()).await.unwrap();
        assert_eq!(descendants.map(is_alive), [false; 2], "{cgroups:?}");

        let (mut supervisor, descendants) = with_descendants(&fixture, cgroups, Descendants::Kill).await;
        let pid = supervisor.status().pid.unwrap();
        kill_process(Pid::from_raw(pid as i32).unwrap(), Signal::KILL).unwrap();
        until("the crash is noticed", || supervisor.status().state == State::Backoff).await;
        assert_eq!(descendants.map(is_alive), [false; 2], "{cgroups:?}");
        supervisor.stop(soon()).await.unwrap();
    }
}

#[tokio::test]
async fn descendants_keep_running_where_the_policy_says_so() {
    for cgroups in kinds_of_supervision("descendants_keep_running (escaped ones)").await {
        let fixture = Fixture::with(cgroups);
        let (mut supervisor, descendants) = with_descendants(&fixture, cgroups, Descendants::Keep).await;
        supervisor.stop(soon()).await.unwrap();
        assert_eq!(descendants.map(is_alive), [true; 2], "{cgroups:?}");

        // The next process gets the same cgroup, and its stop policy kills every process in that cgroup.
        let (mut next, next_descendants) = with_descendants(&fixture, cgroups, Descendants::Kill).await;
        next.stop(soon()).await.unwrap();
        assert_eq!(next_descendants.map(is_alive), [false; 2], "{cgroups:?}");
        let expected = cgroups == CgroupUse::Never;
        assert_eq!(descendants.map(is_alive), [expected; 2], "{cgroups:?}");
        for pid in descendants.into_iter().filter(|pid| is_alive(*pid)) {
            kill_process(Pid::from_raw(pid as i32).unwrap(), Signal::KILL).unwrap();
        }
    }
}

#[tokio::test]
async fn dropped_supervisor_takes_its_process_with_it() {
    let fixture = Fixture::new();
    let supervisor = fixture.start(sh("dropped", STUBBORN)).await;
    line_after(&supervisor, "up").await;
    let pid = supervisor.status().pid.unwrap();
    drop(supervisor);
    until("it is dead", || !is_alive(pid)).await;
    // The same component can be started again.
    let mut next = fixture.start(sh("dropped", "exec sleep 1000")).await;
    next.stop(soon()).await.unwrap();
}
