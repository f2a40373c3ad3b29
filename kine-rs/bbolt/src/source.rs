//! The interface between the reader and a file. Each read names its offset, so the reader needs no lock, no seek and no mmap.
//!
//! Tests and the fuzzer implement the interface with bytes in memory or with a failing file.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// Bytes of known length that can be read at any offset.
pub trait ReadAt {
    /// Length in bytes.
    ///
    /// # Errors
    /// The file's metadata cannot be read.
    fn size(&self) -> io::Result<u64>;

    /// Fills `buf` from the bytes at `offset`.
    ///
    /// # Errors
    /// `UnexpectedEof` if too few bytes follow `offset`, or the file's own I/O error.
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()>;
}

impl ReadAt for File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        FileExt::read_exact_at(self, buf, offset)
    }
}

impl ReadAt for [u8] {
    fn size(&self) -> io::Result<u64> {
        Ok(self.len() as u64)
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let start = usize::try_from(offset).unwrap_or(usize::MAX);
        let bytes = self.get(start..).and_then(|tail| tail.get(..buf.len()));
        buf.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

impl<T: ReadAt + ?Sized> ReadAt for &T {
    fn size(&self) -> io::Result<u64> {
        (**self).size()
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        (**self).read_exact_at(buf, offset)
    }
}
