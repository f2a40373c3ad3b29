//! Orders the series of backups that one cluster has written to a backup target. Pure.
//!
//! A series is the set of files that one process has written while nobody changed its clock. Each series has a number, which
//! gives the order. It begins with an empty file (its link), whose name identifies the parent series. Timestamps order only the
//! files within one series. A *rival* is a series that a copy of the cluster has written.

use std::time::Duration;

use jiff::Timestamp;

use super::names::{Archive, Changes, Kind, Link, number_of};

/// Time and revision of a state of the cluster.
pub type Moment = (Timestamp, i64);

/// The backup files that one process has written in one uninterrupted period. Each list is sorted by revision.
#[derive(Debug, Default)]
pub struct Series {
    pub name: String,
    /// The empty file that begins the series. `None` for a series written by `+k0s.100`, which writes no links.
    pub link: Option<Link>,
    pub archives: Vec<Archive>,
    /// Archives that contain only the controller's files, without the datastore.
    pub files: Vec<Archive>,
    pub changes: Vec<Changes>,
    /// True if a copy of the cluster wrote this series, in parallel with the cluster that owns the target now.
    pub is_rival: bool,
}

#[derive(Debug, Default)]
pub struct Lineage {
    /// All series of the cluster, the oldest first.
    pub series: Vec<Series>,
}

/// One continuous history. It consists of a series of backups, and the earlier series (ancestors) that this series continues. Each
/// series is paired with the last revision that it contributes.
pub struct Line<'a>(Vec<(&'a Series, i64)>);

impl Series {
    /// Returns the newest state in this series, or `None` if the series has no data.
    pub fn end(&self) -> Option<Moment> {
        let changes = self.changes.iter().max_by_key(|file| file.last).map(|file| (file.time, file.last));
        let archive = self.archives.last().map(|archive| (archive.time, archive.revision));
        changes.into_iter().chain(archive).max_by_key(|(time, revision)| (*revision, *time))
    }

    pub fn revision(&self) -> i64 {
        self.end().map_or(0, |(_, revision)| revision)
    }

    pub fn is(&self, kind: Kind) -> bool {
        self.link.as_ref().is_some_and(|link| link.kind == kind)
    }
}

impl Lineage {
    pub fn of(mut series: Vec<Series>) -> Lineage {
        let linked = |series: &Series| Some((series.link.clone()?, series.revision()));
        let links: Vec<_> = series.iter().filter_map(linked).collect();
        // The release `+k0s.100` does not number its series of backups. After a rollback to that release, unnumbered series lie between
        // the numbered ones.
        let number_before = |series: &Series| {
            if let Some((child, _)) = links.iter().find(|(link, _)| link.parent == series.name) {
                return number_of(&child.series)?.checked_sub(1);
            }
            let (time, revision) = series.end()?;
            let earlier = links.iter().filter(|(link, end)| link.time <= time && *end <= revision);
            earlier.filter_map(|(link, _)| number_of(&link.series)).max()
        };
        series.sort_by_cached_key(|series| match number_of(&series.name) {
            Some(number) => (number, None, series.name.clone()),
            None => (
                number_before(series).unwrap_or(0),
                series.end().map(|(time, revision)| (revision, time)),
                series.name.clone(),
            ),
        });
        let mut lineage = Lineage { series };
        lineage.mark_rivals();
        lineage
    }

    /// Marks the series of backups that a copy of the cluster has written (the rivals). It follows the chain of parents from the
    /// newest series, and a series that the chain skips is a rival. The exception is a series that a restore or `k0s backup adopt` has
    /// skipped, because the real cluster wrote it.
    fn mark_rivals(&mut self) {
        let mut end = self.series.len();
        while let Some(place) = end.checked_sub(1) {
            let link = self.series[place]
                .link
                .as_ref()
                .filter(|link| matches!(link.kind, Kind::Resumed | Kind::Renewed));
            end = link
                .and_then(|link| self.place_of(&link.parent))
                .map_or(place, |parent| place.min(parent + 1));
            self.series[end..place].iter_mut().for_each(|series| series.is_rival = true);
        }
    }

