//! Decides whether a cluster may begin a new series of backups in a backup target. Pure.
//!
//! Invariant: a cluster owns a target if its datastore remembers the newest link there (the file that begins a
//! series). A copy of the cluster's disk remembers the same link, so the copy can begin a series too. The writing
//! process of the original cluster is then superseded while it still runs, which never happens within one
//! cluster. So the original takes the target back, and the copy stops writing.

use super::lineage::{Lineage, Series};
use super::names::{Changes, Kind, Link, number_of};
use super::record::BackupRecord;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error(
        "it lacks what this cluster has written to it, for example because a disk is not mounted or is not shared by all controllers"
    )]
    Replaced,
    #[error("it has the backups of another cluster")]
    Foreign,
    #[error("this cluster was restored, and the original cluster may still use the target")]
    Restored,
    #[error("another copy of this cluster has written to the target, or this cluster's disk was rolled back")]
    Taken,
    #[error("it has changes that this cluster lacks, for example because a disk was copied or rolled back")]
    Ahead,
}

pub struct Candidate<'a> {
    pub record: &'a BackupRecord,
    pub target: &'a str,
    pub machine: &'a str,
    /// The datastore's current revision.
    pub revision: i64,
    /// True if this process has until now been writing the series that the backup record names.
    pub was_writing: bool,
}

pub struct Succession<'a> {
    pub number: u32,
    pub kind: Kind,
    pub parent: String,
    /// The file of changes after which the new series continues, and the value for [`Link::shared`]. The series continues there only
    /// if the file's last revision has the same content in the datastore.
    pub after: Option<(&'a Changes, i64)>,
}

impl Candidate<'_> {
    /// Decides whether the candidate may begin the next series. `has_others` is true if the target has files of other clusters.
    pub fn succeed<'a>(&self, lineage: &'a Lineage, has_others: bool) -> Result<Succession<'a>, Refusal> {
        let numbers = lineage.series.iter().map(|series| &series.name).chain([&self.record.series]);
        let number = numbers.filter_map(|name| number_of(name)).max().unwrap_or(0).saturating_add(1);
        let (kind, place) = match self.judge(lineage, has_others) {
            judged if self.record.wants_adoption => (Kind::Adopted, judged.ok().and_then(|(_, place)| place)),
            judged => judged?,
        };
        let Some(place) = place else {
            let parent =
                self.record.restored.as_ref().map_or(&self.record.series, |restored| &restored.series);
            return Ok(Succession { number, kind, parent: parent.clone(), after: None });
        };
        // The newest archive may have a later revision than the uploaded changes.
        let after =
            lineage.line(place).last_changes().map(|file| (file, file.last.max(self.record.saved.revision)));
        Ok(Succession { number, kind, parent: lineage.series[place].name.clone(), after })
    }

    /// Returns the kind of the next series, and the index of the series whose history the datastore continues.
    fn judge(&self, lineage: &Lineage, has_others: bool) -> Result<(Kind, Option<usize>), Refusal> {
        let record = self.record;
        let head = lineage.head();
        match (&record.restored, head) {
            (None, None) if record.target == self.target => return Err(Refusal::Replaced),
            _ if lineage.series.is_empty() && has_others => return Err(Refusal::Foreign),
            _ if lineage.series.is_empty() => return Ok((Kind::Founded, None)),
            (Some(restored), Some(head)) if head.series == restored.head && head.machine == self.machine => {
                return Ok((Kind::Restored, None));
            }
            (Some(_), _) => return Err(Refusal::Restored),
            _ if record.is_behind => return Err(Refusal::Ahead),
            _ => {}
        }
        let kind = if self.was_writing { Kind::Renewed } else { Kind::Resumed };
        let Some(head) = head else {
            return Ok((kind, Some(self.of_release_100(lineage).ok_or(Refusal::Ahead)?)));
        };
        let own = lineage.place_of(&record.series).filter(|own| lineage.series[*own].link.is_some());
        let Some(own) = own else {
            return Err(if number_of(&head.series) < number_of(&record.series) {
                Refusal::Replaced
            } else {
                Refusal::Taken
            });
        };
        if head.series != record.series {
            let later: Vec<_> = lineage.links().skip_while(|link| link.series != record.series).collect();
            let is_passed_by_copy =
                self.was_writing && later.windows(2).all(|pair| follows_unasked(pair[0], pair[1]));
            return is_passed_by_copy.then_some((kind, Some(own))).ok_or(Refusal::Taken);
        }
        // The cluster may have rolled back to `+k0s.100` for a while, which adds series without a link.
        let reached = lineage.series[own..].iter().take_while(|series| self.has_reached(series)).count();
        Ok((kind, Some(own + reached.checked_sub(1).ok_or(Refusal::Ahead)?)))
    }

    /// For a target that only `+k0s.100` has written, and that therefore has no links: returns the newest series by revision or by
    /// time, if the datastore has reached the revision of that series.
    fn of_release_100(&self, lineage: &Lineage) -> Option<usize> {
        let places = 0..lineage.series.len();
        let by_clock = places.clone().max_by_key(|place| lineage.series[*place].end());
        places.last().into_iter().chain(by_clock).find(|place| self.has_reached(&lineage.series[*place]))
    }

    fn has_reached(&self, series: &Series) -> bool {
        series.revision() <= self.revision
    }
}

/// True if `next` directly follows `link`, and no operator has requested `next` with `k0s backup adopt`.
fn follows_unasked(link: &Link, next: &Link) -> bool {
    number_of(&link.series) == number_of(&next.series).and_then(|number| number.checked_sub(1))
        && (next.kind == Kind::Restored || next.kind != Kind::Adopted && next.parent == link.series)
}
