//! k0s as a service: installed, started, stopped and removed, with the checks before a start.
//!
//! The host has a small script in place of `systemctl`, which logs its arguments and runs units as systemd does. Nothing here needs a
//! cluster: the worker waits for a cluster that does not exist.

use std::fs;
use std::path::{Path, PathBuf};

use rcgen::{CertifiedKey, generate_simple_self_signed};
use testkit::node::Cluster;
use testkit::node::host;
use testkit::programs::{bin_dir, k0s};
use testkit::wait::until;
use worker::host::paths::{PathChoices, Paths};
use worker::supervise::cgroup_prefix;

/// A fake `systemctl`. It runs a service in a cgroup that is named after the unit, and its `stop` waits until the service has exited.
pub const SYSTEMCTL: &str = r#"#!/bin/sh
echo "$*" >>/run/calls
for name; do :; done
unit=/etc/systemd/system/$name.service
case $1 in
    is-active) [ -e "/run/$name.pid" ] && echo active ;;
    start)
        group=$(awk '$3 ~ /^cgroup2?$/ { print $2; exit }' /proc/mounts)/$name.service
        mkdir -p "$group"
        rm -f /run/detached
        setsid sh -c ": >/run/detached; echo 0 >$group/cgroup.procs; exec $(sed -n 's/^ExecStart=//p' "$unit")" >/run/log 2>&1 &
        echo $! >"/run/$name.pid"
        # Until the service has its own session, the end of the caller's terminal would kill it.
        until [ -e /run/detached ]; do sleep 0.05; done
        ;;
    stop)
        kill "$(cat "/run/$name.pid")"
        tail --sleep-interval=0.1 --pid="$(cat "/run/$name.pid")" -f /dev/null
        rm "/run/$name.pid"
        ;;
esac
"#;

/// A host without a cluster.
struct Machine(Cluster);

impl Machine {
    fn run(&self, script: &str) -> String {
        self.0.host().run(script)
    }

    /// Runs k0s with these arguments through a shell, and returns its standard output and standard error.
    fn k0s(&self, arguments: &str) -> String {
        self.run(&format!("{} {arguments} 2>&1", k0s().display()))
    }

    /// Runs k0s on a wide terminal, and returns what it shows.
    fn on_terminal(&self, arguments: &str) -> String {
        self.run(&crate::terminal::on_terminal(200, &format!("NO_COLOR=1 {} {arguments}", k0s().display())))
    }

    /// Runs a command that must fail.
    fn error_of(&self, arguments: &str) -> String {
        self.run(&format!("! {} {arguments} 2>&1", k0s().display()))
    }

    /// Returns and clears the log of `systemctl` calls.
    fn calls(&self) -> String {
        self.run("cat /run/calls; rm /run/calls")
    }

    fn at(&self, path: &str) -> PathBuf {
        self.0.dir().join(path)
    }
}

#[test]
fn a_service_is_installed_started_stopped_and_removed() {
    if !host::is_possible("a_service_is_installed_started_stopped_and_removed") {
        return;
    }
    let machine = Machine(Cluster::on_own_host("service", None));
    fs::write(machine.at("systemctl"), SYSTEMCTL).unwrap();
    let systemctl = machine.at("systemctl").display().to_string();
    machine.run(&format!("install {systemctl} /usr/bin/systemctl; mkdir -p /run/systemd/system"));
    // The data directory is on another disk, as with `/var/lib/k0s -> /data/k0s`.
    fs::create_dir_all(machine.at("disk/k0s")).unwrap();
    std::os::unix::fs::symlink(machine.at("disk/k0s"), machine.at("k0s")).unwrap();

    a_service_that_could_not_start_is_not_installed(&machine);
    a_reset_leaves_the_files_of_others(&machine);
    a_worker_is_a_service(&machine);
    a_reset_takes_the_directories_of_the_service_and_keeps_volumes(&machine);
    a_start_is_refused_when_a_check_fails(&machine);
    a_controller_has_system_users_until_the_reset(&machine);
    a_terminal_is_told_what_was_done_and_what_comes_next(&machine);
}

