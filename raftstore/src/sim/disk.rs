//! A [`Vfs`] in memory that loses or tears unsynced writes when its machine crashes.
//!
//! It keeps the old bytes of every unsynced write. A crash decides for each sector of 512 bytes whether to restore the old bytes,
//! and rolls the directory back to its state at the last sync or at any later moment. A test can make all operations fail after a
//! given number, so that a crash can happen in the middle of a write.

use super::random::Random;
use crate::vfs::{Vfs, VfsFile};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

const SECTOR_BYTES: usize = 512;

#[derive(Clone, Default)]
pub struct SimDisk {
    shared: Arc<Mutex<Names>>,
}

#[derive(Default)]
struct Names {
    live: BTreeMap<String, Arc<Mutex<Content>>>,
    /// The directory's earlier states: at its last sync, and after each change since. The current state is in `live` instead.
    earlier: Vec<BTreeMap<String, Arc<Mutex<Content>>>>,
    /// No file can grow.
    is_full: bool,
    /// Number of operations that will still succeed before the disk fails.
    operations_left: Option<u32>,
    /// Operations left until the moment that [`SimDisk::rewind`] restores.
    until_marked: Option<u32>,
    marked: Option<Box<Names>>,
}

impl Names {
    /// A copy that shares no content with this one.
    fn copy(&self) -> Names {
        let mut copies = BTreeMap::new();
        let mut copy = |files: &BTreeMap<String, Arc<Mutex<Content>>>| {
            let file = |(name, content): (&String, &Arc<Mutex<Content>>)| {
                let new =
                    || Arc::new(Mutex::new(content.lock().expect("the simulator has one thread").clone()));
                (name.clone(), Arc::clone(copies.entry(Arc::as_ptr(content)).or_insert_with(new)))
            };
            files.iter().map(file).collect()
        };
        Names { live: copy(&self.live), earlier: self.earlier.iter().map(copy).collect(), ..Names::default() }
    }
}

#[derive(Clone, Default)]
struct Content {
    bytes: Vec<u8>,
    /// Old bytes of each write since the last sync.
    undo: Vec<(usize, Vec<u8>)>,
}

pub struct SimFile {
    content: Arc<Mutex<Content>>,
    disk: SimDisk,
}

impl SimDisk {
    fn names_now(&self) -> MutexGuard<'_, Names> {
        self.shared.lock().expect("the simulator has one thread")
    }

    /// Counts an operation that changes the disk. Fails once the limit from `fail_after` is reached.
    fn operate(&self) -> io::Result<MutexGuard<'_, Names>> {
        let mut names = self.names_now();
        if names.until_marked == Some(0) {
            names.marked = Some(Box::new(names.copy()));
        }
        names.until_marked = names.until_marked.and_then(|left| left.checked_sub(1));
        if let Some(left) = &mut names.operations_left {
            *left = left.checked_sub(1).ok_or_else(|| io::Error::other("simulated crash"))?;
        }
        Ok(names)
    }

    fn changes_names(&self) -> io::Result<MutexGuard<'_, Names>> {
        let mut names = self.operate()?;
        let before = names.live.clone();
        names.earlier.push(before);
        Ok(names)
    }

    /// Lets this many operations succeed and all later ones fail, until the next crash.
    pub fn fail_after(&self, operations: u32) {
        self.names_now().operations_left = Some(operations);
    }

    /// A copy of the disk as it is now, such as the snapshot of a virtual machine.
    pub fn copy(&self) -> SimDisk {
        SimDisk { shared: Arc::new(Mutex::new(self.names_now().copy())) }
    }

    /// Sets a mark after this many further operations. This simulates a crash in code that must not see an error: the code runs
    /// to its end, and [`SimDisk::rewind`] then undoes everything after the mark.
    pub fn mark_after(&self, operations: u32) {
        self.names_now().until_marked = Some(operations);
    }

    /// Rolls back to the marked moment, if it was reached. No file may be open.
    pub fn rewind(&self) {
        let mut names = self.names_now();
        names.until_marked = None;
        if let Some(marked) = names.marked.take() {
            *names = *marked;
        }
    }

    /// Atomically renames each file to the name that `new_name` returns, or removes it on `None`, as if a directory were renamed.
    pub fn rename_all(&self, new_name: impl Fn(&str) -> Option<String>) -> io::Result<()> {
        let mut names = self.changes_names()?;
        let live = std::mem::take(&mut names.live).into_iter();
        names.live = live.filter_map(|(name, content)| Some((new_name(&name)?, content))).collect();
        Ok(())
    }

    /// Makes the disk full, or frees its space again.
    pub fn fill(&self, is_full: bool) {
        self.names_now().is_full = is_full;
    }

    pub fn is_full(&self) -> bool {
        self.names_now().is_full
    }

    /// Simulates a power failure. Each unsynced write is lost, torn or kept.
    pub fn crash(&self, random: &mut Random) {
        let mut names = self.names_now();
        names.operations_left = None;
        let states = names.earlier.len() as u64 + 1;
        let survives = random.below(states) as usize;
        if survives < names.earlier.len() {
            names.live = names.earlier.swap_remove(survives);
        }
        names.earlier.clear();
        for content in names.live.values() {
            content.lock().expect("the simulator has one thread").crash(random);
        }
    }
}

