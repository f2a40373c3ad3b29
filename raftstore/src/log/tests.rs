//! Tests the log on files that a crash or damage can leave behind. The tests truncate the file at every length, drop every
//! sector, and damage every byte.

use super::*;
use crate::vfs::Disk;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

const OWNER: Owner = Owner { cluster: 1, member: 2 };
const SMALL: usize = 4096;

fn entry(index: u64, term: u64, payload: &[u8]) -> Record {
    Record { kind: Kind::Entry, term, index, payload: Bytes::copy_from_slice(payload) }
}

fn open(dir: &Path) -> Result<(Log<Disk>, Contents<fs::File>), OpenError> {
    Log::open_with(Disk::open(dir).unwrap(), OWNER, SMALL)
}

/// Index, term and payload of every entry.
fn entries(contents: &Contents<fs::File>) -> Vec<(u64, u64, Vec<u8>)> {
    let indexes = contents.start.index + 1..;
    let entries = indexes.zip(&contents.entries);
    entries.map(|(index, slot)| (index, slot.term, slot.place.read().unwrap().to_vec())).collect()
}

fn write_file(dir: &Path, bytes: &[u8]) {
    fs::write(dir.join(segment::name(1)), bytes).unwrap();
}

#[test]
fn entries_survive_reopening_and_newer_ones_replace_older_ones() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = open(dir.path()).unwrap();
    log.write(&[entry(1, 1, b"a"), entry(2, 1, b"b"), entry(3, 1, b"c")]).unwrap();
    log.write(&[entry(2, 2, b"B")]).unwrap();
    drop(log);
    let (mut log, contents) = open(dir.path()).unwrap();
    assert_eq!(entries(&contents), [(1, 1, b"a".to_vec()), (2, 2, b"B".to_vec())]);
    log.write(&[entry(3, 2, b"C")]).unwrap();
    assert_eq!(entries(&open(dir.path()).unwrap().1).len(), 3);
}

#[test]
fn released_files_are_used_again_and_their_old_records_stay_dead() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = open(dir.path()).unwrap();
    for index in 1..200 {
        log.write(&[entry(index, 1, &[7; 100])]).unwrap();
        if index % 20 == 0 {
            let start = Record { kind: Kind::Start, term: 1, index: index - 5, payload: Bytes::new() };
            log.write(&[start]).unwrap();
            log.release(index - 5).unwrap();
        }
        let (_, contents) = open(dir.path()).unwrap();
        assert_eq!(contents.start.index + contents.entries.len() as u64, index);
        assert!(entries(&contents).iter().all(|(_, _, payload)| payload == &[7; 100]));
    }
    assert!(fs::read_dir(dir.path()).unwrap().count() <= 3);
}

#[test]
fn zeros_go_ahead_of_small_batches_only_and_spare_every_record() {
    const FILE_BYTES: usize = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    write_file(dir.path(), &vec![0xff; FILE_BYTES]);
    let open = || Log::open_with(Disk::open(dir.path()).unwrap(), OWNER, FILE_BYTES).unwrap();
    let file = || fs::read(dir.path().join(segment::name(1))).unwrap();
    let mut expected = Vec::new();
    // Each round reopens the log. In the last round, the log outgrows the file.
    for (batches, bytes, ahead) in [(40, 5000, Some(0xff)), (40, 1000, Some(0)), (300, 3000, None)] {
        let (mut log, _) = open();
        for _ in 0..batches {
            let (index, payload) = (expected.len() as u64 + 1, vec![7; bytes]);
            log.write(&[entry(index, 1, &payload)]).unwrap();
            expected.push((index, 1, payload));
        }
        assert!(ahead.is_none_or(|byte| file()[log.offset + 8192] == byte), "batches of {bytes} bytes");
    }
    assert!(entries(&open().1) == expected);
    assert_eq!(file().len(), FILE_BYTES);
}

/// Writes two durable batches, and a third for the test to tear. Returns the file, the durable size, and the whole size.
fn three_batches(dir: &Path) -> (Vec<u8>, usize, usize) {
    let (mut log, _) = open(dir).unwrap();
    log.write(&[entry(1, 1, b"one"), entry(2, 1, &[2; 300])]).unwrap();
    log.write(&[entry(3, 1, b"three")]).unwrap();
    let durable = log.offset;
    log.write(&[entry(4, 1, &[4; 700]), entry(5, 1, b"five"), entry(6, 1, &[6; 600])]).unwrap();
    (fs::read(dir.join(segment::name(1))).unwrap(), durable, log.offset)
}

