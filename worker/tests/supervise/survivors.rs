//! Tests what happens when k0s is killed: its components die with it, and the next k0s identifies and ends any that survive.
//! This test binary acts as k0s, by starting itself again with a role in [`ROLE`].

use std::env;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};
use testkit::requirement;
use worker::host::accounts::User;
use worker::supervise::{CgroupUse, ComponentSpec, Launcher, LauncherConfig, Supervisor};

use crate::fixture::{Fixture, PATIENCE, is_alive, sh, soon, state_dir, until};

const ROLE: &str = "SUPERVISE_TEST_ROLE";
/// Arguments that select one test. If the variable [`ROLE`] is set, that test plays the role instead of testing.
const ROLE_ARGS: [&str; 2] = ["--exact", "survivors::component_dies_with_a_killed_k0s"];
const DIR: &str = "SUPERVISE_TEST_DIR";
const COMPONENT: &str = "component";
const NOBODY: u32 = 65534;

fn play(role: &str) {
    match role {
        "component that grows deaf" => grow_deaf(),
        "deaf component" => deaf_component(),
        _ => k0s(role),
    }
}

/// Clears the parent-death signal of this process. That setting is per thread and is not inherited by new threads, so the test's
/// thread lacks it. When this thread executes the same program again, it becomes the process's only thread.
fn grow_deaf() {
    // Wait for the state file first: during the exec, the process has no executable that the supervisor could record.
    let noted = state_file(Path::new(&env::var(DIR).unwrap()));
    while !noted.exists() {
        std::thread::sleep(Duration::from_millis(1));
    }
    let exe = env::current_exe().unwrap();
    let error = Command::new(exe).args(ROLE_ARGS).env(ROLE, "deaf component").exec();
    panic!("{error}");
}

/// Plays a component that survives the death of its parent, and has a child.
fn deaf_component() {
    let lifetime = PATIENCE.as_secs().to_string();
    let mut child =
        Command::new("/bin/sleep").arg(lifetime).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    fs::write(Path::new(&env::var(DIR).unwrap()).join("deaf"), child.id().to_string()).unwrap();
    child.wait().unwrap();
}

