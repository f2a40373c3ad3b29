//! Runs every fuzz target on its seeds and on the inputs that once made it fail. This needs no instrumentation. `make fuzz`
//! searches for new failing inputs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

fn check(name: &str, program: &str) {
    let dir = tempfile::tempdir().unwrap();
    let (empty, seeds) = (dir.path().join("empty"), dir.path().join("seeds"));
    fs::write(&empty, "").unwrap();
    // A target writes its seeds when it starts.
    run(Command::new(program).current_dir(&dir).env("FUZZ_SEEDS", &seeds), &[empty]);
    let mut inputs = files(&seeds);
    assert!(!inputs.is_empty(), "{name} has written no inputs");
    let regressions = Path::new(env!("CARGO_MANIFEST_DIR")).join("regressions").join(name);
    if regressions.exists() {
        inputs.extend(files(&regressions));
    }
    run(Command::new(program).current_dir(&dir), &inputs);
}

/// Runs each input once, as libFuzzer does when it is given files instead of directories.
fn run(target: &mut Command, inputs: &[PathBuf]) {
    let output = target.arg("-rss_limit_mb=1024").args(inputs).output().unwrap();
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{log}");
    assert_eq!(log.lines().filter(|line| line.starts_with("Executed ")).count(), inputs.len(), "{log}");
}

fn files(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect()
}

macro_rules! targets {
    ($($name:ident)*) => {
        $(#[test]
        fn $name() {
            check(stringify!($name), env!(concat!("CARGO_BIN_EXE_", stringify!($name))));
        })*
    };
}

targets! { requests database snapshot takeover gateway image message log rows batch endpoint archive vrrp }
targets! { login certificate forward changes signal documents }
