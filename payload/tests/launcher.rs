//! Runs the launcher as a process, with a shell in the payload in place of k0s.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use payload::{Content, LAUNCHED_FROM, PROGRAM};

const LAUNCHER: &str = env!("CARGO_BIN_EXE_k0s-launcher");

fn bundle(dir: &Path) -> PathBuf {
    let path = dir.join("one-file");
    let shell = Content { name: PROGRAM.into(), source: "/bin/sh".into(), links: Vec::new() };
    payload::append(Path::new(LAUNCHER), vec![shell], &path).unwrap();
    path
}

fn refused(program: &Path) -> String {
    let Output { status, stderr, .. } = Command::new(program).arg("version").output().unwrap();
    assert_eq!(status.code(), Some(1));
    String::from_utf8(stderr).unwrap()
}

#[test]
fn the_program_inside_gets_name_arguments_and_the_path_of_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = bundle(dir.path());
    let link = dir.path().join("kubectl");
    std::os::unix::fs::symlink(&file, &link).unwrap();
    let script = format!("tr '\\0' ' ' < /proc/$$/cmdline; echo \"$2 ${LAUNCHED_FROM}\"; exit 7");
    let Output { status, stdout, stderr } =
        Command::new(&link).args(["-c", &script, "sh", "one", "two words"]).output().unwrap();
    let (stdout, stderr) = (String::from_utf8(stdout).unwrap(), String::from_utf8(stderr).unwrap());
    assert_eq!(status.code(), Some(7), "{stderr}");
    assert!(stdout.starts_with(&format!("{} -c ", link.display())), "{stdout}");
    assert!(stdout.ends_with(&format!("two words {}\n", file.display())), "{stdout}");
    let left: Vec<_> = fs::read_dir(dir.path()).unwrap().collect();
    assert_eq!(left.len(), 2, "it leaves no files behind");
}

#[test]
fn a_file_without_k0s_or_with_a_damaged_one_is_refused() {
    assert_eq!(
        refused(Path::new(LAUNCHER)),
        "Error: this binary is incomplete and does not contain k0s; install k0s again\n"
    );
    let dir = tempfile::tempdir().unwrap();
    let file = bundle(dir.path());
    let mut bytes = fs::read(&file).unwrap();
    let launcher = fs::metadata(LAUNCHER).unwrap().len() as usize;
    let middle = (launcher + bytes.len()) / 2;
    bytes[middle] ^= 1;
    fs::write(&file, bytes).unwrap();
    let error = refused(&file);
    assert!(error.starts_with("Error: "), "{error}");
    assert!(error.contains("damaged") || error.contains("cannot unpack k0s into memory"), "{error}");
}
