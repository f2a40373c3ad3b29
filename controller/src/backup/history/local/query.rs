//! Answers the questions of `k0s history` from the local history and the running datastore. Blocks.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use jiff::Timestamp;
use proto::etcdserverpb::RangeRequest;
use proto::mvccpb::KeyValue;
use tokio::runtime::Runtime;
use tonic::Code;
use worker::host::paths::Paths;

use super::segments::{self, Entry};
use super::{changes_from, directory, is_kept};
use crate::backup::changes::revision_of;
use crate::backup::history::{Change, Name, Selection, State};
use crate::backup::lineage::Moment;
use crate::backup::names::shown;
use crate::backup::route::Point;
use crate::datastore::client::{self, Client};
use crate::datastore::secrets::{KEYRING, Keyring, Seals};

/// Time limit for the recorder to write the changes that were made before the command began.
const RECORDED_WITHIN: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(50);
const NAMES_IN_A_PAGE: i64 = 5_000;

pub struct LocalHistory {
    pub runtime: Runtime,
    datastore: Client,
    directory: PathBuf,
    pki_dir: PathBuf,
}

enum Item {
    /// The history begins at this moment, or resumes at this moment after a gap.
    Beginning(Moment),
    Entry(Entry),
}

/// The keys that have changed since the requested point in the history. Each key has its value from that point.
#[derive(Default)]
struct Reversal {
    /// The time and revision of the last recorded state up to the requested point. `None` if the history begins after that point.
    reached: Option<Moment>,
    values: BTreeMap<Name, Option<Bytes>>,
    keyrings: Vec<Bytes>,
    /// The time at which the last gap in the history ends, if there is a gap after the requested point.
    gap_until: Option<Timestamp>,
}

fn time_of(milliseconds: i64) -> Timestamp {
    Timestamp::from_millisecond(milliseconds).unwrap_or_default()
}

fn warn_of_gap(until: Timestamp) {
    tracing::warn!(
        "this controller's history lacks changes from before {}. Either the controller was not recording for a while, or the cluster was \
         restored. If an object changed during this gap, only its state after the gap is known. Another controller may have the missing \
         changes",
        shown(until)
    );
}

impl LocalHistory {
    pub fn exists(paths: &Paths) -> anyhow::Result<bool> {
        let directory = directory(paths);
        directory.try_exists().with_context(|| {
            format!("cannot read {}; run this command as the user who runs k0s", directory.display())
        })
    }

    /// Opens the history, and waits until the recorder has written every change made so far.
    pub fn open(paths: &Paths, runtime: Runtime) -> anyhow::Result<LocalHistory> {
        let datastore = runtime.block_on(async { Client::of(&paths.datastore_socket()) })?;
        let history =
            LocalHistory { runtime, datastore, directory: directory(paths), pki_dir: paths.pki_dir() };
        if let Err(error) = history.wait_for_recorder() {
            tracing::warn!("the history may lack the newest changes: {error:#}");
        }
        Ok(history)
    }

    fn wait_for_recorder(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + RECORDED_WITHIN;
        let recorded = || segments::last_frame(&self.directory).map(|frame| frame.map(|frame| frame.last));
        let Some(after) = recorded()? else { return Ok(()) };
        let wanted = self
            .runtime
            .block_on(async { tokio::time::timeout(RECORDED_WITHIN, self.last_kept(after)).await })??;
        while recorded()? < Some(wanted) {
            ensure!(
                Instant::now() < deadline,
                "k0s has not yet recorded revision {wanted} in the local history; see `k0s status`"
            );
            std::thread::sleep(LOOK_EVERY);
        }
        Ok(())
    }