#[test]
fn a_batch_torn_at_any_byte_or_with_any_sectors_missing_leaves_the_durable_entries() {
    let dir = tempfile::tempdir().unwrap();
    let (file, durable, end) = three_batches(dir.path());
    let check = |image: &[u8]| {
        write_file(dir.path(), image);
        let (mut log, contents) = open(dir.path()).unwrap();
        let kept = entries(&contents);
        assert!((3..=6).contains(&kept.len()) && kept[2].2 == b"three");
        // The log can be written after the tail was cut off, and the records of the torn batch do not come back.
        let next = kept.len() as u64 + 1;
        log.write(&[entry(next, 2, b"next")]).unwrap();
        let again = entries(&open(dir.path()).unwrap().1);
        assert_eq!((again.len() as u64, &again.last().unwrap().2[..]), (next, &b"next"[..]));
    };
    for cut in durable..=end {
        let mut image = file.clone();
        image[cut..].fill(0);
        check(&image);
    }
    let sectors: Vec<usize> = (durable / 512..=end / 512).collect();
    for lost in 0..1 << sectors.len() {
        let mut image = file.clone();
        for (_, sector) in sectors.iter().enumerate().filter(|(bit, _)| lost & (1 << bit) != 0) {
            let range = (sector * 512).max(durable)..((sector + 1) * 512).min(image.len());
            image[range].fill(0);
        }
        check(&image);
    }
}

#[test]
fn every_damaged_byte_before_the_last_batch_is_reported_with_its_place() {
    let dir = tempfile::tempdir().unwrap();
    let (file, durable, _) = three_batches(dir.path());
    for at in segment::SEGMENT_HEADER_BYTES..durable {
        let mut image = file.clone();
        image[at] ^= 0x10;
        write_file(dir.path(), &image);
        let (_, contents) = open(dir.path()).unwrap();
        match &contents.hole {
            Some(hole) => assert!(hole.damage.offset as usize <= at, "byte {at}: {}", hole.damage),
            // Damage to the padding after a record is harmless.
            None => assert_eq!(entries(&contents).len(), 6, "byte {at}"),
        }
    }
}

#[test]
fn a_damaged_header_is_written_again() {
    let dir = tempfile::tempdir().unwrap();
    let (mut file, ..) = three_batches(dir.path());
    file[20] ^= 1;
    write_file(dir.path(), &file);
    assert_eq!(entries(&open(dir.path()).unwrap().1).len(), 6);
    assert_eq!(owner(&Disk::open(dir.path()).unwrap()).unwrap(), Some(OWNER));
}

#[test]
fn the_end_of_a_full_file_can_not_go_missing_unnoticed() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = open(dir.path()).unwrap();
    for index in 1..60 {
        log.write(&[entry(index, 1, &[1; 100])]).unwrap();
    }
    let path = dir.path().join(segment::name(1));
    let mut first = fs::read(&path).unwrap();
    first[3800..].fill(0);
    fs::write(path, first).unwrap();
    assert!(open(dir.path()).unwrap().1.hole.is_some_and(|hole| !hole.repairable));
}

/// A disk that can be full. While it is full, creating a file fails, and a write fails after half of its bytes.
#[derive(Clone)]
struct SmallDisk {
    disk: Disk,
    is_full: Arc<AtomicBool>,
}

struct SmallFile(fs::File, Arc<AtomicBool>);

