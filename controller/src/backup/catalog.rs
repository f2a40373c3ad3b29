//! The names of a target's files, which are its catalog, and the choice of those that a restore needs.
//!
//! ```text
//! k0s_scheduled_<time>_<series>_<revision>_<checksum>.tar.gz[.age]
//! changes/<series>_<first revision>_<last revision>_<time of the last>_<tail>_<checksum>.zst[.age]
//! ```
//! A series is one unbroken history of a cluster, named `<cluster>-<random>`. Files with other names are not k0s' own.

use std::collections::BTreeSet;
use std::io;

use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::target::Target;
use crate::config::Keep;

const ARCHIVE: &str = "k0s_scheduled_";
const CHANGES: &str = "changes/";
const ENCRYPTED: &str = ".age";
const TIME: &str = "%Y%m%dT%H%M%S%.3fZ";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stored {
    pub name: String,
    pub size: u64,
}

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
    /// Digest of the last revision. A controller goes on with the series only if its datastore has the same.
    pub tail: String,
    pub file: Stored,
}

/// The state that a restore is to give.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Point {
    Newest,
    Time(Timestamp),
    Revision(i64),
}

#[derive(Debug, Default)]
pub struct Catalog {
    /// The oldest first.
    pub archives: Vec<Archive>,
    /// By series and first revision.
    pub changes: Vec<Changes>,
    /// Files beside the archives, such as those of `k0s backup`.
    pub others: Vec<Stored>,
    /// Files among the changes that k0s has not written.
    pub foreign: Vec<Stored>,
}

/// The changes that follow an archive without a gap.
pub struct Chain<'a> {
    pub archive: &'a Archive,
    pub changes: Vec<&'a Changes>,
    /// The next file after a gap.
    pub after_gap: Option<&'a Changes>,
}

/// A time for people, in this machine's zone.
pub fn shown(time: Timestamp) -> String {
    time.to_zoned(TimeZone::system()).strftime("%Y-%m-%dT%H:%M:%S%:z").to_string()
}

/// The part of a SHA-256 that a name has.
pub fn checksum(sha256: &[u8]) -> String {
    hex::encode(&sha256[..8])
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

    /// True for the part of an archive that a controller was writing to a directory when it was killed.
    pub fn is_unfinished(&self) -> bool {
        self.name.strip_prefix('.').is_some_and(|name| name.starts_with(ARCHIVE) && name.ends_with(".new"))
    }
}

impl Archive {
    pub fn name(time: Timestamp, series: &str, revision: i64, sha256: &[u8], is_encrypted: bool) -> String {
        let (time, suffix) = (time.strftime(TIME), if is_encrypted { ENCRYPTED } else { "" });
        format!("{ARCHIVE}{time}_{series}_{revision}_{}.tar.gz{suffix}", checksum(sha256))
    }

    pub(super) fn parse(file: &Stored) -> Option<Archive> {
        let [time, series, number, _] = fields(&file.name, ARCHIVE, ".tar.gz")?;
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
        let (time, suffix) = (time.strftime(TIME), if is_encrypted { ENCRYPTED } else { "" });
        format!("{CHANGES}{series}_{first:012}_{last:012}_{time}_{tail}_{}.zst{suffix}", checksum(sha256))
    }

    pub(super) fn parse(file: &Stored) -> Option<Changes> {
        let [series, first, last, time, tail, _] = fields(&file.name, CHANGES, ".zst")?;
        let (first, last, time) = (revision(first)?, revision(last)?, time.parse().ok()?);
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

impl Chain<'_> {
    /// Time and revision of the newest state that it has.
    pub fn end(&self) -> (Timestamp, i64) {
        self.changes.last().map_or((self.archive.time, self.archive.revision), |file| (file.time, file.last))
    }
}

/// The way out of a fault after the state with this time and revision.
pub fn reachable((time, revision): (Timestamp, i64)) -> String {
    format!("the cluster can be restored up to {} (--at-revision {revision})", shown(time))
}

impl Catalog {
    pub async fn read(target: &Target) -> io::Result<Catalog> {
        let mut catalog = Catalog::of_archives(target).await?;
        catalog.add_changes(target, |_| true).await?;
        Ok(catalog)
    }

