//! Chooses the files in a backup target that are needed to restore a given state of the cluster. Pure.
//!
//! Invariant: the chosen files (a chain) belong to one history, and have no gap. If several histories contain the requested
//! state, the user must choose.

use jiff::Timestamp;

use super::catalog::{Catalog, Choice};
use super::lineage::{Lineage, Moment};
use super::names::{Archive, Changes, shown};

/// The state that a restore should produce.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Point {
    Newest,
    Time(Timestamp),
    Revision(i64),
}

/// An archive, and the changes that follow it without a gap.
pub struct Chain<'a> {
    /// The series (the backups of one process) in which the chain ends.
    pub series: &'a str,
    pub point: Point,
    pub archive: &'a Archive,
    /// The archive with the configuration and the other files at the requested point, if it is newer than `archive`.
    pub files: Option<&'a Archive>,
    /// The files of changes, each with the last revision that it contributes.
    pub changes: Vec<(&'a Changes, i64)>,
    /// If the chain ends at a gap, the first file after the missing revisions.
    pub after_gap: Option<&'a Changes>,
}

/// Returns the remedy for a damaged or missing file: a message that names the last state that can be restored.
pub fn reachable((time, revision): Moment) -> String {
    format!("the cluster can be restored up to {} (--at-revision {revision})", shown(time))
}

impl Point {
    /// True if a state is at or before this point. Times are compared only within the series of backups that contains the point.
    /// States in the earlier series (its ancestors) always count as earlier, whatever their timestamps are.
    fn includes(self, (time, revision): Moment, is_of_ancestor: bool) -> bool {
        match self {
            Point::Newest => true,
            Point::Time(wanted) => is_of_ancestor || time <= wanted,
            Point::Revision(wanted) => revision <= wanted,
        }
    }
}

impl Chain<'_> {
    /// The newest state in the chain's files.
    pub fn end(&self) -> Moment {
        self.changes
            .last()
            .map_or((self.archive.time, self.archive.revision), |(file, last)| (file.time, *last))
    }

    /// True if the state is at or before the point that is to be restored.
    pub fn includes(&self, series: &str, moment: Moment) -> bool {
        self.point.includes(moment, series != self.series)
    }
}

impl Catalog {
    pub fn route(&self, point: Point, choice: Choice<'_>) -> anyhow::Result<(&Lineage, Chain<'_>)> {
        let lineage = self.lineage(choice).map_err(anyhow::Error::msg)?;
        Ok((lineage, lineage.route(point, choice).map_err(anyhow::Error::msg)?))
    }
}

impl Lineage {
    /// Builds the chain that starts at `archive` and leads to the series of backups at index `place`. Files of changes may overlap.
    pub fn chain<'a>(&'a self, place: usize, archive: &'a Archive, point: Point) -> Chain<'a> {
        let line = self.line(place);
        let series = &self.series[place].name;
        let mut chain = Chain { series, point, archive, files: None, changes: Vec::new(), after_gap: None };
        for (n, (file, last)) in line.changes().enumerate() {
            let reached = chain.end().1;
            if point == Point::Revision(reached) {
                break;
            }
            if file.first > reached + 1 {
                // Old archives are kept longer than their changes. The first remaining file of changes then belongs to a later archive. In
                // that case, the missing revisions before the file do not count as a gap.
                let is_pruned = n == 0 && line.archives().any(|later| later.revision > reached);
                chain.after_gap = (!is_pruned).then_some(file);
                break;
            }
            chain.changes.extend((last > reached).then_some((file, last)));
            if last > reached && !chain.includes(&file.series, (file.time, last)) {
                break;
            }
        }
        chain.files = line.files().rfind(|files| {
            (archive.revision + 1..=chain.end().1).contains(&files.revision)
                && chain.includes(&files.series, (files.time, files.revision))
        });
        chain
    }

