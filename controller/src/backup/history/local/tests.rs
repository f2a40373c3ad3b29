//! Tests of the local history against a real datastore, without Kubernetes.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use kine_rs::backend::Endpoint;
use kine_rs::config::{Config, Listen};
use kine_rs::embed;
use proto::etcdserverpb::CompactionRequest;
use testkit::wait::until;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use worker::host::paths::PathChoices;

use super::segments::{self, Frame, Writer};
use super::*;
use crate::backup::history::Selection;
use crate::backup::route::Point;
use crate::config::K0sConfig;

struct Site {
    paths: Paths,
    datastore: Client,
    recorder: Option<JoinHandle<()>>,
    running: Option<embed::Datastore>,
    runtime: Runtime,
    _directory: tempfile::TempDir,
}

impl Site {
    fn new() -> Site {
        let directory = tempfile::tempdir().unwrap();
        let choices = PathChoices { data_dir: Some(directory.path().to_owned()), ..PathChoices::default() };
        let paths = Paths::resolve(choices, false).unwrap();
        fs::create_dir_all(paths.datastore_socket_dir()).unwrap();
        let runtime = Runtime::new().unwrap();
        let datastore = runtime.block_on(async { Client::of(&paths.datastore_socket()) }).unwrap();
        let mut site =
            Site { paths, datastore, recorder: None, running: None, runtime, _directory: directory };
        site.use_database("first.db");
        site
    }

    fn use_database(&mut self, name: &str) {
        if let Some(running) = self.running.take() {
            running.stop(Duration::ZERO);
        }
        let config = Config {
            endpoint: Endpoint::sqlite(self.paths.data_dir.join(name)),
            listen: vec![Listen::Unix(self.paths.datastore_socket())],
            ..Config::default()
        };
        self.running = Some(embed::Datastore::start(config).unwrap());
        until("the datastore", || self.runtime.block_on(self.datastore.revision()).ok());
    }

    /// Starts the recorder, and waits until it has recorded a new change.
    fn record(&mut self) {
        let first = self.runtime.block_on(self.datastore.revision()).unwrap();
        let files = || segments::list(&directory(&self.paths)).unwrap_or_default().len();
        // Count the files before the recorder starts, because it may create its file at once.
        let files_before = files();
        let paths = self.paths.clone();
        self.recorder = Some(self.runtime.spawn(async move { match record(&paths).await {} }));
        until("the recorder", || {
            self.runtime.block_on(self.datastore.put("/registry/marks/mark", Vec::new())).unwrap();
            let last = segments::last_frame(&directory(&self.paths)).ok()??;
            (files() > files_before && !last.tail.is_empty() && last.last > first).then_some(())
        });
    }

    fn stop_recording(&mut self) {
        self.history();
        let recorder = self.recorder.take().unwrap();
        recorder.abort();
        self.runtime.block_on(recorder).unwrap_err();
    }

    fn put(&self, name: &str, value: &str) -> i64 {
        let key = format!("/registry/configmaps/default/{name}");
        self.runtime.block_on(self.datastore.put(&key, value.into())).unwrap()
    }

    fn history(&self) -> LocalHistory {
        LocalHistory::open(&self.paths, Runtime::new().unwrap()).unwrap()
    }

    fn state(&self, revision: i64) -> String {
        let state = self.history().state(Point::Revision(revision), |name| name.resource != "marks").unwrap();
        let pairs = state
            .values
            .iter()
            .map(|(name, value)| format!("{}={}", name.name, String::from_utf8_lossy(value)));
        Vec::from_iter(pairs).join(" ")
    }

    fn gaps(&self) -> usize {
        let files = segments::list(&directory(&self.paths)).unwrap();
        let frames = files.iter().flat_map(|(_, file)| segments::frames(file).unwrap());
        frames.skip(1).filter(|frame| frame.follows_gap).count()
    }
}

