//! The log on a terminal and in files, and `k0s logs`.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::ptr::{null, null_mut};

use payload::{Content, LAUNCHED_FROM, PROGRAM};
use testkit::node::{Cluster, host};
use testkit::programs::k0s;

use crate::refusals::error_of;

#[test]
fn a_healthy_first_start_logs_no_warning() {
    // These warnings are allowed, because they describe the machine that runs the test.
    const OF_MACHINE: [&str; 3] = ["pre-flight check: ", "the hard limit of open files", "disk: "];
    if !host::is_possible("a_healthy_first_start_logs_no_warning") {
        return;
    }
    let mut cluster = Cluster::on_own_host("single", None);
    cluster.arguments.push("--single".to_owned());
    cluster.start();
    cluster.wait_until_ready();
    let log = cluster.log();
    let is_warning = |line: &&str| {
        [" WARN  k0s: ", " ERROR k0s: ", "check --profile"].iter().any(|sign| line.contains(sign))
            && !OF_MACHINE.iter().any(|sign| line.contains(sign))
    };
    assert_eq!(Vec::from_iter(log.lines().filter(is_warning)), [] as [&str; 0]);
}

/// The embedded k0s is a script that runs the k0s under test. The start then fails, because k0s finds no Kubernetes programs.
#[test]
fn terminal_shows_each_step_once_and_the_files_keep_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let [script, file, data] = ["script", "k0s", "data"].map(|name| dir.path().join(name));
    fs::write(&script, format!("#!/bin/sh\nunset {LAUNCHED_FROM}\nexec '{}' \"$@\"\n", k0s().display()))
        .unwrap();
    let content = Content { name: PROGRAM.to_owned(), source: script, links: Vec::new() };
    payload::append(Path::new("/bin/sh"), vec![content], &file).unwrap();
    let mut start = Command::new(k0s());
    start.args(["controller", "--single", "--ignore-pre-flight-checks", "--data-dir"]).arg(&data);
    start.arg("--run-dir").arg(dir.path().join("run"));
    start.env(LAUNCHED_FROM, &file).env("PATH", dir.path()).env("TERM", "xterm").env("NO_COLOR", "1");
    let screen = on_terminal(start);
    assert!(
        screen.contains(" unpacking [") && screen.contains("\r\x1b[K") && !screen.contains("INFO"),
        "{screen}"
    );
    assert!(!screen.contains("is ready"), "{screen}");
    let warnings: Vec<&str> =
        screen.lines().filter_map(|line| Some(line.split_once(" warning: ")?.1)).collect();
    assert_eq!(BTreeSet::from_iter(&warnings).len(), warnings.len(), "{screen}");
    let failure = screen.split_once("Error: ").expect(&screen).1.trim();

    let logs = |arguments: &[&str]| {
        let mut logs = Command::new(k0s());
        logs.arg("logs").args(arguments).arg("--data-dir").arg(&data);
        logs
    };
    fs::write(data.join("logs/kubelet.log"), "2001-01-01T00:00:00.000000Z INFO  kubelet: old\n").unwrap();
    let printed = |arguments| String::from_utf8(logs(arguments).output().unwrap().stdout).unwrap();
    let (all, last) = (printed(&[]), printed(&["-n", "1"]));
    assert!(all.starts_with("2001") && all.ends_with(&last), "{all}");
    assert_eq!(last.split_once(' ').unwrap().1, format!("ERROR k0s: {failure}\n"));
    assert_eq!(printed(&["kubelet"]).lines().count(), 1);
    assert!(error_of(logs(&["kublet"])).contains("k0s, kubelet"));
}

/// Runs a command to its end and returns what it has written to a pseudo-terminal.
fn on_terminal(mut command: Command) -> String {
    let (mut screen, mut terminal) = (0, 0);
    // SAFETY: the first two pointers point to live integers, and the others may be null.
    assert_eq!(unsafe { libc::openpty(&mut screen, &mut terminal, null_mut(), null(), null()) }, 0);
    // SAFETY: both descriptors are new and have no other owner.
    let (mut screen, terminal) = unsafe { (File::from_raw_fd(screen), OwnedFd::from_raw_fd(terminal)) };
    let mut child = command.stdout(terminal.try_clone().unwrap()).stderr(terminal).spawn().unwrap();
    drop(command);
    let mut bytes = Vec::new();
    // Reading a pseudo-terminal returns an error, not end of file, once the other side is closed.
    screen.read_to_end(&mut bytes).ok();
    child.wait().unwrap();
    String::from_utf8(bytes).unwrap()
}

#[test]
fn lines_have_priorities_only_on_the_stream_of_the_journal() {
    for is_journal in [true, false] {
        let cluster = Cluster::new();
        std::fs::write(cluster.config(), "").unwrap();
        let stream = tempfile::NamedTempFile::new().unwrap();
        let found = stream.path().metadata().unwrap();
        let mut start = cluster.command(&["controller", "--init-only"]);
        start
            .arg("--config")
            .arg(cluster.config())
            .env("JOURNAL_STREAM", format!("{}:{}", found.dev(), found.ino() + u64::from(!is_journal)));
        start.stdout(stream.reopen().unwrap()).output().unwrap();
        let log = std::fs::read_to_string(stream.path()).unwrap();
        let warning = log.lines().find(|line| line.contains("is empty")).expect(&log);
        assert_eq!(warning.starts_with("<4>"), is_journal, "{log}");
    }
}
