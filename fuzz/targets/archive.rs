//! Fuzzes the tar file in a backup. The file must either be restored, or be refused with the data directory unchanged. Nothing
//! may be written outside that directory.
//!
//! This fuzz target corrects the header checksums and compresses the input itself. Otherwise every mutation would be refused for a
//! bad checksum or bad compression.

#![no_main]

use std::fs;
use std::io::{Read, Write};
use std::path::Path;

use controller::backup::Restore;
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use libfuzzer_sys::fuzz_target;
use worker::host::paths::{PathChoices, Paths};

const BACKUP: &[u8] = include_bytes!("../../conformance/fixtures/backup.tar.gz");
const SNAPSHOT: &[u8] = include_bytes!("../../conformance/fixtures/snapshot.db.gz");
const BLOCK: usize = 512;

fuzz_target!(init: fuzz::write_all([small_backup()]), |data: &[u8]| {
    restore(data);
});

/// Returns true if the archive was restored.
fn restore(tar: &[u8]) -> bool {
    let mut archive = GzEncoder::new(Vec::new(), Compression::none());
    for block in tar.chunks(BLOCK) {
        if block.len() == BLOCK && block[257..].starts_with(b"ustar") {
            let mut header = tar::Header::from_byte_slice(block).clone();
            header.set_cksum();
            archive.write_all(header.as_bytes()).expect("memory takes all");
        } else {
            archive.write_all(block).expect("memory takes all");
        }
    }
    let (archive, dir) = (archive.finish().expect("memory takes all"), fuzz::directory());
    let choices = PathChoices { data_dir: Some(dir.path().join("data")), ..PathChoices::default() };
    let paths = Paths::resolve(choices, false).expect("the directory is named");
    let prepared = Restore::prepare(&archive[..], &paths);
    let is_restored =
        prepared.map(|restore| restore.complete().expect("what was checked can be restored")).is_ok();
    assert_eq!(names(dir.path()), ["data"]);
    assert!(is_restored || names(&paths.data_dir) == ["run"]);
    is_restored
}

fn names(dir: &Path) -> Vec<std::ffi::OsString> {
    fs::read_dir(dir).expect("our own directory").flatten().map(|entry| entry.file_name()).collect()
}

/// Builds a backup with only the files that a restore checks, and a small snapshot.
fn small_backup() -> Vec<u8> {
    let mut small = tar::Builder::new(Vec::new());
    let mut backup = tar::Archive::new(GzDecoder::new(BACKUP));
    for mut entry in backup.entries().expect("an archive").flatten() {
        let (name, mut header) =
            (entry.path().expect("a name").display().to_string(), entry.header().clone());
        let mut content = Vec::new();
        if name == "etcd-snapshot.db" {
            GzDecoder::new(SNAPSHOT).read_to_end(&mut content).expect("a gzip file");
        } else if ["ca.", "/sa.", "k0s.yaml", "kube-proxy"].iter().any(|part| name.contains(part)) {
            entry.read_to_end(&mut content).expect("an archive");
        } else {
            continue;
        }
        header.set_size(content.len() as u64);
        small.append_data(&mut header, name, &content[..]).expect("memory takes all");
    }
    let small = small.into_inner().expect("memory takes all");
    assert!(restore(&small));
    small
}
