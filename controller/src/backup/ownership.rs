//! Decides whether a cluster may begin a new series of backups in a backup target. Pure.
//!
//! Invariant: a cluster owns a target if its datastore has recorded the target's newest link (the file that begins a series).
//!
//! A copy of the cluster's disk has recorded the same link, so the copy can begin a series too. The original cluster then sees
//! that another writer has replaced it while it was still writing. That never happens within one cluster, so the original takes
//! the target back, and the copy stops writing.

use super::lineage::{Lineage, Series};
use super::names::{Changes, Kind, Link, number_of};
use super::record::BackupRecord;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error(
        "the target lacks the backups that this cluster has written there. Perhaps a disk is not mounted, or is not shared by all \
         controllers"
    )]
    Replaced,
    #[error("the target contains the backups of another cluster")]
    Foreign,
    #[error("this cluster was restored, and the original cluster may still use the target")]
    Restored,
    #[error("another copy of this cluster has written to the target, or this cluster's disk was rolled back")]
    Taken,
    #[error(
        "the target contains changes that this cluster does not have. Perhaps a disk was copied or rolled back"
    )]
    Ahead,
}

pub struct Candidate<'a> {
    pub record: &'a BackupRecord,
    pub target: &'a str,
    pub machine: &'a str,
    /// The datastore's current revision.
    pub revision: i64,
    /// True if this process was the writer of the series of backups that `record` names, up to now.
    pub was_writing: bool,
}

pub struct Succession<'a> {
    pub number: u32,
    pub kind: Kind,
    pub parent: String,
    /// The file of changes after which the new series of backups continues, and the value for [`Link::shared`]. This applies only
    /// if the file's last revision has the same content in the datastore.
    pub after: Option<(&'a Changes, i64)>,
}

impl Candidate<'_> {
    /// Decides whether this cluster may begin the next series of backups. `has_others` is true if the target has files of other clusters.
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

    /// Returns why the next series of backups begins, and the index of the existing series that matches the datastore's history.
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
        // The cluster may have run the older release `+k0s.100` for a while. That release writes its series of backups without the
        // first file (the link).
        let reached = lineage.series[own..].iter().take_while(|series| self.has_reached(series)).count();
        Ok((kind, Some(own + reached.checked_sub(1).ok_or(Refusal::Ahead)?)))
    }

    /// Finds the series of backups to continue, in a target that only the release `+k0s.100` has written. Such a target has no link
    /// files. Returns the newest series by revision, or else by time, provided that the datastore has reached that series' revision.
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
