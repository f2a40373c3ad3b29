//! Decides which of a cluster's files in the backup target are no longer needed. Pure.
//!
//! Invariant: ages count only the time in which a controller was taking backups (the uptime). Changing a clock does not affect
//! this time. So the target keeps at least the files that `spec.backup` asks for.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;

use super::lineage::Lineage;
use super::names::{Archive, Changes};
use crate::config::{BackupSpec, Keep};

const DAY: Duration = Duration::from_hours(24);
/// The default of `keepAtLeast`.
const ARCHIVES_MIN: i32 = 3;

pub struct Retention<'a> {
    pub settings: &'a BackupSpec,
    pub pins: &'a BTreeSet<String>,
    pub now: Timestamp,
    pub uptime: Duration,
}

#[derive(Debug, Default)]
pub struct Expired {
    /// The expired files. These are archives, and the first file (link) of each series of backups that has no other files left.
    pub names: Vec<String>,
    /// Maps each series of backups to a revision. The files of changes in that series are expired if they end before this revision.
    changes_before: BTreeMap<String, i64>,
}

impl Expired {
    pub fn has(&self, file: &Changes) -> bool {
        self.changes_before.get(&file.series).is_some_and(|revision| file.last < *revision)
    }
}

impl Retention<'_> {
    /// Returns the expired files. `verified` names the newest archive that was read back successfully. If that archive is missing,
    /// nothing expires. Archives that are newer than `verified` are ignored.
    pub fn expired(&self, lineage: &Lineage, verified: &str) -> Expired {
        let mut own: Vec<_> = lineage.own_archives().collect();
        let Some(newest) = own.iter().position(|(_, archive)| archive.file.name == verified) else {
            return Expired::default();
        };
        own.truncate(newest + 1);
        let ages: Vec<_> = own.iter().map(|(place, archive)| self.age(lineage, *place, archive)).collect();
        let first = match self.settings.keep {
            Keep::Count(count) => own.len().saturating_sub(count.max(1) as usize),
            Keep::Age(window) => {
                let least = self.settings.keep_at_least.unwrap_or(ARCHIVES_MIN).max(1) as usize;
                // Keep the last archive before the retention window, because a restore to the beginning of the window needs it.
                let older = ages.iter().take_while(|age| **age > window).count();
                older.saturating_sub(1).min(own.len().saturating_sub(least))
            }
        };
        let steps = (0..first)
            .filter(|n| self.is_step(own[..*n].last().map(|(_, before)| *before), own[*n].1, ages[*n]));
        let kept: BTreeSet<_> = steps.map(|n| &own[n].1.file.name).chain(self.pins).collect();

        let mut expired = Expired::default();
        let (base_place, base) = own[first];
        let before = lineage.archives().map(|(_, archive)| archive).take_while(|archive| *archive != base);
        expired
            .names
            .extend(before.map(|archive| &archive.file.name).filter(|name| !kept.contains(name)).cloned());
        let tail = lineage.line(lineage.series.len() - 1).last_changes();
        for (place, series) in lineage.series[..=base_place].iter().enumerate() {
            let needed = if place == base_place { base.revision } else { i64::MAX };
            let old_files = series.files.iter().filter(|files| files.revision <= needed);
            expired.names.extend(old_files.map(|files| files.file.name.clone()));
            let tail = tail.filter(|tail| tail.series == series.name).map_or(i64::MAX, |tail| tail.last);
            expired.changes_before.insert(series.name.clone(), needed.min(tail));
            // A series of backups without data still needs its first file (the link) in two cases. The link gives the age of a preceding
            // series from `+k0s.100`, which has no link itself. It also shows that a neighbouring series comes from a copy of the cluster.
            let is_needed = series.end().is_some()
                || lineage.series[..place]
                    .last()
                    .is_some_and(|before| before.link.is_none() || before.is_rival)
                || lineage.series.get(place + 1).is_some_and(|next| next.is_rival);
            expired.names.extend(series.link.iter().filter(|_| !is_needed).map(|link| link.name()));
        }
        expired
    }

    fn age(&self, lineage: &Lineage, place: usize, archive: &Archive) -> Duration {
        if let Some(link) = &lineage.series[place].link {
            return self.uptime.saturating_sub(link.uptime_at(archive.time));
        }
        // Backups of `+k0s.100` have no link file, so their uptime is unknown. Estimate the age as a sum: the clock time from the
        // archive to the last file of its series, plus the uptime since the next link file.
        let mut later = lineage.series[place..].iter();
        let ends = later
            .clone()
            .take_while(|series| series.link.is_none())
            .filter_map(|series| Some(series.end()?.0));
        let Some(link) = later.find_map(|series| series.link.as_ref()) else { return Duration::ZERO };
        let end = ends.filter(|end| *end <= link.time.min(self.now)).last().unwrap_or(archive.time);
        self.uptime.saturating_sub(link.uptime)
            + Duration::try_from(end.duration_since(archive.time)).unwrap_or_default()
    }

    /// True if `keepDaily`, `keepWeekly` or `keepMonthly` keeps the archive. The archive must be the first of its day, week or month
    /// in UTC, and young enough for that setting.
    fn is_step(&self, before: Option<&Archive>, archive: &Archive, age: Duration) -> bool {
        let BackupSpec { keep_daily, keep_weekly, keep_monthly, .. } = *self.settings;
        [(keep_daily, 1, "%F"), (keep_weekly, 7, "%G %V"), (keep_monthly, 31, "%Y %m")].into_iter().any(
            |(count, days, format)| {
                let period = |archive: &Archive| archive.time.strftime(format).to_string();
                age < DAY * days * count.unsigned_abs() && before.map(period) != Some(period(archive))
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::catalog::{Catalog, Detail};
    use crate::backup::names::ARCHIVE;

    #[test]
    fn steps_thin_out_the_archives_before_the_window() {
        let link = "lineage/c-000001-0_founded__0_20270101T000000.000Z_0_0000000000000000";
        let (start, mut names): (Timestamp, _) =
            ("2027-01-01T00:00:00Z".parse().unwrap(), vec![link.to_owned()]);
        let settings = BackupSpec {
            keep: Keep::Age(DAY / 4),
            keep_daily: 4,
            keep_weekly: 2,
            keep_monthly: 2,
            ..BackupSpec::default()
        };
        for n in 0..200 {
            let uptime = DAY * n / 2;
            let now = start + DAY * n / 2;
            names.push(Archive::name(ARCHIVE, now, "c-000001-0", n.into(), &[0; 8], false));
            let catalog = Catalog::of(names.iter().cloned(), Detail::Outline);
            let retention = Retention { settings: &settings, pins: &catalog.pins, now, uptime };
            assert!(retention.expired(&catalog.clusters["c"], "one that is missing").names.is_empty());
            let expired = retention.expired(&catalog.clusters["c"], &names[names.len() - 1]);
            names.retain(|name| !expired.names.contains(name));
        }
        let kept: Vec<_> = names[1..].iter().map(|name| &name[ARCHIVE.len() + 4..][..7]).collect();
        assert_eq!(
            kept.join(" "),
            "0301T00 0329T00 0401T00 0405T00 0407T00 0408T00 0409T00 0409T12 0410T00 0410T12"
        );
    }
}
