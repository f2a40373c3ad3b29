//! The k0s binary with its embedded programs: what its first start on a node does, and how it resolves host names.
//!
//! `cargo xtask bundle` takes minutes to build the real binary. Here scripts replace the embedded programs, and the k0s under test gets the
//! environment variable that the launcher would set.

use std::fs;
use std::os::unix::fs::chown;
use std::path::Path;
use std::process::Command;

use payload::{Content, LAUNCHED_FROM, PROGRAM};
use serde_json::Value;
use testkit::programs::k0s;
use testkit::requirement;

use crate::refusals::error_of;

#[test]
fn first_start_unpacks_the_programs_and_executes_the_unpacked_k0s() {
    let dir = tempfile::tempdir().unwrap();
    let [script, file, data, run] = ["script", "k0s", "data", "run"].map(|name| dir.path().join(name));
    fs::write(&script, "#!/bin/sh\necho \"$0 $*\"\n").unwrap();
    let content = |name: &str, link: &str| {
        let links = Some(link).filter(|link| !link.is_empty()).map(str::to_owned);
        Content { name: name.to_owned(), source: script.clone(), links: links.into_iter().collect() }
    };
    payload::append(
        Path::new("/bin/sh"),
        vec![content(PROGRAM, ""), content("kubernetes", "kubectl")],
        &file,
    )
    .unwrap();
    let start = || {
        let mut k0s = Command::new(k0s());
        k0s.args(["controller", "--ignore-pre-flight-checks", "--data-dir"])
            .arg(&data)
            .arg("--run-dir")
            .arg(&run);
        k0s.env(LAUNCHED_FROM, &file);
        k0s
    };
    let output = start().output().unwrap();
    let unpacked = data.join("bin");
    let expected = format!(
        "{} controller --ignore-pre-flight-checks --data-dir {} --run-dir {}\n",
        unpacked.join(PROGRAM).display(),
        data.display(),
        run.display()
    );
    let (stdout, stderr) =
        (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap());
    assert!(stdout.ends_with(&expected), "{stdout}{stderr}");
    assert_eq!(fs::read(unpacked.join("kubectl")).unwrap(), fs::read(&script).unwrap());

    if requirement::is_root("programs in a directory of another user are not run") {
        for directory in [&data, &unpacked] {
            chown(directory, Some(65534), None).unwrap();
            // Without a cache directory in the environment, k0s can take kubectl only from the data directory.
            let mut kubectl = Command::new(k0s());
            kubectl.args(["kubectl", "help", "--data-dir"]).arg(&data).env_clear().env(LAUNCHED_FROM, &file);
            for error in [error_of(start()), error_of(kubectl)] {
                assert!(error.contains(&format!("{} belongs to uid 65534", directory.display())), "{error}");
            }
            chown(directory, Some(0), None).unwrap();
        }
    }

    let mut damaged = fs::read(&file).unwrap();
    let index = damaged.len() - 100;
    damaged[index] ^= 1;
    fs::write(&file, damaged).unwrap();
    let error = error_of(start());
    assert!(error.contains(&format!("the payload of {} is damaged", file.display())), "{error}");
    assert!(error.contains("install k0s again"), "{error}");
}

/// The released k0s is linked statically, and a static program can crash in the modules that the C library loads for `/etc/nsswitch.conf`.
#[test]
fn names_are_resolved_without_the_nss_modules_of_the_host() {
    let can_unshare = Command::new("unshare").args(["--mount", "true"]).status().unwrap().success();
    let test = "names_are_resolved_without_the_nss_modules_of_the_host";
    if !requirement::is_met(can_unshare, "root and mount namespaces", test) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let configuration = dir.path().join("nsswitch.conf");
    // A lookup that follows this file fails, because there is no such module.
    fs::write(&configuration, "hosts: absent [UNAVAIL=return] files\n").unwrap();
    let bind = format!("mount --bind {} /etc/nsswitch.conf && exec \"$@\"", configuration.display());
    let mut sysinfo = Command::new("unshare");
    sysinfo.args(["--mount", "sh", "-c", &bind, "sh"]).arg(k0s()).args(["sysinfo", "--output=json"]);
    let output = sysinfo.output().unwrap();
    let findings: Value = serde_json::from_slice(&output.stdout).unwrap();
    let mut findings = findings.as_array().unwrap().iter();
    let localhost = findings.find(|finding| finding["displayName"] == "Name resolution: localhost").unwrap();
    assert_eq!(localhost["category"], "pass", "{localhost}");
}
