//! A client that pages through the events again and again.
//!
//! kube-apiserver does not cache events, so every page after the first is a read of the datastore at an old revision. The client
//! checks that the pages of a list are consistent, and that no event disappears early. A continue token may expire only when it
//! is old enough to have been compacted.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use super::api::{Api, List};
use super::compactions::COMPACTION_INTERVAL;

pub const EVENT_TTL: Duration = Duration::from_secs(90);
/// The shortest time for which an event must exist. It is less than [`EVENT_TTL`], because the lease of an event starts before
/// the event is written.
const EVENT_LIFE_MIN: Duration = Duration::from_secs(60);
const PAGE_EVENTS_MAX: u32 = 500;
/// Pause after a page. It lets writes and compactions happen during a list.
const PAGE_PAUSE: Duration = Duration::from_millis(500);
const EVENTS: &str = "/api/v1/namespaces/default/events";
/// HTTP status for a continue token whose revision was compacted.
const GONE: u16 = 410;

pub struct Pager<'a> {
    api: &'a Api,
    page_events: u32,
    counts: Cell<EventCounts>,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct EventCounts {
    /// Lists that were read to their end.
    pub lists: u64,
    pub pages: u64,
    /// Pages that were asked for with a continue token.
    pub continued_pages: u64,
    /// Lists that were abandoned because their revision had been compacted.
    pub expired_tokens: u64,
    /// Number of events that were in one complete list and missing from the next list.
    pub expired: u64,
    /// Events in the latest list, as counted by its first page.
    pub present: u64,
    pub present_max: u64,
}

#[derive(Deserialize)]
struct Event {
    metadata: Metadata,
}

#[derive(Deserialize)]
struct Metadata {
    name: String,
}

impl<'a> Pager<'a> {
    /// Every pod causes several events, so even a small run has lists of several pages.
    pub fn new(api: &'a Api, pods: u32) -> Self {
        Self { api, page_events: pods.min(PAGE_EVENTS_MAX), counts: Cell::default() }
    }

    pub fn counts(&self) -> EventCounts {
        self.counts.get()
    }

    /// Runs until something fails. It must start before the first event exists.
    pub async fn run(&self) -> Result<()> {
        let mut history = History { absent_at: BTreeMap::new(), last_asked_at: Instant::now() };
        loop {
            match self.list().await? {
                Some(listing) => {
                    let expired = history.advance(listing)?;
                    self.count(|counts| {
                        counts.lists += 1;
                        counts.expired += expired;
                    });
                }
                None => self.count(|counts| counts.expired_tokens += 1),
            }
            sleep(PAGE_PAUSE).await;
        }
    }

    /// Reads all pages of one list. Returns `None` if its continue token expired and was old enough to have been compacted.
    async fn list(&self) -> Result<Option<Listing>> {
        let path = format!("{EVENTS}?limit={}", self.page_events);
        let asked_at = Instant::now();
        let mut page: List<Event> = self.api.get(&path).await?.parse()?;
        let mut listing = Listing::new(&page, asked_at);
        self.count(|counts| {
            counts.present = listing.total;
            counts.present_max = counts.present_max.max(listing.total);
        });
        loop {
            self.count(|counts| counts.pages += 1);
            let token = listing.add(page)?;
            if token.is_empty() {
                return Ok(Some(listing));
            }
            sleep(PAGE_PAUSE).await;
            // A continue token is URL-safe base64, so it needs no escaping.
            let reply = self.api.get(&format!("{path}&continue={token}")).await?;
            // kube-apiserver compacts to the revision that was current one interval earlier. So a continue token that is younger than
            // one interval must still work.
            if reply.status == GONE && asked_at.elapsed() >= COMPACTION_INTERVAL {
                return Ok(None);
            }
            page = reply.parse()?;
            self.count(|counts| counts.continued_pages += 1);
        }
    }

    fn count(&self, change: impl FnOnce(&mut EventCounts)) {
        let mut counts = self.counts.get();
        change(&mut counts);
        self.counts.set(counts);
    }
}

