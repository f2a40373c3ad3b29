//! Entry point for fuzzing the file names in a backup target, and the content of files of changes.

use jiff::Timestamp;

use super::catalog::{Catalog, Choice, Detail};
use super::changes;
use super::route::{Point, reachable};

/// Plans restores from a target with these file names, and decodes the uncompressed `content` as if it were each of the files of
/// changes. Returns the number of revisions that it has decoded.
///
/// # Panics
/// If a route has a gap.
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
