//! A model test that simulates a year of a backup target in memory. After each step, it restores every state that the backups
//! must be able to restore.
//!
//! It uses the real code for names, ownership, the schedule, retention, the choice of files and the replay. The datastore is
//! modelled as a chain of random states, in which each change names the state before it. Set `K0S_TEST_SEED` to repeat a run.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use proto::mvccpb::{Event, KeyValue};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::catalog::{Catalog, Choice, Detail};
use super::changes::Revision;
use super::lineage::Lineage;
use super::names::{self, ARCHIVE, Archive, Changes, FILES, Link, PINS};
use super::ownership::{Candidate, Refusal};
use super::record::{BackupRecord, Restored, Saved};
use super::retention::Retention;
use super::route::Point;
use super::{archiver, new_life, reader};
use crate::config::{BackupSpec, Keep};

const CLUSTER: &str = "c0ffee00";
const DAY: Duration = Duration::from_hours(24);
const WINDOW: Duration = Duration::from_hours(4 * 24);
const COUNT: usize = 4;

/// The result of a restore.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct State {
    revision: i64,
    data: i64,
    files: u32,
}

#[derive(Default)]
struct Content {
    state: State,
    revisions: Vec<Revision>,
    key: u32,
}

#[derive(Clone, Default)]
struct Cluster {
    state: State,
    /// The changes that are not compacted yet. The model reuses two fields of `KeyValue`: `lease` holds the data before a change, and
    /// `version` holds the data after it.
    log: Vec<KeyValue>,
    record: BackupRecord,
    machine: u64,
    key: u32,
    clock_error: SignedDuration,
    /// The series of backups that the running process is writing, and the last revision that the process has uploaded.
    term: Option<(Link, i64)>,
    uptime: Duration,
}

#[derive(Debug, Clone)]
struct Promise {
    made: Timestamp,
    clock: Timestamp,
    series: String,
    state: State,
    archive: Option<String>,
}

struct World {
    random: StdRng,
    now: Timestamp,
    keep: Keep,
    is_continuous: bool,
    target: BTreeMap<String, Content>,
    promises: Vec<Promise>,
    /// The start and end time of each series of backups, by the clock of the machine that wrote it.
    spans: BTreeMap<String, (Timestamp, Timestamp)>,
    pinned: Option<Promise>,
    seen_by_clients: i64,
}

impl World {
    fn catalog(&self, detail: Detail) -> Catalog {
        Catalog::of(self.target.keys().cloned(), detail)
    }

    fn lineage(&self) -> Lineage {
        self.catalog(Detail::Outline).clusters.remove(CLUSTER).unwrap_or_default()
    }

    /// Lets time pass, and returns the cluster's clock.
    fn pass(&mut self, cluster: &mut Cluster, time: Duration) -> Timestamp {
        self.now += time;
        cluster.uptime += time;
        let clock = self.now + cluster.clock_error;
        if let Some((link, _)) = &cluster.term {
            self.spans.insert(link.series.clone(), (link.time, clock));
        }
        clock
    }

    fn write(&mut self, cluster: &mut Cluster) {
        let lease = cluster.state.data;
        let version = self.random.random();
        let mod_revision = cluster.state.revision + 1;
        cluster.log.push(KeyValue { lease, version, mod_revision, ..KeyValue::default() });
        cluster.state = State { revision: mod_revision, data: version, ..cluster.state };
        self.seen_by_clients = self.seen_by_clients.max(mod_revision);
    }