/// The pages of one list that were read so far. The list shows the state at some moment between `asked_at` and `answered_at`.
struct Listing {
    asked_at: Instant,
    answered_at: Instant,
    revision: String,
    /// Number of events that the first page announced.
    total: u64,
    names: Vec<String>,
}

impl Listing {
    fn new(first: &List<Event>, asked_at: Instant) -> Self {
        Self {
            asked_at,
            answered_at: Instant::now(),
            revision: first.metadata.resource_version.clone(),
            total: first.items.len() as u64 + first.metadata.remaining_item_count,
            names: Vec::new(),
        }
    }

    /// Checks that a page fits the earlier pages of the list, and returns its continue token.
    fn add(&mut self, page: List<Event>) -> Result<String> {
        let Self { revision, total, names, .. } = self;
        let shown = &page.metadata.resource_version;
        ensure!(shown == revision, "the list at revision {revision} has a page at revision {shown}");
        for Event { metadata: Metadata { name } } in page.items {
            let in_order = names.last().is_none_or(|last| *last < name);
            ensure!(in_order, "the list at revision {revision} has {name} twice or out of order");
            names.push(name);
        }
        let counted = names.len() as u64 + page.metadata.remaining_item_count;
        ensure!(counted == *total, "the list at revision {revision} had {total} events, then {counted}");
        Ok(page.metadata.token)
    }
}

/// The events of the last complete list.
struct History {
    /// Maps the name of each event to a time at which the event did not exist yet.
    absent_at: BTreeMap<String, Instant>,
    last_asked_at: Instant,
}

impl History {
    /// Returns the number of events that have disappeared since the last list. Events are deleted only when their leases expire.
    fn advance(&mut self, listing: Listing) -> Result<u64> {
        let mut present = BTreeMap::new();
        for name in listing.names {
            let absent_at = self.absent_at.remove(&name).unwrap_or(self.last_asked_at);
            present.insert(name, absent_at);
        }
        self.last_asked_at = listing.asked_at;
        let gone = std::mem::replace(&mut self.absent_at, present);
        for (name, absent_at) in &gone {
            let life_max = listing.answered_at - *absent_at;
            ensure!(
                life_max >= EVENT_LIFE_MIN,
                "event {name} disappeared within {life_max:.0?} of its creation"
            );
        }
        Ok(gone.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scale::api::ListMetadata;

    fn page(revision: &str, names: &[&str], remaining_item_count: u64) -> List<Event> {
        let items = names.iter().map(|&name| Event { metadata: Metadata { name: name.into() } }).collect();
        let metadata =
            ListMetadata { resource_version: revision.into(), remaining_item_count, token: "".into() };
        List { metadata, items }
    }

    #[test]
    fn pages_must_fit_together() {
        let fits = |second| {
            let first = page("7", &["a", "b"], 2);
            let mut listing = Listing::new(&first, Instant::now());
            listing.add(first).unwrap();
            listing.add(second).is_ok()
        };
        assert!(fits(page("7", &["c", "d"], 0)));
        assert!(!fits(page("8", &["c", "d"], 0)));
        assert!(!fits(page("7", &["b", "c"], 0)));
        assert!(!fits(page("7", &["c"], 0)));
    }

    #[test]
    fn an_event_may_not_disappear_early() {
        let start = Instant::now();
        let listing = |seconds, names: &[&str]| {
            let at = start + Duration::from_secs(seconds);
            let names = names.iter().map(|&name| name.into()).collect();
            Listing { asked_at: at, answered_at: at, revision: "1".into(), total: 0, names }
        };
        let mut history = History { absent_at: BTreeMap::new(), last_asked_at: start };
        assert_eq!(history.advance(listing(50, &["old"])).unwrap(), 0);
        assert_eq!(history.advance(listing(95, &["new"])).unwrap(), 1);
        assert!(history.advance(listing(100, &[])).is_err());
    }
}