fn check_space(is_full: &AtomicBool) -> io::Result<()> {
    if is_full.load(Ordering::Relaxed) { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
}

impl Vfs for SmallDisk {
    type File = SmallFile;

    fn create(&self, name: &str, bytes: u64) -> io::Result<SmallFile> {
        let file = self.disk.create(name, bytes)?;
        check_space(&self.is_full)?;
        Ok(SmallFile(file, Arc::clone(&self.is_full)))
    }

    fn open(&self, name: &str) -> io::Result<SmallFile> {
        Ok(SmallFile(self.disk.open(name)?, Arc::clone(&self.is_full)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        self.disk.names()
    }

    fn sync_names(&self) -> io::Result<()> {
        self.disk.sync_names()
    }

    fn describe(&self, name: &str) -> String {
        self.disk.describe(name)
    }
}

impl VfsFile for SmallFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        VfsFile::read_at(&self.0, offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        VfsFile::write_at(&self.0, offset, &bytes[..bytes.len() / 2])?;
        check_space(&self.1)?;
        VfsFile::write_at(&self.0, offset, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }

    fn length(&self) -> io::Result<u64> {
        self.0.length()
    }
}

#[test]
fn a_batch_for_which_there_was_no_space_is_written_later() {
    let dir = tempfile::tempdir().unwrap();
    let disk = SmallDisk { disk: Disk::open(dir.path()).unwrap(), is_full: Arc::default() };
    let (mut log, _) = Log::open_with(disk.clone(), OWNER, SMALL).unwrap();
    let payload = |index| vec![index as u8; 100];
    // The first attempt at each batch finds the disk full, also for a batch that begins a new file.
    for index in 1..100 {
        let batch = [entry(index, 1, &payload(index))];
        disk.is_full.store(true, Ordering::Relaxed);
        let error = log.write(&batch).map(drop).unwrap_err();
        assert!(is_temporary(&error), "{error}");
        // A crash would lose this batch only.
        assert_eq!(open(dir.path()).unwrap().1.entries.len() as u64, index - 1);
        disk.is_full.store(false, Ordering::Relaxed);
        log.write(&batch).unwrap();
    }
    let expected: Vec<_> = (1..100).map(|index| (index, 1, payload(index))).collect();
    assert_eq!(entries(&open(dir.path()).unwrap().1), expected);
}

#[test]
fn a_damaged_vote_is_reported_unless_there_is_a_newer_one() {
    let dir = tempfile::tempdir().unwrap();
    let record =
        |kind, term, payload: &'static [u8]| Record { kind, term, index: 0, payload: payload.into() };
    let vote = |term| record(Kind::Vote, term, &[1; 8]);
    let (mut log, _) = open(dir.path()).unwrap();
    log.write(&[record(Kind::Reset, 0, b"members"), vote(1), entry(1, 1, b"a")]).unwrap();
    let damaged = log.offset + 30;
    log.write(&[vote(2)]).unwrap();
    log.write(&[entry(2, 2, b"b")]).unwrap();
    let flip = || {
        let mut bytes = fs::read(dir.path().join(segment::name(1))).unwrap();
        bytes[damaged] ^= 1;
        write_file(dir.path(), &bytes);
    };
    flip();
    assert!(open(dir.path()).unwrap().1.hole.is_some_and(|hole| !hole.repairable));
    flip();
    log.write(&[vote(3)]).unwrap();
    flip();
    assert!(open(dir.path()).unwrap().1.hole.is_none());
}

#[test]
fn a_damaged_start_whose_files_are_gone_is_reported_as_damage() {
    let dir = tempfile::tempdir().unwrap();
    let record = |kind, index| Record { kind, term: 1, index, payload: Bytes::from_static(&[1; 8]) };
    let (mut log, _) = open(dir.path()).unwrap();
    for index in 1..=40 {
        log.write(&[entry(index, 1, &[7; 100])]).unwrap();
    }
    log.write(&[record(Kind::Start, 5)]).unwrap();
    let damaged = log.offset as u64;
    log.write(&[record(Kind::Start, 35), record(Kind::Vote, 40)]).unwrap();
    log.release(35).unwrap();
    log.write(&[entry(41, 1, b"last")]).unwrap();
    log.current().file.write_at(damaged, b"damage").unwrap();
    let hole = open(dir.path()).unwrap().1.hole.expect("entries are missing");
    assert_eq!((hole.damage.offset, hole.repairable), (damaged, false));
}

#[test]
fn an_entry_that_was_replaced_does_not_come_back_where_the_newer_one_is_damaged() {
    // Damage only the payload first, and then the header too.
    for before in [0, record::HEADER_BYTES] {
        let dir = tempfile::tempdir().unwrap();
        let (mut log, _) = open(dir.path()).unwrap();
        let reset = Record { kind: Kind::Reset, term: 1, index: 0, payload: Bytes::from_static(b"members") };
        log.write(&[reset, entry(1, 1, b"a"), entry(2, 1, b"old"), entry(3, 1, b"old")]).unwrap();
        log.write(&[entry(2, 2, b"a payload on a bad sector"), entry(3, 2, b"c")]).unwrap();
        log.write(&[Record { kind: Kind::Vote, term: 2, index: 3, payload: Bytes::from(vec![0; 8]) }])
            .unwrap();
        drop(log);
        let mut bytes = fs::read(dir.path().join(segment::name(1))).unwrap();
        let payload = bytes.windows(9).position(|bytes| bytes == b"a payload").unwrap();
        bytes[payload - before..payload + 9].fill(0xff);
        write_file(dir.path(), &bytes);
        let (_, contents) = open(dir.path()).unwrap();
        let hole = contents.hole.as_ref().expect("an entry is missing");
        let kept = hole.entries.iter().take((hole.goes_on - hole.first) as usize).chain(&contents.entries);
        let old = kept.filter(|slot| *slot.place.read().unwrap() == b"old"[..]).count();
        assert!(old == 0 || !hole.repairable, "{before}");
    }
}