    fn begin(&mut self, cluster: &mut Cluster) -> Result<(), Refusal> {
        let lineage = self.lineage();
        let machine = format!("{:016x}", cluster.machine);
        let was_writing = cluster.term.take().is_some();
        let time = self.pass(cluster, Duration::from_secs(1));
        let revision = cluster.state.revision;
        let next =
            Candidate { record: &cluster.record, target: "t", machine: &machine, revision, was_writing }
                .succeed(&lineage, false)?;
        let after = next
            .after
            .filter(|(file, _)| cluster.log.iter().any(|change| change.version.to_string() == file.tail));
        let (sent, shared) = after.map_or((revision, 0), |(file, shared)| (file.last, shared));
        cluster.uptime = cluster.uptime.max(lineage.uptime());
        let series = names::series(CLUSTER, next.number, self.random.random());
        let link = Link {
            series: series.clone(),
            kind: next.kind,
            parent: next.parent,
            shared,
            time,
            uptime: cluster.uptime,
            machine,
        };
        self.target.insert(link.name(), Content::default());
        cluster.record.pending.clone_from(&series);
        cluster.record.confirm(&series, "t");
        cluster.term = Some((link, sent));
        Ok(())
    }

    fn put_archive(&mut self, cluster: &mut Cluster, prefix: &str) -> Promise {
        self.write(cluster);
        let clock = self.pass(cluster, Duration::from_secs(1));
        let series = cluster.record.series.clone();
        let state = cluster.state;
        let name = Archive::name(prefix, clock, &series, state.revision, &[0; 8], true);
        self.target.insert(name.clone(), Content { state, key: cluster.key, ..Content::default() });
        Promise { made: self.now, clock, series, state, archive: Some(name) }
    }

    /// Takes an archive if one is due.
    fn archive(&mut self, cluster: &mut Cluster) -> Option<Promise> {
        let files = cluster.state.files.to_string();
        let recipients = cluster.key.to_string();
        let saved = &cluster.record.saved;
        let schedule = (&"@every 1d".parse().unwrap(), self.is_continuous);
        let due = archiver::next_due(&self.lineage(), saved, schedule, self.now + cluster.clock_error);
        if due.is_some() && saved.recipients == recipients && (self.is_continuous || saved.files == files) {
            return None;
        }
        let promise = self.put_archive(cluster, ARCHIVE);
        cluster.record.saved = Saved {
            name: promise.archive.clone()?,
            revision: promise.state.revision,
            files,
            recipients,
            ..Saved::default()
        };
        Some(promise)
    }

    /// Uploads the controller's files and one file of changes. Returns the states that must now be restorable, starting at the
    /// revision of the uploaded files.
    fn send(&mut self, cluster: &mut Cluster) -> Vec<Promise> {
        if !self.is_continuous {
            return Vec::new();
        }
        let files = self.put_archive(cluster, FILES);
        self.write(cluster);
        let sent = std::mem::replace(&mut cluster.term.as_mut().unwrap().1, cluster.state.revision);
        cluster.log.retain(|change| change.mod_revision > sent);
        let mut revisions = Vec::new();
        let mut promises = Vec::new();
        for change in cluster.log.clone() {
            let clock = self.pass(cluster, Duration::from_secs(1));
            let state = State { revision: change.mod_revision, data: change.version, ..cluster.state };
            promises.extend((state.revision >= files.state.revision).then(|| Promise {
                clock,
                state,
                archive: None,
                ..files.clone()
            }));
            let events = vec![Event { kv: Some(change), ..Event::default() }];
            revisions.push(Revision { milliseconds: clock.as_millisecond(), events, ..Revision::default() });
        }
        let Promise { clock, series, state, .. } = promises.last().unwrap();
        let name =
            Changes::name(series, (sent + 1, state.revision), *clock, &state.data.to_string(), &[0; 8], true);
        self.target.insert(name, Content { revisions, key: cluster.key, ..Content::default() });
        promises
    }

    fn prune(&mut self, cluster: &Cluster) {
        let outline = self.catalog(Detail::Outline);
        let settings =
            BackupSpec { keep: self.keep, keep_weekly: 3, keep_monthly: 3, ..BackupSpec::default() };
        let retention = Retention {
            settings: &settings,
            pins: &outline.pins,
            now: self.now + cluster.clock_error,
            uptime: cluster.uptime,
        };
        let expired = retention.expired(&outline.clusters[CLUSTER], &cluster.record.saved.name);
        let is_old = |name: &String| {
            Changes::parse(&names::Stored { name: name.clone(), size: 0 })
                .is_some_and(|file| expired.has(&file))
        };
        self.target.retain(|name, _| !expired.names.contains(name) && !is_old(name));
    }

