//! Entry for the fuzz target of the names in a target, and of files of changes.

use jiff::Timestamp;

use super::catalog::{Archive, Catalog, Changes, Point, Stored};
use super::changes;

/// Finds the ways through files with these names, and reads `content`, which is not compressed, as that of each file of changes.
/// Returns the number of revisions that it has read.
///
/// # Panics
/// If a way has a gap.
pub fn read(names: &str, content: &[u8]) -> usize {
    let files: Vec<_> = names.lines().map(|name| Stored { name: name.to_owned(), size: 0 }).collect();
    let (archives, changes) = (
        files.iter().filter_map(Archive::parse).collect(),
        files.iter().filter_map(Changes::parse).collect(),
    );
    let catalog = Catalog { archives, changes, ..Catalog::default() };
    for chain in [Point::Newest, Point::Revision(7), Point::Time(Timestamp::UNIX_EPOCH)]
        .into_iter()
        .flat_map(|point| catalog.route(point, None))
    {
        let ends = [chain.archive.revision].into_iter().chain(chain.changes.iter().map(|file| file.last));
        assert!(ends.zip(&chain.changes).all(|(end, next)| next.first <= end + 1));
    }
    let compressed = zstd::bulk::compress(content, 1).expect("memory takes all");
    let revisions: Vec<_> =
        catalog.changes.iter().flat_map(|file| changes::read(file, &compressed[..])).flatten().collect();
    for revision in &revisions {
        super::catalog::reachable((revision.time(), revision.number()));
    }
    revisions.len()
}