    pub async fn of_archives(target: &Target) -> io::Result<Catalog> {
        let mut catalog = Catalog::default();
        let add = |name, size| {
            let file = Stored { name, size };
            match Archive::parse(&file) {
                Some(archive) => catalog.archives.push(archive),
                None => catalog.others.push(file),
            }
        };
        target.list("", add).await?;
        catalog.archives.sort_by_key(|archive| (archive.time, archive.revision));
        catalog.others.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(catalog)
    }

    /// A busy cluster has 30,000 of them for each day, so a controller keeps only those that it needs.
    pub async fn add_changes(
        &mut self,
        target: &Target,
        mut is_wanted: impl FnMut(&Changes) -> bool + Send,
    ) -> io::Result<()> {
        let add = |name, size| {
            let file = Stored { name, size };
            match Changes::parse(&file) {
                Some(changes) => self.changes.extend(Some(changes).filter(&mut is_wanted)),
                None if file.name.starts_with(&format!("{CHANGES}.")) => {}
                None => self.foreign.push(file),
            }
        };
        target.list(CHANGES, add).await?;
        self.changes.sort_by(|a, b| (&a.series, a.first).cmp(&(&b.series, b.first)));
        Ok(())
    }

    /// Files may overlap, because two controllers may have written for a moment.
    pub fn chain<'a>(&'a self, archive: &'a Archive) -> Chain<'a> {
        let mut chain = Chain { archive, changes: Vec::new(), after_gap: None };
        for file in self.changes.iter().filter(|file| file.series == archive.series) {
            let reached = chain.end().1;
            if file.first > reached + 1 {
                chain.after_gap = Some(file);
                break;
            }
            chain.changes.extend((file.last > reached).then_some(file));
        }
        chain
    }

    /// The archive with a name, or all if they are of one cluster. At least one.
    pub fn archives_of(&self, name: Option<&str>) -> Result<Vec<&Archive>, String> {
        let named: Vec<_> = self
            .archives
            .iter()
            .filter(|archive| name.is_none_or(|name| archive.file.name == name))
            .collect();
        match (named.iter().map(|archive| cluster_of(&archive.series)).collect::<BTreeSet<_>>().len(), name) {
            (0, Some(name)) => Err(format!("it has no scheduled archive {name}: see `k0s backup list`")),
            (0, None) => {
                Err("it has no scheduled archive; to restore one of `k0s backup`, name its file".to_owned())
            }
            (1, _) => Ok(named),
            _ => Err("it has archives of several clusters: choose one of `k0s backup list` with --archive"
                .to_owned()),
        }
    }

    /// The files that lead to a point. `from` names the archive; otherwise it is the newest that fits.
    pub fn route(&self, point: Point, from: Option<&str>) -> Result<Chain<'_>, String> {
        let named = self.archives_of(from)?;
        let oldest = named[0];
        let fits = |archive: &&&Archive| match point {
            Point::Newest => true,
            Point::Time(time) => archive.time <= time,
            Point::Revision(revision) => archive.revision <= revision,
        };
        let archive = named.iter().rev().find(fits).ok_or_else(|| {
            format!(
                "it does not reach back that far: its oldest state is of {}, revision {}",
                shown(oldest.time),
                oldest.revision
            )
        })?;
        let mut chain = self.chain(archive);
        let covers = |time: Timestamp, last: i64| match point {
            Point::Newest => false,
            Point::Time(wanted) => time > wanted,
            Point::Revision(wanted) => last >= wanted,
        };
        if covers(archive.time, archive.revision) {
            chain.changes.clear();
        } else if let Some(last) = chain.changes.iter().position(|file| covers(file.time, file.last)) {
            chain.changes.truncate(last + 1);
        } else if let Some(next) = chain.after_gap {
            return Err(format!(
                "it lacks the revisions {} to {}: {}",
                chain.end().1 + 1,
                next.first - 1,
                reachable(chain.end())
            ));
        } else if let Point::Revision(revision) = point {
            return Err(format!("it lacks the revision {revision}: {}", reachable(chain.end())));
        }
        Ok(chain)
    }
}

