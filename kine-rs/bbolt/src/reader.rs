//! Reads a file: its valid meta page, its buckets, and the records of a bucket in order.
//!
//! Reading terminates for any input, either with records or with an error that names the page and offset. A walk goes down at
//! most [`DEPTH_MAX`] pages, every descent ends at a record, and keys ascend strictly. So no record is seen twice, and a cycle
//! in the file cannot make a walk endless. A walk never enters more pages than the file has. Pages have no checksums,
//! so only the trailer of a snapshot reveals damage inside a value ([`super::verify_trailer`]).
//!
//! The reader needs memory for one page per level and one record. The file must not change while it is read. That is true of a
//! snapshot and of the database of a stopped etcd.

use super::fault::{BUCKETS_MAX, Corruption, DEPTH_MAX, FIRST_PAGE, Fault, ReadError};
use super::meta::{META_LEN, MetaFault, MetaPage, PAGE_SIZE_MAX, PAGE_SIZE_MIN};
use super::node::{Extent, Kind, LeafItem, Node, read};
use super::{BUCKET_HEADER_LEN, PageHeader, ReadAt, u64_at};

/// Page number in the header of inline buckets.
const INLINE_PAGE: u64 = 0;

/// A bbolt file, open for reading.
#[derive(Debug)]
pub struct Reader<S> {
    source: S,
    meta: MetaPage,
}

/// A top-level bucket of a file.
#[derive(Debug, Clone)]
pub struct Bucket {
    pub name: Vec<u8>,
    tree: Tree,
}

/// A record. It is valid only until the next record is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Record<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
}

impl<S: ReadAt> Reader<S> {
    /// Opens a file, using the valid meta page with the higher transaction id.
    ///
    /// # Errors
    /// No meta page is valid, or the file is shorter than it says.
    pub fn open(source: S) -> Result<Self, ReadError> {
        let size = source.size().map_err(ReadError::Size)?;
        let meta0 = read_meta(&source, size, 0)?;
        let meta1 = match meta0 {
            Ok(meta) => read_meta(&source, size, u64::from(meta.page_size))?,
            Err(_) => find_meta1(&source, size)?,
        };
        let meta = match (meta0, meta1) {
            (Ok(a), Ok(b)) if a.txid < b.txid => b,
            (Ok(meta), _) | (_, Ok(meta)) => meta,
            (Err(meta0), Err(meta1)) => return Err(ReadError::NoMeta { meta0, meta1 }),
        };
        let expected = meta.high_water.saturating_mul(u64::from(meta.page_size));
        if size < expected {
            return Err(ReadError::CutOff { actual: size, expected });
        }
        Ok(Self { source, meta })
    }

    /// Length of the part of the file that contains pages. A trailer with the file's digest may follow that part.
    pub fn data_len(&self) -> u64 {
        self.meta.high_water * u64::from(self.meta.page_size)
    }

    /// Id of the transaction that last wrote the file.
    pub fn txid(&self) -> u64 {
        self.meta.txid
    }

    /// All top-level buckets in the order of their names.
    ///
    /// # Errors
    /// The root bucket is damaged, contains records, or contains too many buckets.
    pub fn buckets(&self) -> Result<Vec<Bucket>, ReadError> {
        let mut walk = Walk::new(self, Tree::Rooted { page: self.meta.root, named_at: self.meta_extent() });
        let mut buckets = Vec::new();
        while let Some((node, index)) = walk.step()? {
            if buckets.len() == BUCKETS_MAX {
                return Err(node.corrupt_item(index, Fault::TooManyBuckets));
            }
            let page = node.extent().page;
            let item = node.leaf_item(&self.source, index)?;
            let bucket = if item.is_bucket { bucket(page, &item) } else { Err(Fault::NotABucket) };
            buckets.push(bucket.map_err(|fault| node.corrupt_item(index, fault))?);
        }
        Ok(buckets)
    }

