//! The list of files in a backup target, sorted by cluster and by series (the files that one process has written).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

use super::lineage::{Lineage, Series};
use super::names::{ARCHIVE, Archive, CHANGES, Changes, FILES, LINKS, Link, PINS, Stored, cluster_of};
use super::target::Target;

#[derive(Debug, Default)]
pub struct Catalog {
    /// Maps each cluster's identity to its lineage, which is the ordered list of its series of backups.
    pub clusters: BTreeMap<String, Lineage>,
    /// Names of the archives that are pinned, which protects them from deletion.
    pub pins: BTreeSet<String>,
    /// Other files at the top level of the target, such as manual archives from `k0s backup`.
    pub others: Vec<Stored>,
    /// Files that are in k0s's folders but were not written by k0s.
    pub foreign: Vec<Stored>,
}

/// How detailed the listing of the files of changes is. A busy cluster writes 30,000 such files a day.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    EachFile,
    /// Consecutive files of changes are listed as one entry, which has the name of the last file.
    Outline,
}

/// The archive or the series of backups that the user has chosen. A choice is needed if the target has several histories.
#[derive(Debug, Clone, Copy, Default)]
pub struct Choice<'a> {
    pub archive: Option<&'a str>,
    pub series: Option<&'a str>,
}

/// Maps the name of a series of backups to its missing revisions. Series without gaps have no entry.
type Gaps = BTreeMap<String, Vec<Range<i64>>>;

struct Listing {
    detail: Detail,
    series: BTreeMap<String, Series>,
    catalog: Catalog,
}

impl Listing {
    fn new(detail: Detail) -> Listing {
        Listing { detail, series: BTreeMap::new(), catalog: Catalog::default() }
    }

    fn of(&mut self, name: String) -> &mut Series {
        self.series.entry(name).or_insert_with_key(|name| Series { name: name.clone(), ..Series::default() })
    }

    fn add(&mut self, file: Stored) {
        if let Some(changes) = Changes::parse(&file) {
            let detail = self.detail;
            let all = &mut self.of(changes.series.clone()).changes;
            if detail == Detail::Outline && all.len() == all.capacity() {
                sort(all, detail);
                all.reserve(all.len());
            }
            all.push(changes);
        } else if let Some(archive) = Archive::parse(ARCHIVE, &file) {
            self.of(archive.series.clone()).archives.push(archive);
        } else if let Some(files) = Archive::parse(FILES, &file) {
            self.of(files.series.clone()).files.push(files);
        } else if let Some(link) = Link::parse(&file.name) {
            // An upload that seemed to fail may have succeeded. After the retry, the series then has two first files (links). Keep the newer one.
            let known = &mut self.of(link.series.clone()).link;
            *known = known.take().filter(|known| known.time > link.time).or(Some(link));
        } else if let Some(archive) = file.name.strip_prefix(PINS) {
            self.catalog.pins.insert(archive.to_owned());
        } else if !file.name.contains('/') {
            self.catalog.others.push(file);
        } else if !file.name.contains("/.") {
            self.catalog.foreign.push(file);
        }
    }

    fn gaps(&mut self) -> Gaps {
        let mut gaps = Gaps::new();
        for (name, series) in &mut self.series {
            sort(&mut series.changes, self.detail);
            let mut covered = series.archives.iter().map(|archive| archive.revision).min();
            for file in &series.changes {
                if let Some(next) = covered.map(|last| last + 1).filter(|next| *next < file.first) {
                    gaps.entry(name.clone()).or_default().push(next..file.first);
                }
                covered = covered.max(Some(file.last));
            }
        }
        gaps
    }

    /// Adds the file only if it contains some of the missing revisions in `gaps`.
    fn fill(&mut self, gaps: &Gaps, file: Stored) {
        let fills = |changes: Changes| {
            let mut gaps = gaps.get(&changes.series).into_iter().flatten();
            gaps.any(|gap| changes.first < gap.end && changes.last >= gap.start)
        };
        if Changes::parse(&file).is_some_and(fills) {
            self.add(file);
        }
    }

