//! Writes, compacts, rewrites, truncates and reopens random stores, and compares them with a model that has every batch.

use super::*;
use crate::backend::raft::rowfiles::{Opened, Receiver, WriteSpeed, lock, open};
use crate::batch::Row;
use crate::mvcc::Garbage;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::ops::Range;
use std::path::{Path, PathBuf};

const KEYS: u32 = 30;
const SEEDS: u64 = 20;
const STEPS: usize = 150;

/// A store, and the log that it follows.
struct Store {
    random: StdRng,
    /// Number of distinct keys.
    keys: u32,
    options: Options,
    database: PathBuf,
    log: Vec<Arc<Batch>>,
    /// The file and the byte range of each batch.
    places: Vec<(PathBuf, Range<u64>)>,
    files: Arc<RowFiles>,
    opened: Option<Opened>,
    /// The next start reads a saved copy of the key index. This is the location of the first row that the copy does not cover.
    covered: Option<Location>,
}

impl Store {
    fn new(seed: u64, dir: &Path) -> Store {
        let options = Options { dir: dir.join("rows"), fsync: false, file_bytes: 3000 };
        let mut store = Store {
            random: StdRng::seed_from_u64(seed),
            keys: KEYS,
            database: dir.join("state.db"),
            options,
            log: Vec::new(),
            places: Vec::new(),
            files: Arc::default(),
            opened: None,
            covered: None,
        };
        store.open();
        store
    }

    fn open(&mut self) {
        let opened =
            open(&self.options, &self.database, self.files.clone(), lock(&self.options.dir).unwrap(), 0)
                .unwrap();
        self.covered = opened.images.covered;
        self.opened = Some(opened);
    }

    fn state(&mut self) -> &mut State {
        &mut self.opened.as_mut().unwrap().state
    }

    /// A compaction, or a few changes of any keys.
    fn batch(&mut self) -> Batch {
        if self.random.random_ratio(1, 6) {
            let State { compact_revision, revision, .. } = *self.state();
            let compacted = self.random.random_range(compact_revision.max(1)..=revision);
            return Batch { term: 1, records: vec![Record::CompactRevision(compacted)], ..Batch::default() };
        }
        let count = self.random.random_range(1..4);
        let change = |_| (self.random.random_range(0..self.keys), self.random.random_ratio(1, 3));
        let changes: Vec<(u32, bool)> = (0..count).map(change).collect();
        self.changes(changes)
    }

    /// Builds one revision from pairs of a key and a flag. A key is deleted if its flag is set and it exists. Otherwise it is
    /// written.
    fn changes(&mut self, changes: impl IntoIterator<Item = (u32, bool)>) -> Batch {
        let mut next = self.state().clone();
        let mut batch = Batch { term: 1, ..Batch::default() };
        let revision = next.revision + 1;
        for (sub, (key, deletes)) in (0..).zip(changes) {
            let key = format!("key{key}");
            let old = next.get(key.as_bytes());
            let location = next.next_location;
            let value = "v".repeat(self.random.random_range(0..200));
            let (version, value) = match old {
                Some(_) if deletes => (0, String::new()),
                _ => (old.map_or(1, |old| old.version + 1), value),
            };
            let version = Version {
                mod_revision: revision,
                create_revision: old.map_or(revision, |old| old.create_revision),
                version,
                lease: 0,
                location,
                value_len: value.len() as u32,
            };
            let row = Row { sub, key: key.into(), version, value: value.into() };
            next.absorb(&Batch { rows: vec![row.clone()], ..Batch::default() });
            batch.rows.push(row);
        }
        batch
    }

    /// Adds a batch to the log, and stores it.
    fn append(&mut self, batch: Batch) {
        let batch = Arc::new(batch);
        self.log.push(batch.clone());
        self.store(batch);
    }

    fn compact_all(&mut self) {
        let revision = self.state().revision;
        self.append(Batch { records: vec![Record::CompactRevision(revision)], ..Batch::default() });
        self.compact();
    }

    fn defragment(&mut self) {
        let Opened { writer, state, .. } = self.opened.as_mut().unwrap();
        writer.set_garbage_apart(|| state.records()).unwrap();
        writer.defragment().unwrap();
    }

    fn store(&mut self, batch: Arc<Batch>) {
        let Opened { writer, state, .. } = self.opened.as_mut().unwrap();
        writer.rotate(|| state.records()).unwrap();
        let (applied, start) = (Applied { index: state.index + 1, term: 1 }, writer.offset);
        writer.store(std::slice::from_ref(&batch), applied, None).unwrap();
        state.absorb(&batch);
        state.index += 1;
        self.places.truncate(state.index as usize - 1);
        self.places.push((writer.current.path.clone(), start..writer.offset));
    }

    fn compact(&mut self) {
        let covered = self.covered.unwrap_or(Location::MAX);
        let Opened { writer, state, .. } = self.opened.as_mut().unwrap();
        // Sync explicitly. A rewrite also syncs the records that made rows dead, but does not advance `synced`.
        writer.syncer.ask(Request::Sync(writer.current.clone(), writer.commit));
        writer.syncer.wait();
        let garbage = Garbage { upto: state.compact_revision, covered, before: Location::MAX };
        while !state.collect(garbage, 1000, |locations| writer.remove(locations).unwrap()) {}
    }

