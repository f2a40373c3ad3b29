//! Random stores that are written, compacted, rewritten, cut off anywhere and opened again, beside a model that has every batch.

use super::*;
use crate::backend::rowfiles::{Opened, Receiver, WriteSpeed, lock, open};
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
    options: Options,
    database: PathBuf,
    log: Vec<Arc<Batch>>,
    /// The file of each batch, and its place there.
    places: Vec<(PathBuf, Range<u64>)>,
    files: Arc<RowFiles>,
    opened: Option<Opened>,
    /// The first location after the image that the next start reads.
    covered: Option<Location>,
}

impl Store {
    fn new(seed: u64, dir: &Path) -> Store {
        let options = Options { dir: dir.join("rows"), fsync: false, file_bytes: 3000 };
        let mut store = Store {
            random: StdRng::seed_from_u64(seed),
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

    fn batch(&mut self) -> Batch {
        let mut next = self.state().clone();
        let mut batch = Batch { term: 1, ..Batch::default() };
        if self.random.random_ratio(1, 6) {
            batch.records.push(Record::CompactRevision(
                self.random.random_range(next.compact_revision.max(1)..=next.revision),
            ));
            return batch;
        }
        let revision = next.revision + 1;
        for sub in 0..self.random.random_range(1..4) {
            let key = format!("key{}", self.random.random_range(0..KEYS));
            let old = next.get(key.as_bytes());
            let location = next.next_location;
            let value = "v".repeat(self.random.random_range(0..200));
            let (version, value) = match old {
                Some(_) if self.random.random_ratio(1, 3) => (0, String::new()),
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

    fn store(&mut self, batch: Arc<Batch>) {
        let Opened { writer, state, .. } = self.opened.as_mut().unwrap();
        writer.rotate(|| state.records()).unwrap();
        let (applied, start) = (Applied { index: state.index + 1, term: 1 }, writer.offset);
        writer.store(std::slice::from_ref(&batch), applied).unwrap();
        state.absorb(&batch);
        state.index += 1;
        self.places.truncate(state.index as usize - 1);
        self.places.push((writer.current.path.clone(), start..writer.offset));
    }

    fn compact(&mut self) {
        let covered = self.covered.unwrap_or(Location::MAX);
        let Opened { writer, state, .. } = self.opened.as_mut().unwrap();
        // A rewrite syncs what made rows dead, but without telling how far that is in the log.
        writer.syncer.ask(Request::Sync(writer.current.clone(), writer.commit));
        writer.syncer.wait();
        let garbage = Garbage { upto: state.compact_revision, covered, before: Location::MAX };
        while !state.collect(garbage, 1000, |locations| writer.remove(locations).unwrap()) {}
    }

    fn take_image(&mut self) {
        let Opened { writer, state, images } = self.opened.as_mut().unwrap();
        let image = images.store.write(state, &Default::default()).unwrap();
        writer.name_image(image).unwrap();
        images.store.adopt().unwrap();
        self.covered = Some(state.next_location);
    }

    /// Ends the process or the power at any moment: everything that was not synced may be lost, and the rest is found again.
    fn crash(&mut self) {
        let Opened { writer, state, .. } = self.opened.take().unwrap();
        writer.syncer.wait();
        let (synced, last) = (writer.synced(), state.index);
        drop(writer);
        let mut kept = last;
        if self.random.random_bool(0.5) && synced < last && synced > 0 {
            kept = self.random.random_range(synced..last);
            // The next batch is torn, and the files after it are not there yet.
            let (next, place) = &self.places[kept as usize];
            for (later, _) in self.places[kept as usize..].iter().filter(|(later, _)| later > next) {
                std::fs::remove_file(later).ok();
            }
            let torn = File::options().write(true).open(next).unwrap();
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

    /// Every key has the version and the value that the log says.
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
        for key in 0..KEYS {
            let key = format!("key{key}");
            let live = state.get(key.as_bytes());
            assert_eq!(live, expected.get(key.as_bytes()), "{key}");
            if let Some(live) = live {
                assert_eq!(RowReader::load(&*files, &[live]).unwrap(), [values[&live.location].clone()]);
            }
        }
        let scanned = files.scan(crate::rows::ScanFrom::Revision(state.revision), 100, 1 << 20).unwrap();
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
                2 => {
                    let Opened { writer, state, .. } = store.opened.as_mut().unwrap();
                    writer.set_garbage_apart(|| state.records()).unwrap();
                    writer.defragment().unwrap();
                }
                3..6 => store.compact(),
                _ => {
                    let batch = Arc::new(store.batch());
                    store.log.push(batch.clone());
                    store.store(batch);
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
        let batch = Arc::new(store.batch());
        store.log.push(batch.clone());
        store.store(batch);
    }
    let before = store.files.size().allocated;
    let revision = store.state().revision;
    let batch = Arc::new(Batch { records: vec![Record::CompactRevision(revision)], ..Batch::default() });
    store.log.push(batch.clone());
    store.store(batch);
    store.compact();
    let Opened { writer, state, .. } = store.opened.as_mut().unwrap();
    writer.set_garbage_apart(|| state.records()).unwrap();
    writer.defragment().unwrap();
    let after = store.files.size();
    assert!(after.allocated < before / 20 && after.in_use <= after.allocated, "{before}: {after:?}");
    store.check();
    let mut receiver = Receiver::begin(&store.options, WriteSpeed::Gentle).unwrap();
    let rows = store.files.scan(crate::rows::ScanFrom::Location(0), usize::MAX, usize::MAX).unwrap();
    receiver.add(&Batch { records: store.state().records(), ..Batch::default() }).unwrap();
    receiver.add(&Batch { rows, ..Batch::default() }).unwrap();
    receiver.finish(Applied { index: store.state().index, term: 1 }).unwrap();
    store.opened = None;
    receiver.replace().unwrap();
    store.open();
    store.check();
}