    /// Returns the restored state, and the oldest encryption key that the restore has needed.
    fn restore(&self, catalog: &Catalog, point: Point, series: Option<&str>) -> anyhow::Result<(State, u32)> {
        let (_, chain) = catalog.route(point, Choice { series, archive: None })?;
        let Content { mut state, key, .. } = self.target[&chain.archive.file.name];
        let contents =
            chain.changes.iter().map(|(file, _)| Ok(self.target[&file.file.name].revisions.clone()));
        for revision in reader::replay(&chain, contents, &mut Default::default()) {
            let change = revision?.events.remove(0).kv.unwrap();
            assert_eq!(change.lease, state.data, "two histories were mixed on the way to {point:?}");
            (state.revision, state.data) = (change.mod_revision, change.version);
        }
        state.files = chain.files.map_or(state.files, |files| self.target[&files.file.name].state.files);
        Ok((state, key))
    }

    fn check(&mut self, cluster: &Cluster) {
        let since = match self.keep {
            Keep::Age(window) => Some(self.now - window),
            Keep::Count(_) => self
                .promises
                .iter()
                .filter(|promise| promise.archive.is_some())
                .nth_back(COUNT - 1)
                .map(|promise| promise.made),
        };
        let catalog = self.catalog(Detail::EachFile);
        let newest = self.promises.last().unwrap().clone();
        assert_eq!(self.restore(&catalog, Point::Newest, None).unwrap(), (newest.state, cluster.key));
        let lineage = &catalog.clusters[CLUSTER];
        assert!(
            lineage.archives().all(|archive| lineage.chain_from(archive).after_gap.is_none()),
            "`verify` would report a gap"
        );
        self.promises.retain(|promise| Some(promise.made) >= since || promise.made == newest.made);
        for promise in self.promises.iter().chain(&self.pinned) {
            let is_ambiguous =
                self.spans.values().filter(|(from, to)| (*from..=*to).contains(&promise.clock)).count() > 1;
            let has_rivals = catalog.clusters[CLUSTER].series.iter().any(|series| series.is_rival);
            for (point, may_ask) in [
                (Point::Time(promise.clock), is_ambiguous),
                (Point::Revision(promise.state.revision), has_rivals),
            ] {
                let restored = self.restore(&catalog, point, None).or_else(|error| {
                    assert!(
                        may_ask && error.to_string().contains(&promise.series),
                        "{point:?} of {promise:?}: {error}"
                    );
                    self.restore(&catalog, point, Some(&promise.series))
                });
                assert_eq!(restored.unwrap().0, promise.state, "{point:?} of {promise:?}");
            }
        }
        assert!(self.target.len() < 150, "old files stay: {:#?}", self.target.keys());
    }

    fn restored(&mut self, original: &Cluster, machine: u64) -> Cluster {
        let Promise { series, state, .. } =
            self.promises[self.random.random_range(0..self.promises.len())].clone();
        let lineage = self.lineage();
        self.now += Duration::from_secs(60);
        let revision = new_life::first_revision(lineage.highest_revision(), self.now);
        assert!(revision > self.seen_by_clients);
        let record = BackupRecord {
            restored: Some(Restored { series, head: lineage.head().unwrap().series.clone(), revision }),
            ..BackupRecord::default()
        };
        let mut cluster = Cluster {
            state: State { revision, ..state },
            record,
            machine,
            key: original.key,
            ..Cluster::default()
        };
        self.write(&mut cluster);
        cluster
    }

    /// Starts a copy of the cluster's disk while the original still runs.
    fn run_copy(&mut self, original: &mut Cluster) {
        let mut copy = Cluster { term: None, machine: 1, ..original.clone() };
        let begun = self.now;
        self.begin(&mut copy).unwrap();
        self.put_archive(&mut copy, ARCHIVE);
        self.send(&mut copy);
        original.uptime += self.now.duration_since(begun).unsigned_abs();
        self.begin(original).unwrap();
        assert_eq!(self.begin(&mut copy), Err(Refusal::Taken));
        let error = self.restore(&self.catalog(Detail::EachFile), Point::Newest, None).unwrap_err();
        assert!(error.to_string().contains("conflicting histories"), "{error}");
        original.record.wants_adoption = true;
    }