    fn take_image(&mut self) {
        let Opened { writer, state, images, .. } = self.opened.as_mut().unwrap();
        let image = images.store.write(state, &Default::default()).unwrap();
        writer.name_image(image).unwrap();
        images.store.adopt().unwrap();
        self.covered = Some(state.next_location);
    }

    /// Simulates a crash or a power cut, in which unsynced data may be lost. Then reopens the store and replays the lost
    /// batches.
    fn crash(&mut self) {
        let Opened { writer, state, .. } = self.opened.take().unwrap();
        writer.syncer.wait();
        let (synced, last) = (writer.synced(), state.index);
        drop(writer);
        let mut kept = last;
        if self.random.random_bool(0.5) && synced < last && synced > 0 {
            kept = self.random.random_range(synced..last);
            // The next batch is only partly written, and the later files do not exist yet.
            let (next, place) = &self.places[kept as usize];
            for (later, _) in self.places[kept as usize..].iter().filter(|(later, _)| later > next) {
                std::fs::remove_file(later).ok();
            }
            let torn = std::fs::File::options().write(true).open(next).unwrap();
            torn.set_len(self.random.random_range(place.clone())).unwrap();
        }
        if self.random.random_bool(0.3) {
            std::fs::remove_file(self.options.dir.join("index")).ok();
        }
        self.open();
        let found = self.state().index;
        assert!(found >= kept, "found {found} of {last}, {kept} were durable");
        self.check();
        let missing = self.log[found as usize..].to_vec();
        missing.into_iter().for_each(|batch| self.store(batch));
    }

    /// Checks that every key has the version and the value that the log implies.
    fn check(&mut self) {
        let files = self.files.clone();
        let state = self.state().clone();
        let mut expected = State::default();
        let mut values = std::collections::HashMap::new();
        for batch in &self.log[..state.index as usize] {
            expected.absorb(batch);
            values.extend(batch.rows.iter().map(|row| (row.version.location, row.value.clone())));
        }
        assert_eq!((state.keys(), state.revision), (expected.keys(), expected.revision));
        assert_eq!(state.compact_revision, expected.compact_revision);
        assert_eq!(state.check(), Ok(()));
        let segments = files.read().clone();
        assert!(segments.is_sorted_by_key(|segment| segment.header.first));
        segments.iter().for_each(|segment| assert_eq!(segment.read(|table| table.check()), Ok(())));
        let mut kept = Vec::new();
        state.kept(|_, version| kept.push(*version));
        assert_eq!(kept.len() as u64, expected.kept_rows());
        let loaded = RowReader::load(&*files, &kept).unwrap();
        assert!(kept.iter().map(|version| &values[&version.location]).eq(&loaded));
        for key in 0..self.keys {
            let key = format!("key{key}");
            let live = state.get(key.as_bytes());
            assert_eq!(live, expected.get(key.as_bytes()), "{key}");
            if let Some(live) = live {
                assert_eq!(RowReader::load(&*files, &[live]).unwrap(), [values[&live.location].clone()]);
            }
        }
        let scanned =
            files.scan(crate::backend::interface::ScanFrom::Revision(state.revision), 100, 1 << 20).unwrap();
        assert!(scanned.iter().all(|row| row.version.mod_revision == state.revision), "{scanned:?}");
    }
}

#[test]
fn stored_rows_are_found_after_any_crash_and_nothing_deleted_comes_back() {
    for seed in 0..SEEDS {
        let dir = tempfile::tempdir().unwrap();
        let mut store = Store::new(seed, dir.path());
        for _ in 0..STEPS {
            match store.random.random_range(0..20) {
                0 => store.crash(),
                1 => store.take_image(),
                2 => store.defragment(),
                3..6 => store.compact(),
                _ => {
                    let batch = store.batch();
                    store.append(batch);
                }
            }
        }
        store.check();
        store.crash();
    }
}

#[test]
fn a_lack_of_file_descriptors_is_no_reason_to_stop() {
    for reason in [libc::EMFILE, libc::ENFILE, libc::ENOSPC, libc::EDQUOT] {
        assert!(matches!(failed(io::Error::from_raw_os_error(reason)), CommitError::Full), "{reason}");
    }
    assert!(matches!(failed(io::Error::from_raw_os_error(libc::EIO)), CommitError::Fatal(_)));
}

