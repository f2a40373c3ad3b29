//! Creates the seed inputs that fuzzing starts from. Many are derived from *programs*: random sequences of etcd commands from the
//! differential tester's generator.
//!
//! libFuzzer runs a target's `init` before it reads the corpus. Each target calls [`write`] there, with its own function for
//! turning a program into an input.

use std::fs;
use std::path::PathBuf;

use conformance::command::Command;
use conformance::generate::{Generator, Weights};
use kine_rs::batch::{Batch, Record, Row, Version};

/// Environment variable that names the target's corpus directory. If it is unset, no seeds are written.
const SEEDS_VARIABLE: &str = "FUZZ_SEEDS";
const PROGRAM_LENGTH: usize = 12;

/// Writes `count` inputs.
pub fn write(count: u64, input: impl Fn(&[Command]) -> Vec<u8>) {
    write_all(
        (0..count).map(|seed| input(&Generator::new(seed, Weights::default()).program(PROGRAM_LENGTH))),
    );
}

/// Writes the given inputs, which are not derived from generated etcd commands.
pub fn write_all(inputs: impl IntoIterator<Item = Vec<u8>>) {
    let Some(directory) = std::env::var_os(SEEDS_VARIABLE).map(PathBuf::from) else { return };
    fs::create_dir_all(&directory).expect("the corpus directory");
    for (number, input) in inputs.into_iter().enumerate() {
        fs::write(directory.join(format!("program-{number}")), input).expect("space for a seed");
    }
}

/// Builds a batch from the puts and lease grants among these commands. Each put gets a distinct key.
pub fn batch(program: &[Command]) -> Batch {
    let mut batch = Batch {
        term: 2,
        records: vec![Record::RevisionFloor(1), Record::AuthEnabled(false)],
        ..Batch::default()
    };
    for command in program {
        match command {
            Command::Put(put) => {
                let location = batch.rows.len() as u64 + 1;
                let revision = location as i64 + 1;
                let version = Version {
                    mod_revision: revision,
                    create_revision: revision,
                    version: 1,
                    lease: 0,
                    location,
                    value_len: put.value.len() as u32,
                };
                let key = [&put.key[..], location.to_string().as_bytes()].concat().into();
                batch.rows.push(Row { sub: 0, key, version, value: put.value.clone() });
            }
            Command::LeaseGrant(grant) => {
                batch.records.push(Record::LeaseGranted { id: grant.id, ttl_seconds: 60 })
            }
            _ => {}
        }
    }
    batch
}

/// Creates a temporary directory, in memory if possible, for targets that write files at every run.
pub fn directory() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("a temporary directory")
}

/// Separates the two parts of an input.
const SEPARATOR: &[u8] = b"\n--\n";

pub fn join(first: impl AsRef<[u8]>, second: impl AsRef<[u8]>) -> Vec<u8> {
    [first.as_ref(), SEPARATOR, second.as_ref()].concat()
}

pub fn split(input: &[u8]) -> (&[u8], &[u8]) {
    let at = input.windows(SEPARATOR.len()).position(|window| window == SEPARATOR);
    at.map_or((input, &[]), |at| (&input[..at], &input[at + SEPARATOR.len()..]))
}