    /// Builds the chain from an archive to the last change that follows it.
    pub fn chain_from<'a>(&'a self, (place, archive): (usize, &'a Archive)) -> Chain<'a> {
        let is_heir = |later: &usize| {
            self.series[*later].is_rival == self.series[place].is_rival
                && self.line(*later).archives().any(|own| own == archive)
        };
        self.chain((place..self.series.len()).rfind(is_heir).unwrap_or(place), archive, Point::Newest)
    }

    pub fn route(&self, point: Point, choice: Choice<'_>) -> Result<Chain<'_>, String> {
        let is_chosen = |archive: &&Archive| choice.archive.is_none_or(|name| archive.file.name == name);
        let chosen_line = choice.series.and_then(|name| self.place_of(name)).map(|place| self.line(place));
        let is_usable = |place: &usize| {
            let series = &self.series[*place];
            chosen_line.as_ref().is_none_or(|line| line.has(&series.name))
                && series.end().is_some()
                && self.line(*place).archives().any(|archive| is_chosen(&archive))
        };
        let usable: Vec<usize> = (0..self.series.len()).filter(is_usable).collect();
        let base = |place: usize| {
            self.line(place).archives().filter(is_chosen).rfind(|archive| {
                point.includes((archive.time, archive.revision), archive.series != self.series[place].name)
            })
        };
        let mut places = match point {
            Point::Newest => self.newest(&usable),
            Point::Time(time) => self.at_time(&usable, time),
            Point::Revision(revision) => self.at_revision(&usable, revision),
        };
        places.retain(|place| base(*place).is_some());
        let place = match (&places[..], choice.series) {
            ([only], _) | ([.., only], Some(_)) => *only,
            ([], _) => {
                let oldest =
                    self.archives().map(|(_, archive)| archive).find(is_chosen).ok_or("it has no archive")?;
                return Err(format!(
                    "it does not reach back that far: its oldest state is from {}, revision {}",
                    shown(oldest.time),
                    oldest.revision
                ));
            }
            _ => return Err(self.question(&places)),
        };
        let chain = self.chain(place, base(place).expect("the others were left out"), point);
        let reached = chain.end().1;
        let way_out = reachable(chain.end());
        match (chain.after_gap, point) {
            (Some(next), _) => {
                Err(format!("it lacks the revisions {} to {}: {way_out}", reached + 1, next.first - 1))
            }
            (None, Point::Revision(wanted)) if wanted > reached => {
                Err(format!("it lacks the revision {wanted}: {way_out}"))
            }
            _ => Ok(chain),
        }
    }

    fn end(&self, place: usize) -> Moment {
        self.series[place].end().unwrap_or_default()
    }

    fn newest(&self, usable: &[usize]) -> Vec<usize> {
        let own = || usable.iter().copied().filter(|place| !self.series[*place].is_rival);
        let Some(last) = own().next_back() else { return usable.last().copied().into_iter().collect() };
        // A series of backups from `+k0s.100` does not name its parent. Its place in the order is certain only if revisions and
        // timestamps give the same order.
        let by_clock = own()
            .max_by_key(|place| self.end(*place).0)
            .filter(|place| *place != last && self.series[last].link.is_none());
        self.open_rival()
            .filter(|rival| usable.contains(rival))
            .into_iter()
            .chain(by_clock)
            .chain([last])
            .collect()
    }

    /// Returns all series of backups whose period includes `time`. If there are none, returns the series that ended last before `time`.
    fn at_time(&self, usable: &[usize], time: Timestamp) -> Vec<usize> {
        let has_begun = |place: &usize| {
            let series = &self.series[*place];
            let link = series.link.as_ref().filter(|link| link.shared > 0 && !series.changes.is_empty());
            link.is_some_and(|link| link.time <= time)
                || series.archives.iter().any(|archive| archive.time <= time)
        };
        let mut places: Vec<_> =
            usable.iter().copied().filter(|place| has_begun(place) && time <= self.end(*place).0).collect();
        let own: Vec<_> = usable.iter().copied().filter(|place| !self.series[*place].is_rival).collect();
        let nearest = own.iter().filter(|place| has_begun(place)).max_by_key(|place| self.end(**place).0);
        if let Some(nearest) = nearest.filter(|_| !places.iter().any(|place| own.contains(place))) {
            // If the clock was set back, later series may also have begun before `time`.
            let last =
                own.iter().filter(|place| *place > nearest).take_while(|place| has_begun(place)).last();
            places.extend(last.into_iter().chain([nearest]));
        }
        places.sort_unstable();
        places
    }

    /// Returns all series of backups that contain `revision`. If there are none, returns the last series that has an archive from
    /// before `revision`.
    fn at_revision(&self, usable: &[usize], revision: i64) -> Vec<usize> {
        let has_it = |place: &usize| {
            let series = &self.series[*place];
            series.archives.iter().any(|archive| archive.revision == revision)
                || series.changes.iter().any(|file| (file.first..=file.last).contains(&revision))
        };
        let mut places: Vec<_> = usable.iter().copied().filter(has_it).collect();
        // A series may repeat revisions that it shares with its parent.
        places.dedup_by(|later, earlier| {
            self.series[*later].link.as_ref().is_some_and(|link| link.shared >= revision)
                && self.line(*later).has(&self.series[*earlier].name)
        });
        if places.is_empty() {
            places.extend(
                usable
                    .iter()
                    .rfind(|place| self.line(**place).archives().any(|archive| archive.revision <= revision)),
            );
        }
        places
    }

    fn question(&self, places: &[usize]) -> String {
        let option = |place: &usize| {
            let series = &self.series[*place];
            let (time, revision) = self.end(*place);
            let note = if series.is_rival { ", written by a copy of the cluster" } else { "" };
            format!("--series {} (until {}, revision {revision}{note})", series.name, shown(time))
        };
        let options: Vec<_> = places.iter().map(option).collect();
        format!(
            "it contains conflicting histories of the cluster. Perhaps a copy of the cluster has run, or a clock was changed. Choose a \
             history with {}",
            options.join(" or ")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::catalog::Detail;
    use crate::backup::names::ARCHIVE;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + second).unwrap()
    }

    #[test]
    fn a_route_has_the_files_that_a_point_needs_and_stops_at_a_gap() {
        // In this test, revision N is made at second N.
        let archive =
            |series, second, revision| Archive::name(ARCHIVE, at(second), series, revision, &[1; 8], false);
        let changes = [
            ("c-1", 5, 12),
            ("c-1", 13, 20),
            ("c-1", 15, 18),
            ("c-1", 19, 35),
            ("c-1", 41, 50),
            ("c-2", 36, 40),
        ]
        .map(|(series, first, last)| Changes::name(series, (first, last), at(last), "ab", &[1; 8], true));
        let route = |further: Option<String>, point| {
            let names = changes
                .iter()
                .cloned()
                .chain([archive("c-1", 10, 10), archive("c-1", 30, 30)])
                .chain(further);
            let catalog = Catalog::of(names, Detail::EachFile);
            let (_, chain) = catalog.route(point, Choice::default()).map_err(|error| error.to_string())?;
            Ok::<_, String>((
                chain.archive.revision,
                chain.changes.iter().map(|(_, last)| *last).collect::<Vec<_>>(),
            ))
        };
        assert_eq!(route(None, Point::Revision(10)), Ok((10, vec![])));
        assert_eq!(route(None, Point::Revision(21)), Ok((10, vec![12, 20, 35])));
        assert_eq!(route(None, Point::Time(at(14))), Ok((10, vec![12, 20])));
        assert_eq!(route(None, Point::Time(at(31))), Ok((30, vec![35])));
        for point in [Point::Newest, Point::Time(at(45)), Point::Revision(36)] {
            let error = route(None, point).unwrap_err();
            assert!(error.contains("revisions 36 to 40") && error.contains("--at-revision 35"), "{error}");
        }
        assert!(route(None, Point::Time(at(9))).unwrap_err().contains("oldest state"));
        assert!(route(Some(archive("other-1", 60, 60)), Point::Newest).unwrap_err().contains("--archive"));
        // The release `+k0s.100` allowed a restored copy of a cluster to write to the same target as the original cluster.
        assert!(route(Some(archive("c-3", 20, 1000)), Point::Newest).unwrap_err().contains("--series c-3"));
    }

    #[test]
    fn a_time_near_a_clock_jump_never_restores_a_much_older_state() {
        let route = |archives: &[(&str, i64, i64)], point| {
            let names = archives.iter().map(|(series, second, revision)| {
                Archive::name(ARCHIVE, at(*second), series, *revision, &[1; 8], false)
            });
            Catalog::of(names, Detail::EachFile)
                .route(point, Choice::default())
                .ok()
                .map(|(_, chain)| chain.archive.revision)
        };
        let stepped =
            [("c-1-a", 0, 1), ("c-2-a", 3600, 2), ("c-3-a", 20, 3), ("c-4-a", -90, 4), ("c-5-a", 40, 5)];
        assert_eq!(
            [5, 35, 45].map(|second| route(&stepped, Point::Time(at(second)))),
            [Some(1), None, Some(5)]
        );
        // `+k0s.100` has taken two archives of an idle cluster.
        assert_eq!(route(&[("c-b", 0, 7), ("c-a", 5, 7)], Point::Newest), Some(7));
    }
}
