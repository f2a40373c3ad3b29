//! Entry point for fuzzing the file names in a backup target, and the content of files of changes.

use jiff::Timestamp;

use super::catalog::{Catalog, Choice, Detail};
use super::changes;
use super::route::{Point, reachable};

/// Plans restores from a backup target that has these file names. For each file of changes, it decodes `content` as that file's
/// uncompressed content. Returns the number of decoded revisions.
///
/// # Panics
/// If a planned restore lacks some revisions.
pub fn read(names: &str, content: &[u8]) -> usize {
    let catalog = Catalog::of(names.lines().map(str::to_owned), Detail::EachFile);
    for (_, chain) in [Point::Newest, Point::Revision(7), Point::Time(Timestamp::UNIX_EPOCH)]
        .into_iter()
        .flat_map(|point| catalog.route(point, Choice::default()))
    {
        let ends = [chain.archive.revision].into_iter().chain(chain.changes.iter().map(|(_, last)| *last));
        assert!(ends.zip(&chain.changes).all(|(end, (next, _))| next.first <= end + 1));
    }
    let compressed = zstd::bulk::compress(content, 1).expect("memory takes all");
    let revisions: Vec<_> = catalog
        .clusters
        .values()
        .flat_map(|lineage| &lineage.series)
        .flat_map(|series| &series.changes)
        .flat_map(|file| changes::read(file, &compressed[..]))
        .flatten()
        .collect();
    for revision in &revisions {
        reachable((revision.time(), revision.number()));
    }
    revisions.len()
}