    fn finish(mut self) -> Catalog {
        let mut clusters = BTreeMap::<String, Vec<Series>>::new();
        for (name, mut series) in self.series {
            sort(&mut series.changes, self.detail);
            for archives in [&mut series.archives, &mut series.files] {
                archives.sort_by_key(|archive| (archive.revision, archive.time));
            }
            clusters.entry(cluster_of(&name).to_owned()).or_default().push(series);
        }
        self.catalog.clusters =
            clusters.into_iter().map(|(name, series)| (name, Lineage::of(series))).collect();
        self.catalog.others.sort_by(|a, b| a.name.cmp(&b.name));
        self.catalog
    }
}

fn sort(changes: &mut Vec<Changes>, detail: Detail) {
    changes.sort_by_key(|file| file.first);
    changes.dedup_by(|next, run| {
        let joins = detail == Detail::Outline && next.first <= run.last + 1;
        if joins && next.last > run.last {
            *run = Changes { first: run.first, ..next.clone() };
        }
        joins
    });
}

impl Catalog {
    pub async fn read(target: &Target, detail: Detail) -> io::Result<Catalog> {
        let mut listing = Listing::new(detail);
        // List the links (the files that begin a series) last, so that every series whose files were listed also has its link.
        for folder in ["", CHANGES, FILES, PINS, LINKS] {
            target.list(folder, |name, size| listing.add(Stored { name, size })).await?;
        }
        // A directory listing can miss a file that is written during the listing, and still include a later file. A second listing
        // includes every file that is older than the newest file of the first listing.
        let gaps = listing.gaps();
        if !gaps.is_empty() {
            target.list(CHANGES, |name, size| listing.fill(&gaps, Stored { name, size })).await?;
        }
        Ok(listing.finish())
    }

    pub fn of(names: impl Iterator<Item = String>, detail: Detail) -> Catalog {
        let mut listing = Listing::new(detail);
        names.for_each(|name| listing.add(Stored { name, size: 0 }));
        listing.finish()
    }

    /// Returns the lineage (all series of backups) of the chosen cluster, or of the only cluster. The lineage has at least one archive.
    pub fn lineage(&self, choice: Choice<'_>) -> Result<&Lineage, String> {
        let is_chosen = |lineage: &&Lineage| {
            lineage.archives().any(|(_, archive)| choice.archive.is_none_or(|name| archive.file.name == name))
                && choice.series.is_none_or(|name| lineage.place_of(name).is_some())
        };
        match (&self.clusters.values().filter(is_chosen).collect::<Vec<_>>()[..], choice) {
            ([only], _) => Ok(only),
            ([], Choice { archive: Some(name), .. }) => {
                Err(format!("it has no scheduled archive {name}: see `k0s backup list`"))
            }
            ([], Choice { series: Some(name), .. }) => {
                Err(format!("it has no series of backups with the name {name}: see `k0s backup list`"))
            }
            ([], _) => {
                Err("it has no scheduled archive. To restore an archive from a manual `k0s backup`, give the path of that archive".to_owned())
            }
            _ => Err("it has archives of several clusters: choose an archive from `k0s backup list` with --archive"
                .to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_listing_fills_the_gaps_of_the_first_and_makes_no_new_one() {
        let file = |first: i64| {
            let rest = "20261231T081254.472Z_f2b8f2ed_9e52a0ede129e952.zst";
            Stored {
                name: format!("{CHANGES}74ab57f6-000009-60b46615_{first}_{}_{rest}", first + 9),
                size: 0,
            }
        };
        for detail in [Detail::EachFile, Detail::Outline] {
            let mut listing = Listing::new(detail);
            [10, 30].into_iter().for_each(|first| listing.add(file(first)));
            let gaps = listing.gaps();
            assert_eq!(gaps.len(), 1);
            [10, 20, 30, 50].into_iter().for_each(|first| listing.fill(&gaps, file(first)));
            assert!(listing.gaps().is_empty());
        }
    }
}