/// The original content of damaged bytes, so that the damage can be undone.
pub struct Damaged {
    file: String,
    at: usize,
    before: Vec<u8>,
}

impl SimDisk {
    /// Flips a bit in one byte, or in a run of bytes, in one of the log's files. The log's last batch is never damaged, because that
    /// would look like a torn write. This batch begins at offset `end` in the file `last`.
    pub fn damage(&self, last: &str, end: usize, random: &mut Random) -> Option<Damaged> {
        let names = self.names_now();
        let files = names.live.keys().filter(|name| !name.ends_with(".log") || name.as_str() <= last);
        let name = random.pick(&files.collect::<Vec<_>>()).copied()?;
        let mut content = names.live[name].lock().expect("the simulator has one thread");
        let end = if name == last { end } else { content.bytes.len() } as u64;
        if end == 0 {
            return None;
        }
        let at = random.below(end) as usize;
        let bytes = if random.percent(50) { 1 } else { random.below(end - at as u64).min(1500) as usize + 1 };
        let before = content.bytes[at..at + bytes].to_vec();
        let bit = 1 << random.below(8);
        content.bytes[at..at + bytes].iter_mut().for_each(|byte| *byte ^= bit);
        Some(Damaged { file: name.clone(), at, before })
    }

    /// Undoes the damage, as an operator with a copy of the file would.
    pub fn restore(&self, damaged: &Damaged) {
        let names = self.names_now();
        let content = names.live.get(&damaged.file);
        let mut content =
            content.expect("a damaged log was left alone").lock().expect("the simulator has one thread");
        content.bytes[damaged.at..][..damaged.before.len()].copy_from_slice(&damaged.before);
    }
}

impl Content {
    fn crash(&mut self, random: &mut Random) {
        // Undo 0, 50 or 100 percent of the sectors, which keeps, tears or loses the unsynced writes.
        let lost = random.below(3) * 50;
        for (offset, old) in std::mem::take(&mut self.undo).into_iter().rev() {
            let mut start = 0;
            while start < old.len() {
                let end = ((offset + start) / SECTOR_BYTES + 1) * SECTOR_BYTES - offset;
                let end = end.min(old.len());
                if random.percent(lost) {
                    self.bytes.resize(self.bytes.len().max(offset + end), 0);
                    self.bytes[offset + start..offset + end].copy_from_slice(&old[start..end]);
                }
                start = end;
            }
        }
    }
}

impl Vfs for SimDisk {
    type File = SimFile;

    fn create(&self, name: &str, bytes: u64) -> io::Result<SimFile> {
        if self.names_now().live.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let is_full = self.is_full() && bytes > 0;
        let content = Content { bytes: vec![0; if is_full { 0 } else { bytes as usize }], undo: Vec::new() };
        let content = Arc::new(Mutex::new(content));
        self.changes_names()?.live.insert(name.to_owned(), Arc::clone(&content));
        // As on a real disk, the file is created even if its space cannot be reserved.
        if is_full {
            Err(io::ErrorKind::StorageFull.into())
        } else {
            Ok(SimFile { content, disk: self.clone() })
        }
    }

    fn open(&self, name: &str) -> io::Result<SimFile> {
        let content = self.names_now().live.get(name).cloned().ok_or(io::ErrorKind::NotFound)?;
        Ok(SimFile { content, disk: self.clone() })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut names = self.changes_names()?;
        let content = names.live.remove(from).ok_or(io::ErrorKind::NotFound)?;
        names.live.insert(to.to_owned(), content);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.changes_names()?.live.remove(name).map(drop).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn names(&self) -> io::Result<Vec<String>> {
        Ok(self.names_now().live.keys().cloned().collect())
    }

    fn sync_names(&self) -> io::Result<()> {
        self.operate()?.earlier.clear();
        Ok(())
    }

    fn describe(&self, name: &str) -> String {
        name.to_owned()
    }
}

impl SimFile {
    /// Truncates the file, or extends it with zeros. A crash may bring the truncated bytes back.
    pub fn set_length(&self, length: u64) -> io::Result<()> {
        self.disk.operate().map(drop)?;
        let (mut content, length) = (self.content(), length as usize);
        if let Some(end) = content.bytes.get(length..).map(<[u8]>::to_vec) {
            content.undo.push((length, end));
        }
        content.bytes.resize(length, 0);
        Ok(())
    }

    fn content(&self) -> MutexGuard<'_, Content> {
        self.content.lock().expect("the simulator has one thread")
    }
}

impl VfsFile for SimFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let content = self.content();
        let rest = content.bytes.get(offset as usize..).unwrap_or_default();
        let count = rest.len().min(buffer.len());
        buffer[..count].copy_from_slice(&rest[..count]);
        Ok(count)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let allowed = self.disk.operate().map(drop);
        let mut content = self.content();
        let range = offset as usize..offset as usize + bytes.len();
        if content.bytes.len() < range.end {
            if self.disk.is_full() {
                return Err(io::ErrorKind::StorageFull.into());
            }
            content.bytes.resize(range.end, 0);
        }
        // The write during which the crash happens may still reach the disk in part.
        let old = content.bytes[range.clone()].to_vec();
        content.undo.push((range.start, old));
        content.bytes[range].copy_from_slice(bytes);
        allowed
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.operate().map(drop)?;
        self.content().undo.clear();
        Ok(())
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.content().bytes.len() as u64)
    }
}