    /// Returns the newest revision in which a recorded key has changed. Returns `after` if no such revision is later than `after`.
    async fn last_kept(&self, after: i64) -> anyhow::Result<i64> {
        let current = self.datastore.revision().await?;
        let mut seen = after;
        let mut kept = after;
        let mut replies = self.datastore.watch_as(changes_from(after + 1)).await?;
        while seen < current {
            let reply = replies.message().await.map_err(client::failed)?;
            let reply =
                reply.filter(|reply| !reply.canceled).context("k0s is not recording; see `k0s status`")?;
            for event in &reply.events {
                seen = revision_of(event);
                if event.kv.as_ref().is_some_and(|pair| is_kept(&pair.key)) {
                    kept = seen;
                }
            }
        }
        Ok(kept)
    }

    /// Visits all items of the history in order, and returns the revision at which the history ends.
    fn read(&self, mut visit: impl FnMut(Item) -> anyhow::Result<()>) -> anyhow::Result<i64> {
        let failed = || format!("cannot read {}", self.directory.display());
        let mut last = None;
        for (_, segment) in segments::list(&self.directory).with_context(failed)? {
            for frame in segments::frames(&segment).with_context(failed)? {
                // Skip a damaged frame (a block of recorded changes). Its changes then appear as a gap before the next frame.
                let Ok(entries) = frame.entries() else { continue };
                if frame.follows_gap || last != Some(frame.after) {
                    visit(Item::Beginning((time_of(frame.begun), frame.after)))?;
                }
                entries.into_iter().try_for_each(|entry| visit(Item::Entry(entry)))?;
                last = Some(frame.last);
            }
        }
        last.context("the local history is empty: `k0s status` shows why")
    }

    /// The oldest state that the history has.
    pub fn beginning(&self) -> io::Result<Option<Moment>> {
        for (_, segment) in segments::list(&self.directory)? {
            if let Some(frame) = segments::frames(&segment)?.first() {
                return Ok(Some((time_of(frame.begun), frame.after)));
            }
        }
        Ok(None)
    }

    /// Calls `visit` with each change since a time.
    pub fn changes(
        &self,
        since: Timestamp,
        selection: &Selection,
        mut visit: impl FnMut(Change) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut has_begun = false;
        self.read(|item| {
            let entry = match item {
                Item::Entry(entry) => entry,
                Item::Beginning((time, _)) => {
                    if std::mem::replace(&mut has_begun, true) && time >= since {
                        warn_of_gap(time);
                    }
                    return Ok(());
                }
            };
            let time = time_of(entry.milliseconds);
            let Some(name) = Name::of(&entry.key).filter(|name| time >= since && selection.has(name)) else {
                return Ok(());
            };
            let verb = match entry.previous {
                None => "created",
                Some(_) if entry.is_deletion => "deleted",
                Some(_) => "changed",
            };
            visit(Change { time, revision: entry.revision, verb, name, manager: entry.manager })
        })
        .map(drop)
    }

    /// Returns the wanted objects as they were at `point`. Only those objects are held in memory.
    pub fn state(&self, point: Point, is_wanted: impl Fn(&Name) -> bool) -> anyhow::Result<State> {
        let is_wanted = |name: &Name| !name.is_noisy() && is_wanted(name);
        let mut reversal = Reversal::default();
        let last = self.read(|item| {
            reversal.add(item, point, is_wanted);
            Ok(())
        })?;
        let Some(reached) = reversal.reached else {
            let (time, revision) = self.beginning()?.unwrap_or_default();
            bail!(
                "the local history does not reach back that far: it begins at {}, revision {revision}; choose a later time",
                shown(time)
            );
        };
        reversal.gap_until.into_iter().for_each(warn_of_gap);
        let failed = "cannot read the current objects from the datastore. To use the local history, the controller on this machine must \
            be running";
        let end = self.runtime.block_on(self.readable_from(last)).context(failed)?;
        if end != last {
            warn_of_gap(Timestamp::now());
        }
        let mut values = self.runtime.block_on(self.values_at(end, is_wanted)).context(failed)?;
        for (name, value) in reversal.values {
            match value {
                Some(value) => values.insert(name, value),
                None => values.remove(&name),
            };
        }
        let present = self.runtime.block_on(self.datastore.get(KEYRING)).context(failed)?;
        let keyring = self.keyring(present.map(|pair| pair.value).into_iter().chain(reversal.keyrings))?;
        Ok(State { values, keyring, reached })
    }

