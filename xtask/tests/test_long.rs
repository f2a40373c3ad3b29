//! Tests the scripts of `make test-long` in a temporary repository. Fakes replace either the parts of the test run, or the commands
//! that those parts call.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output};

use tempfile::TempDir;

/// A fake `long-parts.sh`. Each part of the test run records its name, and runs the command in the variable `IN_<group>`.
const PARTS: &str = r#"#!/usr/bin/env bash
[ $# -gt 0 ] || exec printf '%s\n' full-a full-b scale vm-a
echo "$1" >>"$HOME/ran"
command=IN_${1%-*}
eval "${!command:-}"
"#;
const ALL: [&str; 4] = ["full-a", "full-b", "scale", "vm-a"];
const NONE: [&str; 0] = [];
const COMMIT: &str =
    "git add . && git -c user.name=a -c user.email=a@example.com commit --quiet --allow-empty --message a";

struct Checkout(TempDir);

impl Checkout {
    fn new() -> Checkout {
        let checkout = Checkout(TempDir::new().unwrap());
        checkout.write("xtask/test-long.sh", include_str!("../test-long.sh"));
        checkout.write("xtask/test/long-parts.sh", PARTS);
        checkout.write("source", "");
        checkout.run(&format!("git init --quiet && {COMMIT}"), 0);
        checkout
    }

    /// A checkout with the real parts of the test run. The programs that the parts call are fakes that record their arguments, and
    /// `cargo` fails if `BROKEN` is set.
    fn with_real_parts() -> Checkout {
        let checkout = Checkout::new();
        checkout.write("xtask/test/long-parts.sh", include_str!("../test/long-parts.sh"));
        let note = "#!/bin/sh\necho \"${0##*/} $*\" $K0S_TEST_OLD_KINE $K0S_TEST_OLD_K0S >>\"$HOME/ran\"\n";
        for program in [
            "xtask/test.sh",
            "xtask/vm.sh",
            "xtask/choose-programs.sh",
            "xtask/container-check.sh",
            "xtask/prerequisites.sh",
            "fuzz/run.sh",
        ] {
            checkout.write(program, note);
        }
        checkout.write("../bin/cargo", &format!("{note}echo \"$HOME/bin\"; [ -z \"$BROKEN\" ]"));
        for file in [
            "upstream/kubernetes/1.1.mod",
            "../released/e0b5c2f0/kine",
            "../released/58b1806/kine",
            "../released/df62ae4/kine",
            "../released/e0b5c2f0/k0s",
            "../released/58b1806/k0s",
            "../testing/k0s",
        ] {
            checkout.write(file, "");
        }
        checkout.run(&format!("mkdir fuzz/targets && touch fuzz/targets/{{a..i}}.rs && {COMMIT}"), 0);
        checkout
    }

    fn home(&self) -> &Path {
        self.0.path()
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.home().join("checkout").join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    fn output(&self, line: &str) -> Output {
        let path = format!("{}/bin:xtask:{}", self.home().display(), std::env::var("PATH").unwrap());
        let mut shell = Command::new("bash");
        shell.args(["-c", line]).current_dir(self.home().join("checkout")).env_clear().env("PATH", path);
        shell.envs(["HOME", "K0S_CACHE_DIR", "CARGO_TARGET_DIR"].map(|name| (name, self.home())));
        shell.output().unwrap()
    }

    /// Runs a command line that must exit with `status`, and returns the lines that the fakes recorded.
    #[track_caller]
    fn run(&self, line: &str, status: i32) -> Vec<String> {
        fs::write(self.home().join("ran"), "").unwrap();
        let output = self.output(line);
        assert_eq!(output.status.code(), Some(status), "{line}: {output:?}");
        fs::read_to_string(self.home().join("ran")).unwrap().lines().map(str::to_owned).collect()
    }
}

#[test]
fn a_run_goes_on_after_a_failure_and_the_next_one_repeats_only_that_part() {
    let checkout = Checkout::new();
    assert_eq!(checkout.run("IN_scale=false test-long.sh", 1), ALL);
    assert_eq!(checkout.run("test-long.sh", 0), ["scale"]);
    assert_eq!(checkout.run("test-long.sh", 0), NONE);
    checkout.run(COMMIT, 0);
    assert_eq!(checkout.run("test-long.sh", 0), ALL);
}

#[test]
fn a_killed_run_is_continued_at_the_part_that_was_running() {
    let checkout = Checkout::new();
    assert_eq!(checkout.run("! IN_scale='kill -KILL $PPID' test-long.sh", 0), ALL[..3]);
    assert_eq!(checkout.run("test-long.sh", 0), ALL[2..]);
}

#[test]
fn parts_are_chosen_by_name_or_group_and_a_wrong_name_runs_nothing() {
    let checkout = Checkout::new();
    assert_eq!(checkout.run("test-long.sh scale ful", 2), NONE);
    assert_eq!(checkout.run("test-long.sh --again vm-a full full-a", 0), ["vm-a", "full-a", "full-b"]);
}

#[test]
fn a_failed_repetition_replaces_an_earlier_pass() {
    let checkout = Checkout::new();
    checkout.run("test-long.sh", 0);
    for again in ["test-long.sh --again scale", "K0S_TEST_SEED=7 test-long.sh scale"] {
        assert_eq!(checkout.run(&format!("IN_scale=false {again}"), 1), ["scale"]);
        assert_eq!(checkout.run("test-long.sh", 0), ["scale"]);
    }
}

#[test]
fn results_are_neither_read_nor_written_for_changed_files_or_settings() {
    for change in ["echo >source;", "touch new;", "FUZZ_SECONDS=1", "GIT_DIR=none"] {
        let checkout = Checkout::new();
        checkout.run("test-long.sh full", 0);
        assert_eq!(checkout.run(&format!("{change} test-long.sh"), 0), ALL, "{change}");
        assert_eq!(checkout.run("git restore . && rm -f new && test-long.sh", 0), ALL[2..], "{change}");
    }
}

#[test]
fn nothing_is_remembered_after_the_checkout_has_changed_during_a_run() {
    for (change, undo) in [("touch new", "rm new"), (COMMIT, "git reset HEAD~")] {
        let checkout = Checkout::new();
        checkout.run(&format!("IN_scale='{change}' IN_vm='{undo}' test-long.sh"), 0);
        assert_eq!(checkout.run("test-long.sh", 0), ALL[2..], "{change}");
    }
}

#[test]
fn the_list_has_the_result_and_the_seed_of_each_part() {
    let checkout = Checkout::new();
    checkout.run("K0S_TEST_SEED=7 IN_scale=false test-long.sh full-a scale", 1);
    assert_eq!(checkout.run("test-long.sh --list", 0), NONE);
    let list = String::from_utf8(checkout.output("test-long.sh --list").stdout).unwrap();
    let rows = list.lines().skip(2).take(ALL.len()).map(|row| Vec::from_iter(row.split_whitespace()));
    let rows: Vec<_> = rows.map(|row| [row[0], row[1], row[3]].join(" ")).collect();
    assert_eq!(rows, ["full-a ok 7", "full-b pending -", "scale FAILED 7", "vm-a pending -"]);
    assert!(list.contains("\n1 of 4 parts have passed on "), "{list}");
}

#[test]
fn the_groups_cover_every_part_fuzz_target_and_release() {
    let checkout = Checkout::with_real_parts();
    assert_eq!(checkout.run("test-long.sh fuzz", 0), ["run.sh 600 a b c d e f g h", "run.sh 600 i"]);
    let released_programs = |group: &str| {
        let notes = checkout.run(&format!("test-long.sh {group}"), 0);
        Vec::from_iter(notes.iter().filter_map(|note| Some(note.split_once("/released/")?.1.to_owned())))
    };
    assert_eq!(released_programs("upgrade"), ["e0b5c2f0/kine", "58b1806/kine", "df62ae4/kine"]);
    assert_eq!(released_programs("plan"), ["e0b5c2f0/k0s", "58b1806/k0s"]);
    assert_eq!(released_programs("rollback"), ["e0b5c2f0/k0s"]);
    checkout.run(
        "test-long.sh build full addons programs soak walk faults manual suites scale conformance container vm",
        0,
    );
    assert_eq!(checkout.run("test-long.sh", 0), NONE);
}

#[test]
fn a_part_whose_build_fails_runs_no_test() {
    let checkout = Checkout::with_real_parts();
    let ran = checkout.run("rm -r ../released; BROKEN=1 test-long.sh full programs upgrade vm", 1);
    assert!(!ran.iter().any(|line| line.starts_with("test.sh") || line.starts_with("vm.sh")), "{ran:?}");
}