#[test]
fn space_of_dead_rows_is_given_back_and_a_received_store_takes_the_place() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::new(1, dir.path());
    for _ in 0..2000 {
        let batch = store.batch();
        store.append(batch);
    }
    let before = store.files.size().allocated;
    store.compact_all();
    store.defragment();
    let after = store.files.size();
    assert!(after.allocated < before / 20 && after.in_use <= after.allocated, "{before}: {after:?}");
    store.check();
    let mut receiver = Receiver::begin(&store.options, WriteSpeed::Gentle).unwrap();
    let rows =
        store.files.scan(crate::backend::interface::ScanFrom::Location(0), usize::MAX, usize::MAX).unwrap();
    receiver.add(&Batch { records: store.state().records(), ..Batch::default() }).unwrap();
    receiver.add(&Batch { rows, ..Batch::default() }).unwrap();
    receiver.finish(Applied { index: store.state().index, term: 1 }).unwrap();
    store.opened = None;
    receiver.replace().unwrap();
    store.open();
    store.check();
}

#[test]
fn files_that_die_slowly_are_rewritten_before_they_are_half_dead() {
    const OLD_KEYS: u32 = 2000;
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store { keys: OLD_KEYS, ..Store::new(1, dir.path()) };
    let write = |store: &mut Store, key| {
        let batch = store.changes([(key, false)]);
        store.append(batch);
    };
    (0..OLD_KEYS).for_each(|key| write(&mut store, key));
    // Overwrite every third key, so that a third of each old file is dead. Afterwards only one key changes.
    (0..OLD_KEYS).step_by(3).for_each(|key| write(&mut store, key));
    testkit::wait::until("the old files to be less than an eighth dead", || {
        (0..100).for_each(|_| write(&mut store, 0));
        store.compact_all();
        store.opened.as_ref().unwrap().writer.rewriter.ask();
        let files = store.files.read().clone();
        let old = files.iter().filter(|segment| segment.header.first < OLD_KEYS.into());
        let dead: u64 = old.map(|segment| segment.read(|table| table.usage.dead_values)).sum();
        (dead < store.files.size().allocated / 8).then_some(())
    });
    store.crash();
}

#[test]
fn hundreds_of_files_survive_runs_of_writes_and_deletions() {
    const RUN_KEYS: u32 = 6000;
    for seed in 0..2 {
        let dir = tempfile::tempdir().unwrap();
        let mut store = Store { keys: RUN_KEYS, ..Store::new(seed, dir.path()) };
        let (mut most, mut fewest_after) = (0, usize::MAX);
        for step in 0..16 {
            let first = store.random.random_range(0..RUN_KEYS - 1000);
            let (run, deletes) = match step % 8 {
                0 => (0..RUN_KEYS, false),
                6 => (0..RUN_KEYS - 3, true),
                _ => (first..first + 1000, store.random.random_bool(0.5)),
            };
            let is_changed =
                |key: &u32| !deletes || store.state().get(format!("key{key}").as_bytes()).is_some();
            for keys in run.filter(is_changed).collect::<Vec<_>>().chunks(20) {
                let batch = store.changes(keys.iter().map(|key| (*key, deletes)));
                store.append(batch);
            }
            most = most.max(store.files.read().len());
            match store.random.random_range(0..4) {
                _ if step % 8 == 6 => {
                    store.take_image();
                    store.compact_all();
                    store.defragment();
                    fewest_after = fewest_after.min(store.files.read().len());
                    store.crash();
                }
                0 => store.crash(),
                1 => store.take_image(),
                _ => store.compact_all(),
            }
        }
        store.crash();
        assert!(most >= 200 && fewest_after <= 5, "seed {seed}: {most} files, then {fewest_after}");
    }
}

#[test]
fn leases_alone_neither_fill_files_that_stay_nor_begin_a_file_for_each_batch() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::new(1, dir.path());
    let grant =
        |id| Batch { records: vec![Record::LeaseGranted { id, ttl_seconds: 60 }], ..Batch::default() };
    (1..=1000).for_each(|id| store.append(grant(id)));
    let current = store.opened.as_ref().unwrap().writer.current.clone();
    assert!(current.read(|table| table.end) > 5 * store.options.file_bytes, "the leases fill several files");
    assert!((10..50).contains(&current.header.sequence), "{}", current.header.sequence);
    store.defragment();
    assert_eq!(store.files.read().len(), 1);
    store.crash();
    assert_eq!(store.state().lease_ids().len(), 1000);
}

#[test]
fn rows_whose_locations_are_more_than_32_bits_apart_never_share_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::new(1, dir.path());
    let far = u64::from(u32::MAX);
    let mut receiver = Receiver::begin(&store.options, WriteSpeed::Gentle).unwrap();
    for first in [1, far - 2, far + 3, 2 * far, 1 << 56] {
        store.state().next_location = first;
        for keys in [[0, 1], [0, 1]] {
            let batch = store.changes(keys.map(|key| (key + (first % 13) as u32 * 2, false)));
            receiver.add(&batch).unwrap();
            store.state().absorb(&batch);
            store.log.push(Arc::new(batch));
        }
    }
    receiver.finish(Applied { index: store.log.len() as u64, term: 1 }).unwrap();
    store.opened = None;
    receiver.replace().unwrap();
    store.open();
    store.check();
    store.compact_all();
    store.defragment();
    assert!(store.files.read().len() >= 4);
    store.opened = None;
    store.open();
    store.check();
}