/// Splits a cluster's archives, the oldest first, into those to keep and the others. `newest` always stays, whatever the clock says.
pub fn retain(
    archives: Vec<Archive>,
    keep: Keep,
    newest: &str,
    now: Timestamp,
) -> (Vec<Archive>, Vec<Archive>) {
    let mut places = match keep {
        Keep::Count(count) => count - 1,
        Keep::Age(_) => 0,
    };
    archives.into_iter().rev().partition(|archive| match keep {
        _ if archive.file.name == newest => true,
        Keep::Count(_) => places.checked_sub(1).map(|left| places = left).is_some(),
        Keep::Age(age) => now.duration_since(archive.time).as_secs() <= age.as_secs() as i64,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + second).unwrap()
    }

    /// Each revision is made at the second of its number.
    fn archive(series: &str, revision: i64) -> Archive {
        Archive::parse(&Stored {
            name: Archive::name(at(revision), series, revision, &[1; 32], false),
            size: 0,
        })
        .unwrap()
    }

    fn changes(series: &str, first: i64, last: i64) -> Changes {
        Changes::parse(&Stored {
            name: Changes::name(series, (first, last), at(last), "ab", &[1; 32], true),
            size: 0,
        })
        .unwrap()
    }

    #[test]
    fn a_route_has_the_files_that_a_point_needs_and_stops_at_a_gap() {
        let files = [(5, 12), (13, 20), (15, 18), (19, 35), (41, 50)];
        let mut catalog = Catalog {
            archives: vec![archive("c-1", 10), archive("c-1", 30)],
            changes: files.map(|(first, last)| changes("c-1", first, last)).into(),
            ..Catalog::default()
        };
        catalog.changes.push(changes("c-2", 36, 40));
        let route = |catalog: &Catalog, point| {
            catalog.route(point, None).map(|chain| {
                (chain.archive.revision, chain.changes.iter().map(|file| file.last).collect::<Vec<_>>())
            })
        };
        assert_eq!(route(&catalog, Point::Revision(10)), Ok((10, vec![])));
        assert_eq!(route(&catalog, Point::Revision(21)), Ok((10, vec![12, 20, 35])));
        assert_eq!(route(&catalog, Point::Time(at(14))), Ok((10, vec![12, 20])));
        assert_eq!(route(&catalog, Point::Time(at(31))), Ok((30, vec![35])));
        for point in [Point::Newest, Point::Time(at(45)), Point::Revision(36)] {
            let error = route(&catalog, point).unwrap_err();
            assert!(error.contains("revisions 36 to 40") && error.contains("--at-revision 35"), "{error}");
        }
        assert!(route(&catalog, Point::Time(at(9))).unwrap_err().contains("oldest state"));
        catalog.archives.push(archive("other-1", 60));
        assert!(route(&catalog, Point::Newest).unwrap_err().contains("--archive"));
    }

    #[test]
    fn the_archive_that_was_just_taken_stays_although_the_clock_was_set_back() {
        let all: Vec<_> = [1, 100, 200, 300].map(|revision| archive("c-1", revision)).into();
        let kept = |keep, newest: usize, now| {
            retain(all.clone(), keep, &all[newest].file.name, at(now))
                .0
                .iter()
                .map(|archive| archive.revision)
                .collect::<Vec<_>>()
        };
        assert_eq!(kept(Keep::Count(2), 3, 300), [300, 200]);
        assert_eq!(kept(Keep::Count(2), 0, 1), [300, 1]);
        assert_eq!(kept(Keep::Age(std::time::Duration::from_secs(200)), 3, 300), [300, 200, 100]);
    }
}
