//! The order of a node's components.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use worker::supervise::{Backoff, ComponentSpec, Group, Readiness, State};

use crate::fixture::{Fixture, PATIENCE, is_alive, sh, until};

/// A component that writes a line to the file `journal` when it has started, and when it is asked to stop. It is ready once the
/// first line is in the file.
fn journaling(name: &str, journal: &Path) -> ComponentSpec {
    let file = journal.display();
    let script = format!(
        "trap 'echo {name} stops >> {file}; exit 0' TERM; echo {name} starts >> {file}; while :; do sleep 0.01; done"
    );
    let mut spec = sh(name, &script);
    let journal = journal.to_owned();
    let line = format!("{name} starts");
    spec.readiness = Readiness::probe(move || {
        let started = fs::read_to_string(&journal).unwrap_or_default().contains(&line);
        async move { started.then_some(()).ok_or("not in the journal".to_owned()) }
    });
    spec.stop.grace = PATIENCE;
    spec
}

fn plan(stages: &[Vec<&str>], journal: &Path) -> Vec<Vec<ComponentSpec>> {
    stages.iter().map(|stage| stage.iter().map(|name| journaling(name, journal)).collect()).collect()
}

fn lines(journal: &Path) -> Vec<String> {
    fs::read_to_string(journal).unwrap().lines().map(str::to_owned).collect()
}

#[tokio::test]
async fn stages_start_when_the_one_before_is_ready_and_stop_in_reverse() {
    let fixture = Fixture::new();
    let journal = fixture.path("journal");
    let mut group = Group::new(fixture.launcher.clone());
    let stages = [vec!["api"], vec!["left", "right"], vec!["last"]];
    group.apply(plan(&stages, &journal)).await.unwrap();
    let board = group.board();
    let statuses = board.snapshot();
    assert!(statuses.iter().all(|status| status.state == State::Ready), "{statuses:?}");
    assert_eq!(
        statuses.iter().map(|status| status.name.as_str()).collect::<Vec<_>>(),
        ["api", "left", "right", "last"]
    );
    assert!(group.stop(PATIENCE).await.is_empty());
    assert!(board.snapshot().iter().all(|status| status.state == State::Stopped && status.pid.is_none()));

    let mut lines = lines(&journal);
    // The two components of one stage may start and stop in either order.
    lines[1..3].sort();
    lines[5..7].sort();
    assert_eq!(
        lines,
        [
            "api starts",
            "left starts",
            "right starts",
            "last starts",
            "last stops",
            "left stops",
            "right stops",
            "api stops"
        ]
    );
}

#[tokio::test]
async fn changed_plan_restarts_only_what_changed() {
    let fixture = Fixture::new();
    let journal = fixture.path("journal");
    let mut group = Group::new(fixture.launcher.clone());
    let first = plan(&[vec!["api"], vec!["manager", "scheduler", "konnectivity"]], &journal);
    group.apply(first.clone()).await.unwrap();
    let pids = |group: &Group| -> Vec<(String, u32)> {
        group.board().snapshot().into_iter().map(|status| (status.name, status.pid.unwrap())).collect()
    };
    let before = pids(&group);
    group.apply(first.clone()).await.unwrap();
    assert_eq!(pids(&group), before);

    // `manager` has new arguments, `scheduler` has new files, `konnectivity` is gone, and `metrics` is new.
    let mut second = plan(&[vec!["api"], vec!["manager", "scheduler", "metrics"]], &journal);
    second[1][0].args.push("--more".to_owned());
    second[1][1].files_generation += 1;
    group.apply(second).await.unwrap();
    let after = pids(&group);
    let names: Vec<&str> = after.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(names, ["api", "manager", "scheduler", "metrics"]);
    assert_eq!(after[0], before[0]);
    assert!(after[1] != before[1] && after[2] != before[2]);
    assert!(!before[1..].iter().any(|(_, pid)| is_alive(*pid)));
    assert!(group.stop(PATIENCE).await.is_empty());
    assert_eq!(lines(&journal).iter().filter(|line| *line == "api stops").count(), 1);
}

