//! Builds k0s binaries of other releases, working and broken, and starts machines for the upgrade tests.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use testkit::node::Cluster;
use testkit::node::network::Network;
use testkit::process::run;
use testkit::programs::{bin_dir, k0s};
use testkit::wait::until;

use crate::upgrade::{platforms, sha256};

/// The name of a program, and a script that a broken release runs before it starts that program.
pub type Defect = (&'static str, &'static str);

pub const NO_PODS: Defect =
    ("runc", r#"case " $* " in *" create "*) echo "runc is broken" >&2; exit 1; esac"#);
/// Breaks the network of new pods. The node stays ready, and the pods still start.
pub const NO_NETWORK: Defect = (
    "runc",
    r#"for a; do [ "$last" != --bundle ] || net=$(grep -o '/var/run/netns/[^"]*' "$a/config.json"); last=$a; done
       [ -z "$net" ] || nsenter --net="$net" ip link set eth0 down"#,
);
pub const NO_API: Defect = ("kube-apiserver", r#"case "$*" in *--etcd-servers*) exit 1; esac"#);

fn write_program(file: &Path, content: impl AsRef<[u8]>) -> PathBuf {
    fs::write(file, content).unwrap();
    fs::set_permissions(file, fs::Permissions::from_mode(0o755)).unwrap();
    file.to_owned()
}

pub fn version(file: &Path) -> String {
    run(Command::new(file).arg("version")).trim().to_owned()
}

/// Copies this k0s with a later release number patched in, to a file that is named after that release.
pub fn next(dir: &Path) -> PathBuf {
    numbered(dir, 999)
}

/// Like [`next`], but with any three-digit release number.
pub fn numbered(dir: &Path, number: usize) -> PathBuf {
    let (own, mut content) = (controller::release::K0S, fs::read(k0s()).unwrap());
    let next = format!("{}{number}", &own[..own.len() - 3]);
    let places: Vec<_> = aho_corasick::AhoCorasick::new([own]).unwrap().find_iter(&content).collect();
    places.iter().for_each(|place| content[place.range()].copy_from_slice(next.as_bytes()));
    write_program(&dir.join(format!("k0s-{next}-{}", controller::release::architecture())), content)
}

/// Writes a wrapper script that runs `inner`, and replaces the value of `--bin-dir` with `programs`.
pub fn with_programs(file: &Path, inner: &Path, programs: &Path) -> PathBuf {
    let replace = format!(
        r#"for a; do shift; [ "$last" != --bin-dir ] || a={}; last=$a; set -- "$@" "$a"; done"#,
        programs.display()
    );
    write_program(file, format!("#!/bin/sh\n{replace}\nexec {} \"$@\"\n", inner.display()))
}

pub fn bad(file: &Path, inner: &Path, (program, script): Defect) -> PathBuf {
    let programs = file.with_added_extension("bin");
    fs::create_dir(&programs).unwrap();
    for sound in fs::read_dir(bin_dir()).unwrap().flatten().filter(|sound| sound.file_name() != program) {
        symlink(sound.path(), programs.join(sound.file_name())).unwrap();
    }
    write_program(
        &programs.join(program),
        format!("#!/bin/sh\n{script}\nexec {} \"$@\"\n", bin_dir().join(program).display()),
    );
    with_programs(file, inner, &programs)
}

fn on_each_machine(file: &Path) -> Value {
    platforms(&format!("file://{}", file.display()), &sha256(file))
}

/// Returns a Plan's command that installs this binary on all machines.
pub fn update(file: &Path) -> Value {
    let all = json!({"discovery": {"selector": {}}});
    json!({"k0supdate": {"version": version(file), "platforms": on_each_machine(file), "targets": {"controllers": all, "workers": all}}})
}

pub fn images(file: &Path) -> Value {
    json!({"airgapupdate": {"platforms": on_each_machine(file), "workers": {"discovery": {"selector": {}}}}})
}

/// The machines of one cluster. Each name begins with the machine's role, and the first machine is a controller.
pub struct Site {
    pub machines: Vec<Cluster>,
    network: Network,
}

impl Site {
    pub fn new(names: &[&str], prepare: impl Fn(&mut Cluster)) -> Site {
        let mut site = Site { machines: Vec::new(), network: Network::new(0) };
        names.iter().for_each(|name| site.join(name, &prepare));
        site.machines.iter().for_each(|machine| drop(machine.wait_until_ready()));
        site
    }

    pub fn join(&mut self, name: &str, prepare: impl Fn(&mut Cluster)) {
        let (mut machine, role) = (Cluster::on_own_host(name, Some(&self.network)), &name[..name.len() - 2]);
        machine.install_copy();
        machine.use_default_storage();
        if role == "worker" {
            machine.be_a_worker();
        }
        prepare(&mut machine);
        if let Some(first) = self.machines.first() {
            fs::copy(first.config(), machine.config()).unwrap();
            machine
                .arguments
                .push(first.k0s(&["token", "create", &format!("--role={role}")]).trim().to_owned());
        }
        machine.start();
        machine.wait_until_up();
        self.machines.push(machine);
    }

    /// Waits until every machine has installed this release and runs it, and the cluster works.
    pub fn ends_on(&self, release: &str) {
        for machine in &self.machines {
            until(&format!("{} to run {release}", machine.dir().display()), || {
                let is_installed = version(&machine.dir().join("k0s")) == release;
                (is_installed && machine.wait_until_ready().contains(&format!("Version: {release}\n")))
                    .then_some(())
            });
        }
        let first = &self.machines[0];
        assert_eq!(
            first.kubectl(&["get", "nodes", "-o", "name", "--field-selector=spec.unschedulable=true"]),
            ""
        );
        // Run the check with the current k0s, because `+k0s.100` has no `k0s check`.
        first.host().run(&format!(
            "{} check --timeout=4m --data-dir={} --run-dir={}",
            k0s().display(),
            first.data_dir().display(),
            first.run_dir().display()
        ));
    }
}