fn directories(machine: &Machine) -> String {
    let data_dir = machine.at("k0s");
    format!("--data-dir={} --run-dir={}", data_dir.display(), data_dir.join("run").display())
}

fn a_service_that_could_not_start_is_not_installed(machine: &Machine) {
    machine.run("echo damaged >/run/token; echo 'spec: {storage: {etcd: {peerAddress: 192.0.2.77}}}' >/run/moved.yaml");
    for (arguments, expected) in [
        ("worker --token-file=/run/token", "/run/token: the join token is damaged"),
        (
            "server --debugListenOn=:6060 --config=/run/moved.yaml",
            "spec.storage.etcd.peerAddress: this machine does not have",
        ),
        ("controller --kube-controller-manager-extra-args=--node-cidr-mask-size=8", "a number from 16 to 32"),
        ("worker --kubelet-extra-args=--nope", "unknown flag: --nope"),
    ] {
        let error = machine.error_of(&format!(
            "install {arguments} {} --bin-dir={}",
            directories(machine),
            bin_dir().display()
        ));
        assert!(error.contains(expected), "{arguments}: {error}");
    }
    machine.run("[ ! -e /run/calls ]");
}

fn a_reset_leaves_the_files_of_others(machine: &Machine) {
    let at = |name: &str| machine.at(name).display().to_string();
    let (others, data) = (at("others"), at("used"));
    machine.run(&format!(
        "mkdir -p {others}/manifests {others}/pods {data}/pki; touch {others}/k0s.yaml {data}/pki/ccm.conf"
    ));
    let listing = || machine.run(&format!("find {others} | sort"));
    let before = listing();
    assert!(
        machine.error_of(&format!("reset --data-dir={others}")).contains("is not a data directory of k0s")
    );
    assert!(machine.error_of(&format!("reset --data-dir={others}/k0s.yaml")).contains("is not a directory"));
    machine.k0s(&format!("reset --data-dir={data} --run-dir={others} --kubelet-root-dir={others}"));
    assert_eq!(listing(), before);
    assert!(!machine.at("used").exists());
}

fn a_worker_is_a_service(machine: &Machine) {
    let (token, directories) = (machine.at("token"), directories(machine));
    // Install the service before its token file exists, as one does when building a machine image.
    let bin_dir = bin_dir();
    machine.k0s(&format!(
        "install worker {directories} --bin-dir={} --token-file={}",
        bin_dir.display(),
        token.display()
    ));
    assert_eq!(machine.calls(), "daemon-reload\nenable k0sworker\n");
    fs::write(&token, join_token(machine)).unwrap();

    assert_eq!(machine.k0s("start"), "", "scripts treat any output as a failure");
    assert_eq!(machine.calls(), "is-active k0sworker\nstart --no-block k0sworker\n");
    let status = until("the service to answer", || {
        let status = machine.run(&format!("{} status {directories} || :", k0s().display()));
        status.starts_with("Version:").then_some(status)
    });
    assert!(status.contains("\nRole: worker\n"), "{status}");
    assert!(status.contains("\nKube-api probing successful: false\n"), "{status}");
    assert!(machine.error_of("start").contains("already running"));
    assert!(machine.error_of("reset").contains("please stop k0s before reset"));

    machine.calls();
    machine.k0s(&format!("stop {directories}"));
    // The worker itself calls `is-system-running`, because it stops its pods only if the machine is shutting down.
    assert_eq!(machine.calls(), "stop k0sworker\nis-system-running\n");
}

/// Returns a join token for a cluster that does not exist.
fn join_token(machine: &Machine) -> String {
    let CertifiedKey { cert, .. } = generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let (certificate, tokens) = (machine.at("ca.crt"), machine.at("tokens"));
    fs::write(&certificate, cert.pem()).unwrap();
    fs::create_dir(&tokens).unwrap();
    machine.k0s(&format!(
        "token pre-shared --url=https://127.0.0.1:1 --cert={} --out={}",
        certificate.display(),
        tokens.display()
    ));
    machine.run(&format!("cat {}/token_*", tokens.display()))
}