    /// The records of a bucket of this file.
    pub fn records<'r>(&'r self, bucket: &Bucket) -> Records<'r, S> {
        Records { walk: Walk::new(self, bucket.tree) }
    }

    fn load(&self, tree: Tree) -> Result<Node, ReadError> {
        match tree {
            Tree::Rooted { page, named_at } => self.load_page(page, named_at),
            Tree::Inline(extent) => {
                let head = self.read_head(extent)?;
                Node::new(&self.source, INLINE_PAGE, extent, head)
            }
        }
    }

    /// Reads page number `page`. `named_at` is the place in the file that refers to this page.
    fn load_page(&self, page: u64, named_at: Extent) -> Result<Node, ReadError> {
        let (page_size, high_water) = (u64::from(self.meta.page_size), self.meta.high_water);
        if !(FIRST_PAGE..high_water).contains(&page) {
            let fault = Fault::PageOutside { page, high_water };
            return Err(Corruption { page: named_at.page, offset: named_at.offset, fault }.into());
        }
        let mut extent = Extent { page, offset: page * page_size, len: page_size };
        let head = self.read_head(extent)?;
        let header = PageHeader::decode(head.first_chunk().expect("a page is longer than its header"));
        let pages = u64::from(header.overflow) + 1;
        if pages > high_water - page {
            let fault = Fault::RunOutside { pages, high_water };
            return Err(Corruption { page, offset: extent.offset + 12, fault }.into());
        }
        extent.len = pages * page_size;
        Node::new(&self.source, page, extent, head)
    }

    fn read_head(&self, extent: Extent) -> Result<Vec<u8>, ReadError> {
        let mut head = vec![0; extent.len.min(u64::from(self.meta.page_size)) as usize];
        read(&self.source, &mut head, extent.offset)?;
        Ok(head)
    }

    fn meta_extent(&self) -> Extent {
        Extent { page: 0, offset: 32, len: BUCKET_HEADER_LEN as u64 }
    }
}

/// The records of a bucket in ascending order of their keys.
#[derive(Debug)]
pub struct Records<'r, S> {
    walk: Walk<'r, S>,
}

impl<S: ReadAt> Records<'_, S> {
    /// The next record, or `None` after the last. Not to be called again after an error.
    ///
    /// # Errors
    /// The file is damaged at this place, or reading failed.
    #[expect(clippy::should_implement_trait, reason = "the record borrows from the walk")]
    pub fn next(&mut self) -> Result<Option<Record<'_>>, ReadError> {
        let source = &self.walk.reader.source;
        let Some((node, index)) = self.walk.step()? else { return Ok(None) };
        if node.leaf_item(source, index)?.is_bucket {
            return Err(node.corrupt_item(index, Fault::NestedBucket));
        }
        let item = node.leaf_item(source, index)?;
        Ok(Some(Record { key: item.key, value: item.value }))
    }
}

#[cfg(test)]
impl<S> Reader<S> {
    pub(super) fn meta_root(&self) -> u64 {
        self.meta.root
    }
}

#[cfg(test)]
impl Bucket {
    pub(super) fn root_page(&self) -> u64 {
        match self.tree {
            Tree::Rooted { page, .. } => page,
            Tree::Inline(_) => INLINE_PAGE,
        }
    }
}

/// The root of a bucket's tree.
#[derive(Debug, Clone, Copy)]
enum Tree {
    Rooted { page: u64, named_at: Extent },
    Inline(Extent),
}

/// A walk over the leaf elements of a tree.
#[derive(Debug)]
struct Walk<'r, S> {
    reader: &'r Reader<S>,
    /// The tree to walk. It is `None` after the first step.
    start: Option<Tree>,
    /// The nodes from the root down, each with the index of its next element.
    path: Vec<(Node, usize)>,
    /// The number of bytes of pages that the walk may still visit. It starts at the length of the file's data.
    bytes_left: u64,
    /// The last key seen, on a branch or on a leaf.
    bound: Vec<u8>,
    /// True if `bound` is a record's key, so that the next key must be greater. After a branch key, the next key may also be equal.
    passed: bool,
}

impl<'r, S: ReadAt> Walk<'r, S> {
    fn new(reader: &'r Reader<S>, tree: Tree) -> Self {
        let bytes_left = reader.data_len();
        Self { reader, start: Some(tree), path: Vec::new(), bytes_left, bound: Vec::new(), passed: false }
    }

