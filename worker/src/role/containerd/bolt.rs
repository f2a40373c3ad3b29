//! Checks the structure of a bbolt file, the format of containerd's databases, by visiting every page of every nested bucket.
//!
//! Invariant: a file counts as damaged only if bbolt itself would refuse to open it, or would panic. The check terminates for any
//! input, because it visits no page twice. The crate `kine-bbolt` describes the format, but its reader is for etcd's flat buckets.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

const MAGIC_AND_VERSION: u64 = 2 << 32 | 0xed0c_daed;
const META_BYTES: usize = 80;
/// The length of a page's header, of an element, and of a bucket's header.
const HEADER_BYTES: usize = 16;
const BRANCH: u64 = 0x01;
const LEAF: u64 = 0x02;
const FREELIST: u64 = 0x10;
const NO_FREELIST: u64 = u64::MAX;

#[derive(Debug, thiserror::Error)]
pub(super) enum Fault {
    #[error("both meta pages are invalid")]
    NoMeta,
    #[error("page {0} is missing or invalid")]
    Page(u64),
    /// The file could not be read, which does not mean that its content is damaged.
    #[error(transparent)]
    Unreadable(#[from] io::Error),
}

struct Meta {
    page_bytes: u64,
    root: u64,
    freelist: u64,
    transaction: u64,
}

/// A page that is still to be visited, with the range in which its parent expects its keys.
#[derive(Default)]
struct Visit {
    page: u64,
    from: Vec<u8>,
    before: Option<Vec<u8>>,
}

/// Checks the database file for damage. No process may write to the file during the check.
pub(super) fn check(file: &File) -> Result<(), Fault> {
    let file_bytes = file.metadata()?.len();
    // bbolt makes a new database in an empty file.
    if file_bytes == 0 {
        return Ok(());
    }
    let meta = newest_meta(file, file_bytes)?.ok_or(Fault::NoMeta)?;
    let read = |page: u64| {
        let offset = page.saturating_mul(meta.page_bytes);
        let header = read_at(file, file_bytes, offset, HEADER_BYTES as u64)?.ok_or(Fault::Page(page))?;
        let length = (number(&header, 12, 4).unwrap_or(0) + 1) * meta.page_bytes;
        let has_own_number = page > 1 && number(&header, 0, 8) == Some(page);
        let bytes = if has_own_number { read_at(file, file_bytes, offset, length)? } else { None };
        bytes.ok_or(Fault::Page(page))
    };
    if meta.freelist != NO_FREELIST && number(&read(meta.freelist)?, 8, 2) != Some(FREELIST) {
        return Err(Fault::Page(meta.freelist));
    }
    let mut seen = BTreeSet::new();
    let mut left = vec![Visit { page: meta.root, ..Visit::default() }];
    while let Some(visit) = left.pop() {
        let found = children(&read(visit.page)?, &visit).filter(|_| seen.insert(visit.page));
        left.extend(found.ok_or(Fault::Page(visit.page))?);
    }
    Ok(())
}

/// Returns the newest meta page. The first meta page is at the start of the file. The second meta page follows one page later,
/// but the page size is not known yet.
fn newest_meta(file: &File, file_bytes: u64) -> io::Result<Option<Meta>> {
    let mut found = Vec::new();
    for offset in [0].into_iter().chain((10..=16).map(|bits| 1 << bits)) {
        let meta = read_at(file, file_bytes, offset, META_BYTES as u64)?.and_then(|bytes| meta(&bytes));
        found.extend(meta.filter(|meta| offset == 0 || offset == meta.page_bytes));
    }
    Ok(found.into_iter().max_by_key(|meta| meta.transaction))
}

fn meta(bytes: &[u8]) -> Option<Meta> {
    let is_valid =
        number(bytes, 16, 8)? == MAGIC_AND_VERSION && number(bytes, 72, 8)? == fnv1a(&bytes[16..72]);
    is_valid.then_some(Meta {
        page_bytes: number(bytes, 24, 4)?,
        root: number(bytes, 32, 8)?,
        freelist: number(bytes, 48, 8)?,
        transaction: number(bytes, 64, 8)?,
    })
}

/// Returns the pages that this page refers to, or `None` if the page is invalid.
fn children(page: &[u8], visit: &Visit) -> Option<Vec<Visit>> {
    let kind = number(page, 8, 2).filter(|kind| [BRANCH, LEAF].contains(kind))?;
    let mut found: Vec<Visit> = Vec::new();
    let mut previous = None;
    for index in 0..number(page, 10, 2)? as usize {
        let element = page.get(HEADER_BYTES * (index + 1)..)?;
        let field = |at| usize::try_from(number(element, at, 4)?).ok();
        // An element of a leaf has flags before the position and the length of its key.
        let first = if kind == LEAF { 4 } else { 0 };
        let (key, rest) = element.get(field(first)?..)?.split_at_checked(field(first + 4)?)?;
        let is_in_range = *key >= *visit.from && visit.before.as_deref().is_none_or(|before| key < before);
        if !is_in_range || previous.replace(key).is_some_and(|previous| previous >= key) {
            return None;
        }
        if kind == BRANCH {
            if let Some(last) = found.last_mut() {
                last.before = Some(key.to_vec());
            }
            found.push(Visit {
                page: number(element, 8, 8)?,
                from: key.to_vec(),
                before: visit.before.clone(),
            });
            continue;
        }
        let value = rest.get(..field(12)?)?;
        let is_bucket = field(0)? & 1 == 1;
        // A bucket whose root is 0 lies inside the value, and has no further buckets.
        if is_bucket && let root @ 1.. = number(value, 0, 8)? {
            found.push(Visit { page: root, ..Visit::default() });
        }
    }
    Some(found)
}

/// Returns `None` if the file ends too early.
fn read_at(file: &File, file_bytes: u64, offset: u64, length: u64) -> io::Result<Option<Vec<u8>>> {
    if offset.saturating_add(length) > file_bytes {
        return Ok(None);
    }
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(Some(bytes))
}

/// Reads a little-endian number of `length` bytes.
fn number(bytes: &[u8], at: usize, length: usize) -> Option<u64> {
    Some(bytes.get(at..at + length)?.iter().rfold(0, |number, byte| number << 8 | u64::from(*byte)))
}

fn fnv1a(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

#[cfg(test)]
pub(super) mod tests {
    use std::io::Write;

    use super::*;

    const PAGE: usize = 4096;

    /// Page 2 is the root and holds a bucket. That bucket's branch is page 3, and its leaves are the pages 4 and 5.
    pub fn healthy() -> Vec<u8> {
        let mut file = vec![0; 6 * PAGE];
        let mut write = |page: usize, at: usize, words: &[u64]| {
            let bytes = Vec::from_iter(words.iter().flat_map(|word| word.to_le_bytes()));
            file[page * PAGE + at..][..bytes.len()].copy_from_slice(&bytes);
            fnv1a(&bytes)
        };
        for page in 0..2 {
            let checksum =
                write(page, 16, &[MAGIC_AND_VERSION, PAGE as u64, 2, 0, NO_FREELIST, 6, page as u64]);
            write(page, 72, &[checksum]);
        }
        write(2, 0, &[2, 1 << 16 | LEAF, 16 << 32 | 1, 16 << 32 | 8, 7, 3, 0]);
        write(3, 0, &[3, 2 << 16 | BRANCH, 8 << 32 | 32, 4, 8 << 32 | 24, 5, 1, 2]);
        write(4, 0, &[4, 1 << 16 | LEAF, 16 << 32, 8, 1]);
        write(5, 0, &[5, 1 << 16 | LEAF, 16 << 32, 8, 2]);
        file
    }

    fn fault(change: impl FnOnce(&mut Vec<u8>)) -> Option<String> {
        let mut bytes = healthy();
        change(&mut bytes);
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&bytes).unwrap();
        check(&file).err().map(|fault| fault.to_string())
    }

    #[test]
    fn a_file_that_bbolt_can_open_is_not_damaged() {
        assert_eq!(fault(|_| {}), None);
        assert_eq!(fault(Vec::clear), None);
        assert_eq!(fault(|file| file[..PAGE].fill(0)), None);
        assert_eq!(fault(|file| file[PAGE..2 * PAGE].fill(0)), None);
        assert_eq!(fault(|file| file.extend([7; PAGE])), None);
    }

    #[test]
    fn damage_is_found_at_any_depth() {
        let page = |number| Some(Fault::Page(number).to_string());
        assert_eq!(fault(|file| file[..2 * PAGE].fill(0)), Some(Fault::NoMeta.to_string()));
        assert_eq!(fault(|file| file[2 * PAGE..].fill(0)), page(2));
        assert_eq!(fault(|file| file[4 * PAGE..5 * PAGE].fill(0)), page(4));
        assert_eq!(fault(|file| file.truncate(5 * PAGE)), page(5));
        // A key lies outside of its branch's range.
        assert_eq!(fault(|file| file[4 * PAGE + 32] = 9), page(4));
        // The bucket contains itself.
        assert_eq!(fault(|file| file[2 * PAGE + 40] = 2), page(2));
    }
}
