//! Errors of the reader, and the limits that a file must stay within.

use super::BUCKET_HEADER_LEN;
use super::meta::MetaFault;
use std::io;

/// Limit on a tree's depth in pages, from a bucket's root to its leaves. With two children per branch this allows 2^32
/// leaves. Real files have a depth of five.
pub(super) const DEPTH_MAX: usize = 32;
/// Limit on the number of buckets in a file. etcd has ten.
pub(super) const BUCKETS_MAX: usize = 1024;
/// The first page after the two meta pages.
pub(super) const FIRST_PAGE: u64 = 2;

/// Reason why a file could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("reading {len} bytes at offset {offset}")]
    Io { offset: u64, len: usize, source: io::Error },
    #[error("reading the file's length")]
    Size(#[source] io::Error),
    #[error("not a bbolt file, or damaged at its start: meta page 0: {meta0}; meta page 1: {meta1}")]
    NoMeta { meta0: MetaFault, meta1: MetaFault },
    #[error("the file is cut off: it has {actual} bytes, but its meta page says {expected}")]
    CutOff { actual: u64, expected: u64 },
    #[error("the bbolt file is damaged")]
    Corrupt(#[from] Corruption),
}

/// The place where a file violates the format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("page {page}, offset {offset}: {fault}")]
pub struct Corruption {
    pub page: u64,
    /// Byte offset in the file.
    pub offset: u64,
    pub fault: Fault,
}

/// A violation of the format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    #[error("refers to page {page}, outside the valid range {FIRST_PAGE}..{high_water}")]
    PageOutside { page: u64, high_water: u64 },
    #[error("the page says it is page {found}")]
    PageId { found: u64 },
    #[error("neither branch nor leaf (flags {flags:#06x})")]
    PageKind { flags: u16 },
    #[error("a sequence of {pages} pages extends past the end of the data at page {high_water}")]
    RunOutside { pages: u64, high_water: u64 },
    #[error("{len} bytes are too few for a page header")]
    TooShort { len: u64 },
    #[error("{count} elements do not fit into {len} bytes")]
    Count { count: u16, len: u64 },
    #[error("the page has no elements, which is allowed only for the leaf page of an empty bucket")]
    Empty,
    #[error("element flags {flags:#010x}, expected 0 or 1")]
    ElementFlags { flags: u32 },
    #[error("a key of {len} bytes")]
    KeyLength { len: u32 },
    #[error("a value of {len} bytes, which is too large to read into memory")]
    ValueLength { len: u32 },
    #[error("the data at bytes {start} to {end} of the page is outside the valid range {min} to {max}")]
    DataOutside { start: u64, end: u64, min: u64, max: u64 },
    #[error("a bucket has {len} bytes, but its header has {BUCKET_HEADER_LEN} bytes")]
    BucketHeader { len: usize },
    #[error("the key is out of order")]
    KeyOrder,
    #[error("the tree is deeper than {DEPTH_MAX} pages")]
    TooDeep,
    #[error("the tree has more pages than the file")]
    TooManyPages,
    #[error("more than {BUCKETS_MAX} buckets")]
    TooManyBuckets,
    #[error("a record where a bucket is expected")]
    NotABucket,
    #[error("a bucket where a record is expected")]
    NestedBucket,
}