    /// Returns the leaf and the index of the next element, after checking that its key is in order.
    fn step(&mut self) -> Result<Option<(&mut Node, usize)>, ReadError> {
        if let Some(tree) = self.start.take() {
            self.enter(self.reader.load(tree)?)?;
        }
        while let Some((node, next)) = self.path.last_mut() {
            let index = *next;
            if index == node.count() {
                self.path.pop();
                continue;
            }
            *next += 1;
            if node.kind() == Kind::Leaf {
                let key = node.leaf_item(&self.reader.source, index)?.key;
                if !follows(&self.bound, self.passed, key) {
                    return Err(node.corrupt_item(index, Fault::KeyOrder));
                }
                replace(&mut self.bound, key);
                self.passed = true;
                return Ok(self.path.last_mut().map(|(node, _)| (node, index)));
            }
            self.descend(index)?;
        }
        Ok(None)
    }

    /// Enters child `index` of the branch that is last on the path.
    fn descend(&mut self, index: usize) -> Result<(), ReadError> {
        let depth = self.path.len();
        let (node, _) = self.path.last_mut().expect("called with a branch on the path");
        if depth == DEPTH_MAX {
            return Err(node.corrupt_item(index, Fault::TooDeep));
        }
        let item = node.branch_item(&self.reader.source, index)?;
        let child = item.child;
        if !follows(&self.bound, self.passed, item.key) {
            return Err(node.corrupt_item(index, Fault::KeyOrder));
        }
        replace(&mut self.bound, item.key);
        self.passed = false;
        let child = self.reader.load_page(child, node.item_extent(index))?;
        if child.count() == 0 {
            return Err(child.corrupt(10, Fault::Empty));
        }
        self.enter(child)
    }

    fn enter(&mut self, node: Node) -> Result<(), ReadError> {
        let left = self.bytes_left.checked_sub(node.extent().len);
        self.bytes_left = left.ok_or_else(|| node.corrupt(12, Fault::TooManyPages))?;
        self.path.push((node, 0));
        Ok(())
    }
}

/// True if `key` may come after `bound`. [`super`] describes the order.
fn follows(bound: &[u8], passed: bool, key: &[u8]) -> bool {
    if passed { key > bound } else { key >= bound }
}

fn replace(buffer: &mut Vec<u8>, bytes: &[u8]) {
    buffer.clear();
    buffer.extend_from_slice(bytes);
}

/// Reads the header of the bucket that is an element of `page`.
fn bucket(page: u64, item: &LeafItem<'_>) -> Result<Bucket, Fault> {
    let len = item.value.len();
    if len < BUCKET_HEADER_LEN {
        return Err(Fault::BucketHeader { len });
    }
    let tree = match u64_at(item.value, 0) {
        0 => Tree::Inline(Extent {
            page,
            offset: item.value_offset + BUCKET_HEADER_LEN as u64,
            len: (len - BUCKET_HEADER_LEN) as u64,
        }),
        root => {
            Tree::Rooted { page: root, named_at: Extent { page, offset: item.value_offset, len: len as u64 } }
        }
    };
    Ok(Bucket { name: item.key.to_vec(), tree })
}

fn read_meta(source: &impl ReadAt, size: u64, offset: u64) -> Result<Result<MetaPage, MetaFault>, ReadError> {
    if size < offset + META_LEN as u64 {
        return Ok(Err(MetaFault::Missing));
    }
    let mut bytes = [0; META_LEN];
    read(source, &mut bytes, offset)?;
    Ok(MetaPage::decode(&bytes))
}

/// Searches for meta page 1. This is needed when page 0 is invalid, because the page size is then unknown.
fn find_meta1(source: &impl ReadAt, size: u64) -> Result<Result<MetaPage, MetaFault>, ReadError> {
    let mut fault = MetaFault::Missing;
    let mut page_size = PAGE_SIZE_MIN;
    while page_size <= PAGE_SIZE_MAX {
        match read_meta(source, size, u64::from(page_size))? {
            Ok(meta) if meta.page_size == page_size => return Ok(Ok(meta)),
            Ok(meta) => fault = MetaFault::PageSize(meta.page_size),
            // Most offsets that we try are not page 1, so these faults are not worth reporting.
            Err(MetaFault::Missing | MetaFault::Magic(_)) => {}
            Err(found) => fault = found,
        }
        page_size *= 2;
    }
    Ok(Err(fault))
}