/// Plays k0s: supervises a component until this process is killed, or for longer than any test takes.
fn k0s(role: &str) {
    let dir = env::var(DIR).unwrap();
    let (spec, cgroups) = match role {
        "plain" => (sh(COMPONENT, "exec sleep 1000"), CgroupUse::WherePossible),
        "as nobody" => {
            let mut spec = sh(COMPONENT, "exec sleep 1000");
            spec.user = Some(User { uid: NOBODY, gid: NOBODY, groups: Vec::new() });
            (spec, CgroupUse::WherePossible)
        }
        "with a deaf component" => (deaf_spec(&dir), CgroupUse::WherePossible),
        "with a deaf component, no cgroup" => (deaf_spec(&dir), CgroupUse::Never),
        other => panic!("no role {other}"),
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    runtime.block_on(async {
        let launcher =
            Launcher::open(LauncherConfig { state_dir: state_dir(Path::new(&dir)), cgroups }).unwrap();
        let _supervisor = Supervisor::start(spec, &launcher).await.unwrap();
        tokio::time::sleep(PATIENCE * 2).await;
    });
}

fn deaf_spec(dir: &str) -> ComponentSpec {
    let mut spec = ComponentSpec::new(COMPONENT, env::current_exe().unwrap());
    spec.args = ROLE_ARGS.map(str::to_owned).to_vec();
    spec.env =
        vec![(ROLE.to_owned(), "component that grows deaf".to_owned()), (DIR.to_owned(), dir.to_owned())];
    spec
}

fn start_k0s(role: &str, dir: &Path) -> Child {
    Command::new(env::current_exe().unwrap())
        .args(ROLE_ARGS)
        .env(ROLE, role)
        .env(DIR, dir)
        .stdout(Stdio::null())
        .spawn()
        .unwrap()
}

fn kill_dash_9(mut k0s: Child) {
    k0s.kill().unwrap();
    k0s.wait().unwrap();
}

/// Waits for the state file and returns its content.
async fn noted(dir: &Path) -> Value {
    let file = state_file(dir);
    until("the state file", || file.exists()).await;
    serde_json::from_slice(&fs::read(file).unwrap()).unwrap()
}

fn state_file(dir: &Path) -> std::path::PathBuf {
    state_dir(dir).join(format!("{COMPONENT}.process.json"))
}

fn pid_of(noted: &Value) -> u32 {
    noted["pid"].as_u64().unwrap() as u32
}

#[test]
fn component_dies_with_a_killed_k0s() {
    match env::var(ROLE) {
        Ok(role) => play(&role),
        Err(_) => kill_k0s_and_wait_for_its_component(),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn kill_k0s_and_wait_for_its_component() {
    let mut roles = vec!["plain"];
    if requirement::is_root("component_dies_with_a_killed_k0s (as another user)") {
        // A change of user resets the death signal, so this checks that the signal is set after that change.
        roles.push("as nobody");
    }
    for role in roles {
        let fixture = Fixture::new();
        let k0s = start_k0s(role, fixture.dir.path());
        let pid = pid_of(&noted(fixture.dir.path()).await);
        assert!(is_alive(pid), "{role}");
        kill_dash_9(k0s);
        until("the component is dead", || !is_alive(pid)).await;
        let mut next = fixture.start(sh(COMPONENT, "exec sleep 1000")).await;
        next.stop(soon()).await.unwrap();
    }
}

#[tokio::test]
async fn survivor_and_its_child_are_ended_before_the_next_start() {
    for (role, cgroups) in [
        ("with a deaf component", CgroupUse::WherePossible),
        ("with a deaf component, no cgroup", CgroupUse::Never),
    ] {
        let fixture = Fixture::with(cgroups);
        let k0s = start_k0s(role, fixture.dir.path());
        until("the component has a child", || {
            fs::read_to_string(fixture.path("deaf")).is_ok_and(|pid| !pid.is_empty())
        })
        .await;
        let child: u32 = fs::read_to_string(fixture.path("deaf")).unwrap().parse().unwrap();
        let survivor = pid_of(&noted(fixture.dir.path()).await);
        kill_dash_9(k0s);
        assert!(is_alive(survivor) && is_alive(child), "{role}");

        let mut next = fixture.start(sh(COMPONENT, "exec sleep 1000")).await;
        assert!(!is_alive(survivor), "{role}");
        until("the child is dead too", || !is_alive(child)).await;
        assert_eq!(pid_of(&noted(fixture.dir.path()).await), next.status().pid.unwrap());
        next.stop(soon()).await.unwrap();
    }
}

#[tokio::test]
async fn child_left_in_the_cgroup_is_ended_even_if_its_parent_is_gone() {
    let fixture = Fixture::new();
    let k0s = start_k0s("with a deaf component", fixture.dir.path());
    until("the component has a child", || {
        fs::read_to_string(fixture.path("deaf")).is_ok_and(|pid| !pid.is_empty())
    })
    .await;
    let child: u32 = fs::read_to_string(fixture.path("deaf")).unwrap().parse().unwrap();
    let noted = noted(fixture.dir.path()).await;
    kill_dash_9(k0s);
    let survivor = rustix::process::Pid::from_raw(pid_of(&noted) as i32).unwrap();
    rustix::process::kill_process(survivor, Signal::KILL).unwrap();
    until("the parent is gone", || !is_alive(pid_of(&noted))).await;
    assert!(is_alive(child));
    if noted["cgroup"].is_null() {
        // Without a cgroup the next k0s cannot know that this process was started by k0s, so the test ends it.
        rustix::process::kill_process(rustix::process::Pid::from_raw(child as i32).unwrap(), Signal::KILL)
            .unwrap();
        let test = "child_left_in_the_cgroup_is_ended_even_if_its_parent_is_gone";
        requirement::is_met(false, "a writable cgroup v2 hierarchy", test);
        return;
    }
    let mut next = fixture.start(sh(COMPONENT, "exec sleep 1000")).await;
    assert!(!is_alive(child));
    next.stop(soon()).await.unwrap();
}

#[tokio::test]
async fn other_process_with_the_same_pid_is_not_signalled() {
    let fixture = Fixture::new();
    let mut stranger = Command::new("/bin/sleep").arg("1000").spawn().unwrap();
    let mut first = fixture.start(sh(COMPONENT, "exec sleep 1000")).await;
    let ours = noted(fixture.dir.path()).await;
    first.stop(soon()).await.unwrap();
    let stranger_stat = fs::read_to_string(format!("/proc/{}/stat", stranger.id())).unwrap();
    let start_ticks: u64 = stranger_stat.split(' ').nth(21).unwrap().parse().unwrap();

    let mut truth = ours.clone();
    truth["pid"] = json!(stranger.id());
    truth["start_ticks"] = json!(start_ticks);
    truth["cgroup"] = Value::Null;
    let exe = fs::metadata("/bin/sleep").unwrap();
    truth["executable_device"] = json!(std::os::unix::fs::MetadataExt::dev(&exe));
    truth["executable_inode"] = json!(std::os::unix::fs::MetadataExt::ino(&exe));

    // Write the other process's true identity to the state file, with one wrong field at a time.
    for (field, lie) in [
        ("start_ticks", json!(start_ticks - 1)),
        ("executable_inode", json!(1)),
        ("executable_device", json!(1)),
        ("boot_id", json!("another boot")),
        ("pid", json!(0)),
        ("pid", json!(-1)),
        ("pid", json!(-(i64::from(stranger.id())))),
    ] {
        let mut note = truth.clone();
        note[field] = lie.clone();
        fs::write(state_file(fixture.dir.path()), note.to_string()).unwrap();
        let mut next = fixture.start(sh(COMPONENT, "exec sleep 1000")).await;
        next.stop(soon()).await.unwrap();
        assert!(is_alive(stranger.id()), "{field} {lie}");
    }

    // With all fields correct, the process is taken for a leftover and is killed.
    fs::write(state_file(fixture.dir.path()), truth.to_string()).unwrap();
    let mut next = fixture.start(sh(COMPONENT, "exec sleep 1000")).await;
    assert!(!is_alive(stranger.id()));
    next.stop(soon()).await.unwrap();
    stranger.wait().unwrap();
}

#[tokio::test]
async fn survivor_that_ignores_the_stop_signal_is_killed() {
    let fixture = Fixture::new();
    let mut spec = sh(COMPONENT, "trap '' TERM; echo up; while :; do sleep 0.1; done");
    spec.stop.grace = Duration::from_millis(100);
    // Two launchers on one directory play an earlier k0s and the next k0s. The first launcher still runs, so it sees its
    // component crash.
    let first = fixture.start(spec.clone()).await;
    crate::fixture::line_after(&first, "up").await;
    let pid = first.status().pid.unwrap();
    let launcher = Launcher::open(LauncherConfig {
        state_dir: state_dir(fixture.dir.path()),
        cgroups: CgroupUse::Never,
    })
    .unwrap();
    spec.name = COMPONENT.to_owned();
    let mut next = Supervisor::start(spec, &launcher).await.unwrap();
    assert!(!is_alive(pid));
    drop(first);
    next.stop(soon()).await.unwrap();
}

#[tokio::test]
async fn state_file_is_private_and_lives_as_long_as_the_process() {
    let fixture = Fixture::new();
    let mut supervisor = fixture.start(sh(COMPONENT, "exec sleep 1000")).await;
    let file = state_file(fixture.dir.path());
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(fs::metadata(state_dir(fixture.dir.path())).unwrap().permissions().mode() & 0o777, 0o700);
    assert_eq!(pid_of(&noted(fixture.dir.path()).await), supervisor.status().pid.unwrap());
    supervisor.stop(soon()).await.unwrap();
    assert_eq!(fs::read_dir(state_dir(fixture.dir.path())).unwrap().count(), 0);
}

#[tokio::test]
async fn invalid_state_file_does_not_prevent_a_start() {
    let fixture = Fixture::new();
    for nonsense in ["", "{", "{\"pid\": \"x\"}", "\u{0}\u{0}"] {
        fs::write(state_file(fixture.dir.path()), nonsense).unwrap();
        let mut supervisor = fixture.start(sh(COMPONENT, "exec sleep 1000")).await;
        supervisor.stop(soon()).await.unwrap();
    }
}