#[tokio::test]
async fn old_plan_starts_everything_again_after_a_failed_stop() {
    let fixture = Fixture::new();
    let journal = fixture.path("journal");
    let mut group = Group::new(fixture.launcher.clone());
    let old = plan(&[vec!["manager", "scheduler"]], &journal);
    // Make the supervisor panic, because no other way of making a stop fail works on every machine.
    let mut first = old.clone();
    let was_asked = AtomicBool::new(false);
    first[0][0].readiness = Readiness::probe(move || {
        assert!(!was_asked.swap(true, Ordering::Relaxed), "this is the panic that the test wants");
        async { Ok(()) }
    });
    first[0][0].check_every = Duration::from_millis(1);
    group.apply(first).await.unwrap();
    let manager = group.board().snapshot()[0].pid.unwrap();
    until("the supervisor to panic", || !is_alive(manager)).await;

    let mut new = old.clone();
    new[0].iter_mut().for_each(|spec| spec.files_generation += 1);
    let error = group.apply(new).await.unwrap_err().to_string();
    assert!(error.contains("manager: its supervisor stopped"), "{error}");
    group.apply(old).await.unwrap();
    let running = group.board().snapshot();
    assert_eq!(running.len(), 2);
    assert!(running.iter().all(|status| status.state == State::Ready), "{running:?}");
    assert!(group.stop(PATIENCE).await.is_empty());
}

#[tokio::test]
async fn failed_start_names_the_component_and_the_rest_can_be_stopped() {
    let fixture = Fixture::new();
    let journal = fixture.path("journal");
    let mut group = Group::new(fixture.launcher.clone());
    let api = journaling("api", &journal);
    let mut broken = sh("broken", "echo bad flag; exit 1");
    broken.readiness = Readiness::probe(|| async { Err("connection refused".to_owned()) });
    broken.restart = Backoff { first: Duration::from_millis(1), starts_max: 2, ..Backoff::default() };
    let error = group.apply(vec![vec![api.clone()], vec![broken.clone()]]).await.unwrap_err().to_string();
    assert!(error.contains("broken failed") && error.contains("bad flag"), "{error}");
    let absent = ComponentSpec::new("absent", "/nowhere/absent");
    let error = group.apply(vec![vec![api, absent]]).await.unwrap_err().to_string();
    assert!(error.contains("absent") && error.contains("/nowhere/absent"), "{error}");
    let board = group.board();
    let pid = board.snapshot()[0].pid.unwrap();
    assert!(group.stop(PATIENCE).await.is_empty());
    assert!(!is_alive(pid));
}

#[tokio::test]
async fn start_that_is_given_up_can_be_stopped_and_watched() {
    let fixture = Fixture::new();
    let mut group = Group::new(fixture.launcher.clone());
    let board = group.board();
    let mut never = sh("never", "exec sleep 1000");
    never.readiness = Readiness::probe(|| async { Err("still asleep".to_owned()) });
    tokio::select! {
        started = group.apply(vec![vec![never]]) => panic!("{started:?}"),
        () = until("the probe's answer", || {
            board.snapshot().iter().any(|status| status.reason.as_deref() == Some("still asleep"))
        }) => {}
    }
    let pid = board.snapshot()[0].pid.unwrap();
    assert!(group.stop(PATIENCE).await.is_empty());
    assert!(!is_alive(pid));
}

#[tokio::test]
async fn stop_of_a_whole_group_is_bounded() {
    let fixture = Fixture::new();
    let mut group = Group::new(fixture.launcher.clone());
    let mut stages = Vec::new();
    for name in ["one", "two", "three"] {
        let mut spec = sh(
            name,
            &format!("trap '' TERM; touch {}; while :; do sleep 0.1; done", fixture.path(name).display()),
        );
        let deaf = fixture.path(name);
        spec.readiness = Readiness::probe(move || {
            let deaf = deaf.exists();
            async move { deaf.then_some(()).ok_or("hears".to_owned()) }
        });
        spec.stop.grace = Duration::from_secs(3600);
        stages.push(vec![spec]);
    }
    group.apply(stages).await.unwrap();
    let pids: Vec<u32> = group.board().snapshot().iter().map(|status| status.pid.unwrap()).collect();
    let asked = Instant::now();
    assert!(group.stop(Duration::from_millis(200)).await.is_empty());
    assert!(asked.elapsed() < Duration::from_secs(15), "{:?}", asked.elapsed());
    assert!(!pids.iter().any(|pid| is_alive(*pid)));
}
