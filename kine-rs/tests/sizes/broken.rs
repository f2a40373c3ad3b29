//! Tests of a broken index, and of the damage that it can leave on disk.

use kine_rs::backend::{Endpoint, OpenError, Opened, RaftOptions, found_alone};
use kine_rs::batch::{Batch, Record, Row, Version};
use kine_rs::mvcc::State;
use kine_rs::mvcc::range::{RangeError, read_revision};
use kine_rs::mvcc::tree::Tree;
use std::path::Path;
use std::process::Command;

/// Two keys that were written twice, as (key, revision, create revision, version). Revision 3 is compacted.
const ROWS: [(&str, i64, i64, i64); 4] = [("a", 2, 2, 1), ("b", 3, 3, 1), ("a", 4, 2, 2), ("b", 5, 3, 2)];
const COMPACTED: Record = Record::CompactRevision(3);

fn rows() -> Vec<Row> {
    let row = |(location, (key, mod_revision, create_revision, version)): (u64, (&'static str, _, _, _))| {
        let version = Version { mod_revision, create_revision, version, location, value_len: 1, lease: 0 };
        Row { sub: 0, key: key.into(), version, value: "v".into() }
    };
    (1..).zip(ROWS).map(row).collect()
}

fn sqlite(dir: &Path) -> Endpoint {
    Endpoint::sqlite(dir.join("state.db"))
}

fn raft(dir: &Path) -> Endpoint {
    let start = found_alone("alone".into(), "http://127.0.0.1:2380", "");
    Endpoint::Raft(Box::new(RaftOptions::in_data_dir(dir, start)))
}

fn create(endpoint: &Endpoint, rows: &[Row]) -> Opened {
    let created: Result<(), OpenError> = endpoint.create(|filler| {
        rows.iter().try_for_each(|row| filler.row(row.into()))?;
        filler.record(COMPACTED)
    });
    created.unwrap();
    endpoint.open().unwrap()
}

/// Saves this state as the index image (the saved copy of the index), so that the next start loads it.
fn leave_image(mut opened: Opened, state: &State) {
    let mut images = opened.images.take().expect("a store in files").store;
    opened.storage.name_image(images.write(state, &Default::default()).unwrap()).unwrap();
    images.adopt().unwrap();
}

fn has_image(opened: &Opened) -> bool {
    opened.images.as_ref().is_some_and(|images| images.covered.is_some())
}

#[test]
fn revisions_for_which_rows_are_missing_count_as_compacted() {
    crate::random();
    for endpoint in [sqlite, raft] {
        let dir = tempfile::tempdir().unwrap();
        let endpoint = endpoint(dir.path());
        drop(create(&endpoint, &rows()[1..]));
        for _start in 0..2 {
            let opened = endpoint.open().unwrap();
            let state = opened.state.clone();
            assert!(matches!(read_revision::<()>(&state, 3), Err(RangeError::Compacted { .. })));
            assert_eq!(read_revision::<()>(&state, 4).unwrap(), 4);
            assert_eq!(state.get_at(b"b", 4).map(|old| old.mod_revision), Some(3));
            assert_eq!((state.keys(), state.check()), (2, Ok(())));
            leave_image(opened, &state);
        }
    }
}

#[test]
fn an_image_with_a_past_version_under_another_key_is_not_used() {
    crate::random();
    for endpoint in [sqlite, raft] {
        let dir = tempfile::tempdir().unwrap();
        let endpoint = endpoint(dir.path());
        let opened = create(&endpoint, &rows());
        // The live keys are correct, so the check that compares a sample of live keys with their rows finds nothing.
        let (mut wrong, [old, rest @ ..]) = (State::default(), <[Row; 4]>::try_from(rows()).unwrap());
        wrong.put(b"c", &old.version);
        wrong.delete(b"c", 4, 0);
        wrong.absorb(&Batch { rows: rest.into(), records: vec![COMPACTED], ..Batch::default() });
        leave_image(opened, &wrong);
        let opened = endpoint.open().unwrap();
        assert!(!has_image(&opened));
        assert_eq!((opened.state.compact_revision, opened.state.get_at(b"a", 3)), (3, Some(old.version)));
    }
}

#[test]
fn a_broken_invariant_is_named_and_the_next_start_reads_all_rows() {
    const DIR: &str = "K0S_TEST_BROKEN_STORE";
    crate::random();
    if let Some(dir) = std::env::var_os(DIR) {
        // This is the child process that the test has started from its own executable.
        assert!(has_image(&raft(Path::new(&dir)).open().unwrap()));
        Tree::from_sorted([("b", ()), ("a", ())].into_iter());
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let opened = create(&raft(dir.path()), &rows());
    let state = opened.state.clone();
    leave_image(opened, &state);
    let mut process = Command::new(std::env::current_exe().unwrap());
    let test = "broken::a_broken_invariant_is_named_and_the_next_start_reads_all_rows";
    let output = process.args(["--exact", test, "--nocapture"]).env(DIR, dir.path()).output().unwrap();
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(
        log.contains("broken invariant: the keys of a leaf of the index must be in ascending order"),
        "{log}"
    );
    assert_eq!(output.status.code(), Some(1));
    let opened = raft(dir.path()).open().unwrap();
    assert!(!has_image(&opened));
    assert_eq!(opened.state.keys(), 2);
}