    /// Decrypts the stored keyrings, and merges their keys into one keyring.
    fn keyring(&self, sealed: impl Iterator<Item = Bytes>) -> io::Result<Keyring> {
        let mut all = Keyring::default();
        let mut sealed = sealed.peekable();
        if sealed.peek().is_none() {
            return Ok(all);
        }
        let seals = Seals::of(&self.pki_dir)?;
        for sealed in sealed {
            // Skip a keyring that cannot be opened. Without its keys, only some Secrets are unreadable.
            let Ok((keyring, _)) = seals.open(&sealed) else { continue };
            for key in keyring.keys {
                if all.keys.iter().all(|known| known.name != key.name) {
                    all.keys.push(key);
                }
            }
        }
        Ok(all)
    }

    /// Returns `revision`. If the datastore has compacted `revision` while the recorder was stopped, returns the newest revision instead.
    async fn readable_from(&self, revision: i64) -> io::Result<i64> {
        let request =
            RangeRequest { key: KEYRING.into(), revision, count_only: true, ..RangeRequest::default() };
        match self.datastore.keys().range(request).await {
            Ok(_) => Ok(revision),
            Err(status) if status.code() == Code::OutOfRange => self.datastore.revision().await,
            Err(status) => Err(client::failed(status)),
        }
    }

    async fn values_at(
        &self,
        revision: i64,
        is_wanted: impl Fn(&Name) -> bool,
    ) -> io::Result<BTreeMap<Name, Bytes>> {
        let range = async |request: RangeRequest| -> io::Result<Vec<KeyValue>> {
            let reply = self.datastore.keys().range(RangeRequest { revision, ..request }).await;
            Ok(reply.map_err(client::failed)?.into_inner().kvs)
        };
        let mut values = BTreeMap::new();
        let mut key = Bytes::from_static(b"/registry/");
        loop {
            let range_end = Bytes::from_static(b"/registry0");
            let names = RangeRequest {
                key,
                range_end,
                limit: NAMES_IN_A_PAGE,
                keys_only: true,
                ..RangeRequest::default()
            };
            let page = range(names).await?;
            let Some(last) = page.last() else { return Ok(values) };
            key = [&last.key[..], b"\0"].concat().into();
            for KeyValue { key, .. } in page {
                let Some(name) = Name::of(&key).filter(&is_wanted) else { continue };
                let found = range(RangeRequest { key, ..RangeRequest::default() }).await?.pop();
                values.extend(found.map(|pair| (name, Bytes::copy_from_slice(&pair.value))));
            }
        }
    }
}

impl Reversal {
    fn add(&mut self, item: Item, point: Point, is_wanted: impl Fn(&Name) -> bool) {
        let moment = match &item {
            Item::Beginning(moment) => *moment,
            Item::Entry(entry) => (time_of(entry.milliseconds), entry.revision),
        };
        let is_included = match point {
            Point::Newest => true,
            Point::Time(time) => moment.0 <= time,
            Point::Revision(revision) => moment.1 <= revision,
        };
        match item {
            // This item is at or before the requested point. So all earlier items count as before that point too, even if the clock was
            // set back between them.
            _ if is_included => *self = Reversal { reached: Some(moment), ..Reversal::default() },
            Item::Beginning((time, _)) => self.gap_until = Some(time),
            Item::Entry(Entry { key, previous, .. }) => {
                // Copy the value, so that the frame's memory can be freed.
                let previous = || previous.as_deref().map(Bytes::copy_from_slice);
                match Name::of(&key) {
                    Some(name) if is_wanted(&name) => drop(self.values.entry(name).or_insert_with(previous)),
                    None if key == KEYRING => self.keyrings.extend(previous()),
                    _ => {}
                }
            }
        }
    }
}
