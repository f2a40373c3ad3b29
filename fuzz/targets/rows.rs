//! Fuzzes a member's row files. They must open or be refused with a reason, and opened files must be readable to their end.
//! Nothing may panic.
//!
//! An input is the concatenation of the files. An input of even length gets correct header and record checksums, as
//! `docs/internals/formats/row-files.md` defines them. An input of odd length is left as it is, to represent damaged files.

#![no_main]

use std::fs;

use conformance::command::Command;
use crc32c::{crc32c, crc32c_append};
use kine_rs::backend::fuzzing::read_rows;
use kine_rs::backend::{Endpoint, RaftOptions, RaftStart};
use kine_rs::snapshot::RestoreError;
use libfuzzer_sys::fuzz_target;

const SEEDS: u64 = 8;
const MAGIC: &[u8] = b"kinerows";
const FILES_MAX: usize = 4;
const FILE_HEADER: usize = 64;
const RECORD_HEADER: usize = 9;

fuzz_target!(init: fuzz::write(SEEDS, files), |data: &[u8]| {
    let dir = fuzz::directory();
    let rows = dir.path().join("state.rows");
    fs::create_dir(&rows).expect("a new directory");
    let starts = (0..data.len()).filter(|at| data[*at..].starts_with(MAGIC)).take(FILES_MAX);
    let bounds: Vec<usize> = starts.chain([data.len()]).collect();
    for (sequence, bounds) in (1u64..).zip(bounds.windows(2)) {
        let mut file = data[bounds[0]..bounds[1]].to_vec();
        if data.len().is_multiple_of(2) {
            mend(&mut file);
        }
        fs::write(rows.join(format!("{sequence:016x}.rows")), file).expect("space for a small file");
    }
    if let Err(error) = read_rows(&dir.path().join("state.db")) {
        assert!(!error.to_string().is_empty());
    }
});

fn mend(file: &mut [u8]) {
    let Some((header, mut rest)) = file.split_at_mut_checked(FILE_HEADER) else { return };
    let (checksum, seed) = (crc32c(&header[..40]), crc32c(&header[16..24]));
    header[40..44].copy_from_slice(&checksum.to_le_bytes());
    while rest.len() >= RECORD_HEADER {
        let end = RECORD_HEADER + u32::from_le_bytes([rest[4], rest[5], rest[6], rest[7]]) as usize;
        let is_sealed = rest.windows(8).any(|bytes| bytes == b"kineseal");
        let Some((record, after)) = rest.split_at_mut_checked(end.next_multiple_of(8)) else { return };
        let checksum = crc32c_append(seed, &record[4..end]);
        record[..4].copy_from_slice(&checksum.to_le_bytes());
        // In a completed (sealed) file, stop at a commit record (kind 4), because the file's table of rows may follow that record.
        if is_sealed && record[8] == 4 {
            return;
        }
        rest = after;
    }
}

/// Returns the row files of a member that was restored with the puts and leases of these commands.
fn files(program: &[Command]) -> Vec<u8> {
    let (dir, batch) = (fuzz::directory(), fuzz::batch(program));
    let member =
        RaftOptions::new(&dir.path().join("state.db"), &dir.path().join("raft"), RaftStart::Existing);
    let created = Endpoint::Raft(Box::new(member)).create(|filler| {
        batch.rows.iter().try_for_each(|row| filler.row(row.into()))?;
        Ok::<_, RestoreError>(batch.records.iter().try_for_each(|record| filler.record(record.clone()))?)
    });
    created.expect("a new store");
    let file = |sequence: u64| fs::read(dir.path().join(format!("state.rows/{sequence:016x}.rows"))).ok();
    let bytes = (1..).map_while(file).flatten().collect();
    read_rows(&dir.path().join("state.db")).expect("the files are sound");
    bytes
}