#[test]
fn every_earlier_state_is_the_present_one_with_the_later_changes_reversed() {
    let mut site = Site::new();
    let unrecorded = site.put("old", "0");
    site.put("untouched", "0");
    site.record();
    let created = site.put("new", "1");
    let changed = site.put("old", "2");
    for key in ["/registry/leases/default/a", "/registry/events/default/a"] {
        site.runtime.block_on(site.datastore.put(key, "noise".into())).unwrap();
    }
    site.runtime.block_on(site.datastore.delete("/registry/configmaps/default/old")).unwrap();
    let last = site.put("new", "3");

    assert_eq!(site.state(created - 1), "old=0 untouched=0");
    assert_eq!(site.state(created), "new=1 old=0 untouched=0");
    assert_eq!(site.state(changed), "new=1 old=2 untouched=0");
    assert_eq!(site.state(last), "new=3 untouched=0");
    let refusal = site.history().state(Point::Revision(unrecorded), |_| true).err().unwrap();
    assert!(refusal.to_string().contains("does not reach back that far"), "{refusal}");
    let mut verbs = Vec::new();
    let selection = Selection { namespace: None, object: Some("cm,leases,events".to_owned()) };
    let visit = |change: crate::backup::history::Change| {
        verbs.push(change.verb);
        Ok(())
    };
    site.history().changes(Timestamp::UNIX_EPOCH, &selection, visit).unwrap();
    assert_eq!(verbs, ["created", "changed", "deleted", "changed"]);
}

#[test]
fn a_restart_after_a_torn_write_catches_up_and_a_compaction_leaves_a_gap() {
    let mut site = Site::new();
    site.record();
    let first = site.put("a", "1");
    site.stop_recording();
    let (_, file) = segments::list(&directory(&site.paths)).unwrap().pop().unwrap();
    File::options().append(true).open(file).unwrap().write_all(&[40, 8, 1]).unwrap();
    let second = site.put("a", "2");
    site.put("a", "3");
    site.record();
    assert_eq!([site.state(first), site.state(second)], ["a=1", "a=2"]);
    assert_eq!(site.gaps(), 0);

    site.stop_recording();
    site.put("b", "1");
    let revision = site.put("b", "2");
    site.runtime
        .block_on(site.datastore.keys().compact(CompactionRequest { revision, physical: true }))
        .unwrap();
    assert_eq!(site.state(first), "a=1 b=2", "the last recorded revision is compacted");
    site.record();
    assert_eq!(site.gaps(), 1);
    assert!(site.state(first).starts_with("a=1"));
}

#[test]
fn another_store_with_the_same_revisions_is_a_gap() {
    let mut site = Site::new();
    site.record();
    let last = site.put("a", "of the first store");
    site.stop_recording();
    site.use_database("second.db");
    while site.put("a", "of the second store") <= last {}
    site.record();
    assert_eq!(site.gaps(), 1);
}

#[test]
fn only_a_new_cluster_without_backups_keeps_the_history_by_default() {
    let wanted = |site: &Site, change: fn(&mut ClusterSpec)| {
        let mut spec = K0sConfig::default().spec;
        change(&mut spec);
        site.runtime.block_on(is_wanted(&site.paths, &spec)).unwrap()
    };
    let new = Site::new();
    assert!(wanted(&new, |_| {}));
    new.put("a", "1");
    assert!(wanted(&new, |_| {}));
    assert!(!wanted(&new, |spec| spec.backup = Some(Default::default())));
    assert!(!wanted(&new, |spec| spec.history.get_or_insert_default().enabled = Some(false)));
    let existing = Site::new();
    existing.put("a", "1");
    assert!(!wanted(&existing, |_| {}));
    assert!(wanted(&existing, |spec| spec.history.get_or_insert_default().enabled = Some(true)));
}

#[test]
fn the_oldest_files_give_way_to_age_to_size_and_to_a_full_disk() {
    let directory = tempfile::tempdir().unwrap();
    let now = SystemTime::now();
    let numbers =
        || Vec::from_iter(segments::list(directory.path()).unwrap().into_iter().map(|(number, _)| number));
    for (number, hours, megabytes) in [(1, 25, 1), (2, 23, 100), (3, 2, 100), (4, 1, 1), (5, 0, 1)] {
        let file = File::create(directory.path().join(format!("{number}.v1"))).unwrap();
        file.set_len(megabytes << 20).unwrap();
        file.set_modified(now - Duration::from_hours(hours)).unwrap();
    }
    let mut writer = Writer::new(directory.path().to_owned()).unwrap();
    writer.trim(0, now).unwrap();
    assert_eq!(numbers(), [2, 3, 4, 5]);
    File::options().write(true).open(directory.path().join("5.v1")).unwrap().set_len(60 << 20).unwrap();
    writer.trim(0, now).unwrap();
    assert_eq!(numbers(), [3, 4, 5]);
    writer.trim(1, now).unwrap();
    assert_eq!(numbers(), [4, 5]);

    writer.append(&Frame { last: 1, ..Frame::default() }).unwrap();
    let (_, newest) = segments::list(directory.path()).unwrap().pop().unwrap();
    assert_eq!(newest.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(writer.trim(1 << 30, now).unwrap_err().kind(), io::ErrorKind::StorageFull);
    assert!(numbers().is_empty());
}
