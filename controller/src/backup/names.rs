//! The names of the files in a backup target. A listing of the names is enough to know what the target contains.
//! `docs/internals/formats/backup-target.md` describes the names.

use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;

/// Prefixes of the file names.
pub const ARCHIVE: &str = "k0s_scheduled_";
pub const CHANGES: &str = "changes/";
pub const FILES: &str = "files/";
pub const LINKS: &str = "lineage/";
pub const PINS: &str = "pins/";
const ENCRYPTED: &str = ".age";
const TIME: &str = "%Y%m%dT%H%M%S%.3fZ";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stored {
    pub name: String,
    pub size: u64,
}

/// A full archive or, below [`FILES`], an archive without the datastore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Archive {
    pub time: Timestamp,
    pub series: String,
    pub revision: i64,
    pub file: Stored,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Changes {
    pub series: String,
    pub first: i64,
    pub last: i64,
    pub time: Timestamp,
    /// Digest of the file's last revision. A controller continues the backups after this file only if its own datastore has the same
    /// digest for that revision.
    pub tail: String,
    pub file: Stored,
}

/// The empty file that begins a series, which is the set of backup files that one process writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    pub series: String,
    pub kind: Kind,
    /// The name of the earlier series of backups that this series continues. Empty if there is none.
    pub parent: String,
    /// The last revision that this series of backups shares with its parent series. 0 if there is a gap between the two series.
    pub shared: i64,
    pub time: Timestamp,
    /// The total time for which the cluster had been taking backups at `time`, measured with monotonic clocks.
    pub uptime: Duration,
    /// Digest of the writer's host name, address and data directory.
    pub machine: String,
}

/// The reason why a new series of backups began.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The target was empty.
    Founded,
    /// Another process of the same cluster has taken over from the writer of the previous (parent) series.
    Resumed,
    /// The process that wrote the previous (parent) series has begun this one too.
    Renewed,
    /// The cluster was restored from a backup, and replaces the cluster that last wrote to the target.
    Restored,
    /// An operator gave the target to this cluster with `k0s backup adopt`.
    Adopted,
}

const KINDS: [(Kind, &str); 5] = [
    (Kind::Founded, "founded"),
    (Kind::Resumed, "resumed"),
    (Kind::Renewed, "renewed"),
    (Kind::Restored, "restored"),
    (Kind::Adopted, "adopted"),
];

/// Formats a time for display, in this machine's time zone.
pub fn shown(time: Timestamp) -> String {
    time.to_zoned(TimeZone::system()).strftime("%Y-%m-%dT%H:%M:%S%:z").to_string()
}

/// Shortens a SHA-256 digest to the 16 hex digits that appear in a file name.
pub fn checksum(sha256: &[u8]) -> String {
    hex::encode(&sha256[..8])
}

pub fn series(cluster: &str, number: u32, random: u32) -> String {
    format!("{cluster}-{number:06}-{random:08x}")
}

/// Returns the number that orders a series among all series of its cluster. A series written by `+k0s.100` has no number.
pub fn number_of(series: &str) -> Option<u32> {
    series.split_once('-')?.1.split_once('-')?.0.parse().ok()
}

pub fn cluster_of(series: &str) -> &str {
    series.split('-').next().unwrap_or_default()
}

fn fields<'a, const N: usize>(name: &'a str, prefix: &str, suffix: &str) -> Option<[&'a str; N]> {
    let stem = name.strip_suffix(ENCRYPTED).unwrap_or(name).strip_prefix(prefix)?.strip_suffix(suffix)?;
    let fields: [&str; N] = stem.split('_').collect::<Vec<_>>().try_into().ok()?;
    hex::decode(fields[N - 1]).is_ok_and(|checksum| checksum.len() == 8).then_some(fields)
}

fn revision(text: &str) -> Option<i64> {
    text.parse().ok().filter(|revision| (0..i64::MAX).contains(revision))
}

impl Stored {
    pub fn is_encrypted(&self) -> bool {
        self.name.ends_with(ENCRYPTED)
    }

    pub fn has_checksum(&self, sha256: &[u8]) -> bool {
        self.name.contains(&format!("_{}.", checksum(sha256)))
    }

    /// True for a partial archive. A controller leaves such a file in a target directory if it is killed while writing.
    pub fn is_unfinished(&self) -> bool {
        self.name.strip_prefix('.').is_some_and(|name| name.starts_with(ARCHIVE) && name.ends_with(".new"))
    }
}

impl Archive {
    pub fn name(
        prefix: &str,
        time: Timestamp,
        series: &str,
        revision: i64,
        sha256: &[u8],
        is_encrypted: bool,
    ) -> String {
        let time = time.strftime(TIME);
        let suffix = if is_encrypted { ENCRYPTED } else { "" };
        format!("{prefix}{time}_{series}_{revision}_{}.tar.gz{suffix}", checksum(sha256))
    }

    pub(super) fn parse(prefix: &str, file: &Stored) -> Option<Archive> {
        let [time, series, number, _] = fields(&file.name, prefix, ".tar.gz")?;
        Some(Archive {
            time: time.parse().ok()?,
            series: series.to_owned(),
            revision: revision(number)?,
            file: file.clone(),
        })
    }
}

impl Changes {
    pub fn name(
        series: &str,
        (first, last): (i64, i64),
        time: Timestamp,
        tail: &str,
        sha256: &[u8],
        is_encrypted: bool,
    ) -> String {
        let time = time.strftime(TIME);
        let suffix = if is_encrypted { ENCRYPTED } else { "" };
        format!("{CHANGES}{series}_{first:012}_{last:012}_{time}_{tail}_{}.zst{suffix}", checksum(sha256))
    }

    pub(super) fn parse(file: &Stored) -> Option<Changes> {
        let [series, first, last, time, tail, _] = fields(&file.name, CHANGES, ".zst")?;
        let first = revision(first)?;
        let last = revision(last)?;
        let time = time.parse().ok()?;
        Some(Changes {
            series: series.to_owned(),
            first,
            last,
            time,
            tail: tail.to_owned(),
            file: file.clone(),
        })
    }
}

impl Link {
    pub fn name(&self) -> String {
        let Link { series, parent, shared, machine, .. } = self;
        let (_, kind) = KINDS.iter().find(|(kind, _)| *kind == self.kind).expect("each has a name");
        format!(
            "{LINKS}{series}_{kind}_{parent}_{shared}_{}_{}_{machine}",
            self.time.strftime(TIME),
            self.uptime.as_millis()
        )
    }

    pub(super) fn parse(name: &str) -> Option<Link> {
        let [series, kind, parent, shared, time, uptime, machine] = fields(name, LINKS, "")?;
        number_of(series)?;
        Some(Link {
            series: series.to_owned(),
            kind: KINDS.iter().find(|(_, name)| *name == kind)?.0,
            parent: parent.to_owned(),
            shared: revision(shared)?,
            time: time.parse().ok()?,
            uptime: Duration::from_millis(uptime.parse().ok()?),
            machine: machine.to_owned(),
        })
    }

    /// Returns for how long the cluster had been taking backups at `time`. `time` must be within this link's series of backups.
    pub fn uptime_at(&self, time: Timestamp) -> Duration {
        self.uptime + Duration::try_from(time.duration_since(self.time)).unwrap_or_default()
    }
}