fn a_reset_takes_the_directories_of_the_service_and_keeps_volumes(machine: &Machine) {
    let (volume, mounted) = (machine.at("volume"), machine.at("k0s/kubelet/pods/1/volumes/v"));
    for directory in [&volume, &mounted] {
        fs::create_dir_all(directory).unwrap();
    }
    fs::write(volume.join("precious"), "").unwrap();
    machine.run(&format!("mount --bind {} {}", volume.display(), mounted.display()));
    let error = machine.error_of("reset --data-dir=/var/lib/k0s");
    assert!(error.contains("/etc/systemd/system/k0sworker.service runs k0s with"), "{error}");

    // A container cannot unmount the mounts that it has inherited from its host.
    let inside = machine.run(&format!("! unshare --user -r --mount {} reset 2>&1", k0s().display()));
    assert!(inside.contains("v stays mounted"), "{inside}");
    assert!(machine.at("k0s/bin").exists() && volume.join("precious").exists());

    machine.calls();
    machine.k0s("reset");
    assert_eq!(machine.calls(), "is-active k0sworker\ndisable k0sworker\ndaemon-reload\n");
    assert!(volume.join("precious").exists());
    assert_eq!(fs::read_dir(machine.at("k0s")).unwrap().count(), 0);
    assert!(machine.error_of("start").contains("k0s is not a service of this machine"));
}

fn a_start_is_refused_when_a_check_fails(machine: &Machine) {
    assert!(machine.k0s("sysinfo").contains(", 0 failed\n"));
    machine.run("mkdir -p /etc/k0s; echo 'version = 99' >/etc/k0s/containerd.toml");
    let findings = machine.error_of("sysinfo");
    assert!(
        findings
            .split_once(", 1 failed\n")
            .unwrap()
            .1
            .contains("containerd.toml (rejected: version 99 is for a later containerd"),
        "{findings}"
    );
    let start =
        format!("controller --single --init-only --bin-dir={} {}", bin_dir().display(), directories(machine));
    let error = machine.error_of(&start);
    assert!(error.contains("pre-flight checks failed") && error.contains("containerd.toml"), "{error}");
    assert!(!machine.at("k0s/pki").exists());
    machine.k0s(&format!("{start} --ignore-pre-flight-checks"));
    assert!(machine.at("k0s/pki").exists());
    machine.run("rm /etc/k0s/containerd.toml");
}

fn a_controller_has_system_users_until_the_reset(machine: &Machine) {
    let accounts = || machine.run("cat /etc/passwd /etc/group");
    let before = accounts();
    machine.k0s(&format!("install controller {}", directories(machine)));
    let installed = accounts();
    let home = format!(":{}:", machine.at("k0s").display());
    for name in ["kube-apiserver", "kube-scheduler", "konnectivity-server"] {
        let is_user = |line: &&str| line.starts_with(&format!("{name}:")) && line.contains(&home);
        assert_eq!(installed.lines().filter(is_user).count(), 1, "{name}: {installed}");
    }
    a_restore_in_place_keeps_the_service(machine);
    // Leave a component's cgroup behind, as a killed k0s does.
    let group = component_group(machine);
    machine.run(&format!("mkdir {group}; echo 'spec: {{api: {{port: x}}}}' >/etc/k0s/k0s.yaml"));
    // This process stands for a killed component that has not finished exiting.
    machine.run(&format!("sleep 3 >/dev/null 2>&1 & echo $! >{group}/cgroup.procs"));
    let said = machine.k0s("reset");
    assert!(said.contains("system users with non-default names are not removed"), "{said}");
    assert!(said.contains("deletes the backup archive") && said.contains("retired-by-restore-1"), "{said}");
    assert_eq!(accounts(), before);
    machine.run(&format!("[ ! -e {group} ]"));
}

