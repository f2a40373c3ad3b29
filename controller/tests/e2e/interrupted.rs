//! Interrupts starts with a signal or a kill, and checks that the next start recovers.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use testkit::node::Cluster;
use testkit::wait::until;

#[test]
fn a_start_can_be_interrupted() {
    let mut cluster = Cluster::new();
    cluster.start();
    until("kube-apiserver to be started", || (!cluster.processes().is_empty()).then_some(()));
    cluster.signal("TERM");
    let (status, _) = cluster.wait_until_ended();
    assert!(status.success(), "{status}\n{}", cluster.log());
    assert!(!cluster.log().contains("the Kubernetes API is ready"), "{}", cluster.log());
    assert_eq!(cluster.process_names(), [""; 0]);
}

/// k0s writes each file through a temporary file in the same directory. The test puts a directory at that temporary path, so the start
/// fails exactly at that write. The test then replaces the directory with a half-written file, as a kill would leave it.
#[test]
fn a_start_completes_the_pki_files_of_a_killed_start() {
    let cluster = Cluster::new();
    let pki = cluster.data_dir().join("pki");
    fs::create_dir_all(&pki).unwrap();
    let init = || cluster.controller(&["--init-only"]);
    let mut kept: Vec<(PathBuf, Vec<u8>)> = Vec::new();
    for (written, blocked) in [
        ("front-proxy-ca.key", "sa.key"),
        ("sa.key", "ca.crt"),
        ("ca.crt", "front-proxy-ca.crt"),
        ("server.key", "server.crt"),
    ] {
        let temporary = pki.join(format!(".{blocked}.new"));
        fs::create_dir(&temporary).unwrap();
        let output = init().output().unwrap();
        assert!(!output.status.success(), "{blocked}: {output:?}");
        assert!(!pki.join(blocked).exists(), "{blocked}");
        fs::remove_dir(&temporary).unwrap();
        fs::write(&temporary, "-----BEGIN").unwrap();
        for (path, content) in &kept {
            assert_eq!(fs::read(path).unwrap(), *content, "{}", path.display());
        }
        kept.push((pki.join(written), fs::read(pki.join(written)).unwrap()));
    }
    let output = init().output().unwrap();
    assert!(output.status.success(), "{output:?}");
    for (path, content) in kept {
        assert_eq!(fs::read(&path).unwrap(), content, "{}", path.display());
    }
    assert!(pki.join("scheduler.conf").exists());
}

#[test]
fn a_waiting_start_reports_its_status_and_can_be_stopped() {
    let mut cluster = Cluster::through(&["env", "--default-signal=HUP"]);
    let leftover = DeafLeftover::of(&cluster);
    for stop in [Stop::Command, Stop::Signal("TERM"), Stop::Signal("HUP")] {
        start_until_it_waits(&mut cluster);
        match stop {
            Stop::Command => drop(cluster.k0s(&["stop"])),
            Stop::Signal(signal) => cluster.signal(signal),
        }
        let (status, _) = cluster.wait_until_ended();
        assert!(status.success(), "{stop:?}: {status}\n{}", cluster.log());
        // k0s has stopped without waiting for the process that an earlier run left behind.
        assert!(leftover.is_alive(), "{stop:?}\n{}", cluster.log());
        for gone in ["k0s.yaml", "status.sock"] {
            assert!(!cluster.run_dir().join(gone).exists(), "{stop:?}: {gone}");
        }
    }
}

#[test]
fn k0s_under_nohup_ignores_sighup() {
    let mut cluster = Cluster::through(&["nohup"]);
    let _leftover = DeafLeftover::of(&cluster);
    start_until_it_waits(&mut cluster);
    cluster.signal("HUP");
    assert!(cluster.k0s(&["status"]).contains(&format!("Process ID: {}", cluster.pid())));
    cluster.k0s(&["stop"]);
    let (status, _) = cluster.wait_until_ended();
    assert!(status.success(), "{status}\n{}", cluster.log());
    assert!(!cluster.log().contains("SIGHUP"), "{}", cluster.log());
}

fn start_until_it_waits(cluster: &mut Cluster) {
    cluster.start();
    until("k0s to find what was left", || {
        cluster
            .log()
            .contains("an earlier k0s was killed, and one of its processes is still running")
            .then_some(())
    });
    assert!(cluster.k0s(&["status"]).contains(&format!("Process ID: {}", cluster.pid())));
}

#[derive(Debug, Clone, Copy)]
enum Stop {
    Command,
    Signal(&'static str),
}

/// A process that looks like a kube-apiserver left behind by a killed k0s, and that ignores SIGTERM.
struct DeafLeftover(Child);

impl DeafLeftover {
    fn of(cluster: &Cluster) -> DeafLeftover {
        let mut process = Command::new("/bin/sh")
            .args(["-c", "trap '' TERM; echo deaf; while :; do sleep 1; done"])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut said = String::new();
        BufReader::new(process.stdout.take().unwrap()).read_line(&mut said).unwrap();
        let proc = PathBuf::from(format!("/proc/{}", process.id()));
        let stat = fs::read_to_string(proc.join("stat")).unwrap();
        let start_ticks: u64 = stat.split(' ').nth(21).unwrap().parse().unwrap();
        let executable = fs::metadata(proc.join("exe")).unwrap();
        let identity = serde_json::json!({
            "boot_id": fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap().trim(),
            "pid": process.id(),
            "start_ticks": start_ticks,
            "executable_device": executable.dev(),
            "executable_inode": executable.ino(),
            "cgroup": null,
        });
        let notes = cluster.run_dir().join("processes");
        fs::create_dir_all(&notes).unwrap();
        fs::write(notes.join("kube-apiserver.process.json"), identity.to_string()).unwrap();
        DeafLeftover(process)
    }

    fn is_alive(&self) -> bool {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.0.id())).unwrap_or_default();
        !stat.is_empty() && !stat.contains(") Z ")
    }
}

impl Drop for DeafLeftover {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}