    pub fn place_of(&self, name: &str) -> Option<usize> {
        self.series.iter().position(|series| series.name == name)
    }

    pub fn links(&self) -> impl DoubleEndedIterator<Item = &Link> {
        self.series.iter().filter_map(|series| series.link.as_ref())
    }

    /// Returns the link (the first file) of the series that currently owns the target.
    pub fn head(&self) -> Option<&Link> {
        self.links().next_back()
    }

    /// All archives, the oldest first, each with the index of its series.
    pub fn archives(&self) -> impl DoubleEndedIterator<Item = (usize, &Archive)> {
        self.series
            .iter()
            .enumerate()
            .flat_map(|(place, series)| series.archives.iter().map(move |archive| (place, archive)))
    }

    /// Like [`Lineage::archives`], but without the archives that a copy of the cluster has written.
    pub fn own_archives(&self) -> impl DoubleEndedIterator<Item = (usize, &Archive)> {
        self.archives().filter(|(place, _)| !self.series[*place].is_rival)
    }

    pub fn highest_revision(&self) -> i64 {
        self.series.iter().map(Series::revision).max().unwrap_or(0)
    }

    /// Returns the highest uptime in these files. The uptime is the total time for which the cluster has been taking backups.
    pub fn uptime(&self) -> Duration {
        let at_end = |series: &Series| {
            let link = series.link.as_ref()?;
            Some(series.end().map_or(link.uptime, |(time, _)| link.uptime_at(time)))
        };
        self.series.iter().filter_map(at_end).max().unwrap_or_default()
    }

    /// Returns the index of the newest series of backups that comes from a copy of the cluster. Empty series do not count, and
    /// neither do series from before the last `k0s backup adopt`.
    pub fn open_rival(&self) -> Option<usize> {
        let mut undecided =
            self.series.iter().enumerate().rev().take_while(|(_, series)| !series.is(Kind::Adopted));
        undecided
            .find(|(_, series)| series.is_rival && series.link.is_some() && series.end().is_some())
            .map(|(place, _)| place)
    }

    pub fn line(&self, mut place: usize) -> Line<'_> {
        let mut line = Vec::new();
        let mut limit = i64::MAX;
        loop {
            line.push((&self.series[place], limit));
            let link = self.series[place].link.as_ref().filter(|link| link.shared > 0);
            let parent = link
                .and_then(|link| self.series[..place].iter().rposition(|series| series.name == link.parent));
            let Some((link, parent)) = link.zip(parent) else { break };
            (place, limit) = (parent, limit.min(link.shared));
        }
        line.reverse();
        Line(line)
    }
}

impl<'a> Line<'a> {
    pub fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(series, _)| series.name == name)
    }

    pub fn archives(&self) -> impl DoubleEndedIterator<Item = &'a Archive> {
        self.0.iter().flat_map(|&(series, limit)| {
            series.archives.iter().filter(move |archive| archive.revision <= limit)
        })
    }

    pub fn files(&self) -> impl DoubleEndedIterator<Item = &'a Archive> {
        self.0
            .iter()
            .flat_map(|&(series, limit)| series.files.iter().filter(move |files| files.revision <= limit))
    }

    /// The files of changes, each with the last revision that it contributes to this history.
    pub fn changes(&self) -> impl Iterator<Item = (&'a Changes, i64)> {
        self.0.iter().flat_map(|&(series, limit)| {
            series
                .changes
                .iter()
                .filter(move |file| file.first <= limit)
                .map(move |file| (file, file.last.min(limit)))
        })
    }

    /// Returns the last file of changes of this history. The next series of backups continues from that file.
    pub fn last_changes(&self) -> Option<&'a Changes> {
        self.changes()
            .filter(|(file, last)| file.last == *last)
            .map(|(file, _)| file)
            .max_by_key(|file| file.last)
    }
}