/// These commands take the directories and the configuration from the installed service.
fn a_restore_in_place_keeps_the_service(machine: &Machine) {
    let archive = machine.at("k0s/saved");
    fs::write(&archive, include_bytes!("../../../conformance/fixtures/backup.tar.gz")).unwrap();
    let restore = format!("restore --replace {}", archive.display());
    assert!(machine.error_of(&restore).contains("a backup of another cluster"));
    fs::rename(machine.at("k0s/pki"), machine.at("pki")).unwrap();
    machine.run("touch /run/k0scontroller.pid");
    assert!(machine.error_of(&restore).contains("stop the service k0scontroller"));
    machine.run("rm /run/k0scontroller.pid");
    assert!(machine.k0s(&restore).contains("start it with: k0s start"));
    assert!(machine.at("k0s/db/state.db").exists());

    assert!(machine.error_of("restore --rejoin").contains("was restored on this controller"));
    fs::remove_file(machine.at("k0s/db/restored")).unwrap();
    assert!(machine.k0s("restore --rejoin").contains("k0s install controller --force --token-file"));
    machine.k0s(&format!("install controller --force --token-file /run/new-token {}", directories(machine)));
    assert!(machine.k0s("restore --rejoin").contains("write it to /run/new-token"));
}

fn a_terminal_is_told_what_was_done_and_what_comes_next(machine: &Machine) {
    let says = |arguments: &str, expected: &[&str]| {
        let said = machine.on_terminal(arguments);
        assert!(expected.iter().all(|part| said.contains(part)), "{arguments}: {said}");
        said
    };
    let flags = format!(
        "{} --bin-dir={} --token-file={}",
        directories(machine),
        bin_dir().display(),
        machine.at("token").display()
    );
    says(&format!("install worker {flags}"), &["Installed the service k0sworker.", "k0s start"]);
    let answers = || {
        until("the service to answer", || {
            let status = machine.run(&format!("{} status || :", k0s().display()));
            status.lines().find(|line| line.starts_with("Process ID:")).map(str::to_owned)
        })
    };
    says("start", &["Started the service k0sworker.", "k0s status"]);
    let first = answers();
    says("restart", &["Restarted the service k0sworker."]);
    assert_ne!(answers(), first);
    says("reset --dry-run", &["k0sworker.service", "needs `k0s stop` first"]);
    says("stop", &["Stopped the service k0sworker.", "k0s start"]);

    let data_dir = machine.at("k0s").display().to_string();
    let listing = || machine.run(&format!("find {data_dir}/ /etc/systemd/system | sort"));
    let before = listing();
    assert!(machine.k0s("reset --dry-run").contains(&format!("would remove {data_dir} (")));
    // The signal arrives during the countdown, as Ctrl-C would.
    let interrupted = format!("timeout --foreground --signal=INT 2 {} reset || :", k0s().display());
    assert!(!machine.run(&crate::terminal::on_terminal(200, &interrupted)).contains("has been removed"));
    assert_eq!(listing(), before);
    says("reset", &[&format!("- {data_dir} ("), "5... 4... 3... 2... 1...", "k0s has been removed"]);
    says(&format!("reset {}", directories(machine)), &["nothing was removed"]);

    machine.k0s(&format!("install worker {flags}"));
    assert!(!says("reset --yes", &["k0s has been removed"]).contains("5..."));
}

fn component_group(machine: &Machine) -> String {
    let choices = PathChoices {
        data_dir: Some(machine.at("k0s")),
        run_dir: Some(machine.at("k0s/run")),
        ..PathChoices::default()
    };
    let processes_dir = Paths::resolve(choices, true).unwrap().processes_dir();
    let hierarchy = machine.run("awk '$3 ~ /^cgroup2?$/ { print $2; exit }' /proc/mounts");
    let group = format!("{}-kube-apiserver", cgroup_prefix(&processes_dir));
    Path::new(hierarchy.trim()).join(group).display().to_string()
}