    fn step(&mut self, cluster: &mut Cluster) {
        let time = Duration::from_secs(self.random.random_range(1..DAY.as_secs()));
        self.pass(cluster, time);
        self.write(cluster);
        let event = self.random.random_range(0..24);
        match event {
            // The process is killed after it has taken an archive that is newer than the uploaded changes.
            0 | 1 => {
                let promise = self.archive(cluster);
                self.promises.extend(promise);
                cluster.term = None;
            }
            2 => (cluster.key, cluster.term) = (cluster.key + 1, None),
            3 => {
                cluster.clock_error = SignedDuration::from_hours(
                    [-500_000, -960, -30, 30, 960, 500_000][self.random.random_range(0..6)],
                )
            }
            4..=7 => cluster.clock_error = SignedDuration::ZERO,
            // The target was unreachable for longer than the datastore keeps changes.
            8 => cluster.log.clear(),
            // The machine was off.
            9 => (self.now, cluster.term) = (self.now + time * 3, None),
            10 => self.run_copy(cluster),
            11 => *cluster = self.restored(cluster, cluster.machine),
            12 => {
                let mut moved = self.restored(cluster, cluster.machine + 2);
                assert_eq!(self.begin(&mut moved), Err(Refusal::Restored));
                moved.record.wants_adoption = true;
                self.begin(&mut moved).unwrap();
                assert_eq!(self.begin(cluster), Err(Refusal::Taken));
                *cluster = moved;
            }
            // A test restore on another machine.
            13 => {
                let mut trial = self.restored(cluster, 1);
                assert_eq!(self.begin(&mut trial), Err(Refusal::Restored));
            }
            14 => {
                let unmounted = std::mem::take(&mut self.target);
                assert_eq!(self.begin(cluster), Err(Refusal::Replaced));
                self.target = unmounted;
            }
            15 => {
                self.target.retain(|name, _| !name.starts_with(PINS));
                self.pinned = self.promises.iter().rfind(|promise| promise.archive.is_some()).cloned();
                self.target.extend(
                    self.pinned
                        .iter()
                        .flat_map(|promise| &promise.archive)
                        .map(|name| (format!("{PINS}{name}"), Content::default())),
                );
            }
            16 | 17 => cluster.state.files = self.random.random(),
            _ => {}
        }
        if event < 15 {
            self.begin(cluster).unwrap();
        }
        self.save(cluster);
    }

    fn save(&mut self, cluster: &mut Cluster) {
        let promises = (self.archive(cluster), self.send(cluster));
        self.promises.extend(promises.0.into_iter().chain(promises.1));
        self.prune(cluster);
        self.check(cluster);
    }
}

fn play_a_year(seed: u64) {
    eprintln!("K0S_TEST_SEED={seed}");
    let start: Timestamp = "2027-01-01T00:00:00Z".parse().unwrap();
    let mut world = World {
        random: StdRng::seed_from_u64(seed),
        now: start,
        keep: if seed & 1 == 0 { Keep::Age(WINDOW) } else { Keep::Count(COUNT as u32) },
        is_continuous: seed & 2 == 0,
        target: BTreeMap::new(),
        promises: Vec::new(),
        spans: BTreeMap::new(),
        pinned: None,
        seen_by_clients: 0,
    };
    let mut cluster = Cluster::default();
    world.begin(&mut cluster).unwrap();
    world.save(&mut cluster);
    while world.now < start + DAY * 365 {
        world.step(&mut cluster);
    }
}

#[test]
fn every_promised_state_is_restored_through_a_year() {
    match std::env::var("K0S_TEST_SEED") {
        Ok(seed) => play_a_year(seed.parse().unwrap()),
        Err(_) => (0..4).for_each(play_a_year),
    }
}
