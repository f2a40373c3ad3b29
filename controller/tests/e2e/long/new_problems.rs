//! A problem makes the trial of a new release fail only if the previous release was able to detect that problem.
//! The `k0s check` of `+k0s.101` ignores failed backups.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use controller::release::K0S;
use serde_json::{Value, json};
use testkit::dir::Dir;
use testkit::node::{Cluster, host};
use testkit::process::stderr;
use testkit::programs::k0s;
use testkit::requirement;
use testkit::wait::until;

use crate::check::outcomes;
use crate::releases::{self, Site, version};
use crate::scheduled::until_status;

const OLD: &str = "K0S_TEST_OLD_K0S";

#[test]
fn failed_backups_fail_the_check_but_not_an_upgrade_from_the_last_release() {
    let test = std::thread::current().name().unwrap().to_owned();
    let old = std::env::var_os(OLD).map(PathBuf::from);
    if !requirement::is_met(old.is_some(), OLD, &test) || !host::is_possible(&test) {
        return;
    }
    let old = old.unwrap();
    let dir = Dir::new();
    // No backup can be saved while this path is a file instead of a directory.
    let disk = dir.path().join("disk");
    fs::write(&disk, "").unwrap();
    let site = Site::new(&["controller-1", "controller-2"], |machine| {
        fs::copy(&old, machine.dir().join("k0s")).unwrap();
        machine.run_api_alone();
        let backup = json!({"target": disk.join("backups"), "continuous": true});
        let config = fs::read_to_string(machine.config()).unwrap();
        fs::write(machine.config(), format!("{config}  backup: {backup}\n")).unwrap();
    });
    let [first, second] = &site.machines[..] else { unreachable!() };
    until_status(first, "backup: cannot save");

    upgrade(first, &k0s());
    assert!(machines_without_backups(first, "failed").contains(&json!("controller-1")));
    // The previous release uses the code of its `k0s check` to decide whether an upgraded worker is healthy. That check must therefore
    // report the new problem only as a warning.
    until("the last release to read the problem", || {
        machines_without_backups(second, "warning").contains(&json!("controller-1")).then_some(())
    });
    assert_eq!(outcomes(second, &[], &["failed"]), [] as [Value; 0]);
    upgrade(second, &k0s());

    fs::remove_file(&disk).unwrap();
    fs::create_dir_all(disk.join("backups")).unwrap();
    until("the backups to work", || outcomes(first, &[], &["failed"]).is_empty().then_some(()));
    let bad = dir.path().join("bad");
    let next = releases::next(dir.path());
    let script = format!(
        "#!/bin/sh\n[ \"$1\" != controller ] || {{ mv {0} {0}.away; touch {0}; }}\nexec {1} \"$@\"\n",
        disk.display(),
        next.display()
    );
    fs::write(&bad, script).unwrap();
    fs::set_permissions(&bad, fs::Permissions::from_mode(0o755)).unwrap();
    let output = first.command(&["upgrade", bad.to_str().unwrap(), "--timeout=150s"]).output().unwrap();
    let error = stderr(&output);
    assert!(!output.status.success(), "{error}");
    assert!(error.contains(r#"the probe "status" fails"#) && error.contains("backup: "), "{error}");
    assert_eq!(version(&first.dir().join("k0s")), K0S);
}

fn upgrade(machine: &Cluster, file: &Path) {
    machine.k0s(&["upgrade", file.to_str().unwrap(), "--timeout=4m"]);
    assert_eq!(version(&machine.dir().join("k0s")), version(file));
}

/// Runs `k0s check` on `machine`, and returns the machines whose failed backups it reports with this result.
fn machines_without_backups(machine: &Cluster, result: &str) -> Vec<Value> {
    let mut found = outcomes(machine, &["--timeout=20s"], &[result]);
    found.retain(|outcome| outcome["cause"].as_str().unwrap().contains("backup: cannot save"));
    found.into_iter().map(|mut outcome| outcome["subject"].take()).collect()
}
