//! The trailer of a snapshot file: 32 bytes after the last page, with the SHA-256 of everything before them.
//!
//! etcd sends the trailer as the last message of a snapshot stream. Tools can tell from a file's length whether it has a trailer:
//! page sizes are multiples of 512 bytes, so a remainder of 32 can only be the trailer.

use std::io;

use aws_lc_rs::digest::{Context, SHA256};

use super::ReadAt;

pub const DIGEST_LEN: usize = 32;
/// SHA-256 of a bbolt file.
pub type Digest = [u8; DIGEST_LEN];

/// The length of a file without a trailer is a multiple of this number.
const SECTOR_LEN: u64 = 512;
const CHUNK_LEN: usize = 128 << 10;

/// Reason why a snapshot could not be verified with its trailer.
#[derive(Debug, thiserror::Error)]
pub enum TrailerError {
    #[error(
        "no SHA-256 after the last page (the file length {file_len} modulo {SECTOR_LEN} is {remainder}, expected {DIGEST_LEN}): \
         the file is incomplete, or was copied from a data directory. Such a copy must be read without this check",
        remainder = file_len % SECTOR_LEN
    )]
    Missing { file_len: u64 },
    #[error(
        "the SHA-256 after the last page is {stored:02x?}, but the SHA-256 of the content is {computed:02x?}: the file is damaged"
    )]
    Mismatch { stored: Digest, computed: Digest },
    #[error("reading the snapshot")]
    Io(#[from] io::Error),
}

/// True if a file of this length ends with a trailer.
pub fn has_trailer(file_len: u64) -> bool {
    file_len % SECTOR_LEN == DIGEST_LEN as u64
}

/// Compares the SHA-256 of the file's content with its trailer. Returns the length without the trailer.
///
/// # Errors
/// There is no trailer, it does not match, or reading failed.
pub fn verify_trailer(source: &(impl ReadAt + ?Sized)) -> Result<u64, TrailerError> {
    let file_len = source.size()?;
    if !has_trailer(file_len) {
        return Err(TrailerError::Missing { file_len });
    }
    let content_len = file_len - DIGEST_LEN as u64;
    let mut stored = [0; DIGEST_LEN];
    source.read_exact_at(&mut stored, content_len)?;

    let (mut hasher, mut chunk, mut offset) = (Hasher::default(), vec![0; CHUNK_LEN], 0);
    while offset < content_len {
        let len = (content_len - offset).min(CHUNK_LEN as u64);
        let chunk = &mut chunk[..len as usize];
        source.read_exact_at(chunk, offset)?;
        hasher.update(chunk);
        offset += len;
    }
    let computed = hasher.finish();
    if stored == computed { Ok(content_len) } else { Err(TrailerError::Mismatch { stored, computed }) }
}

/// Computes the digest of a file while it is written.
pub struct Hasher(Context);

impl Default for Hasher {
    fn default() -> Self {
        Hasher(Context::new(&SHA256))
    }
}

impl Hasher {
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    pub fn finish(self) -> Digest {
        self.0.finish().as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sealed(content: &[u8]) -> Vec<u8> {
        let mut hasher = Hasher::default();
        hasher.update(content);
        [content, &hasher.finish()].concat()
    }

    #[test]
    fn a_trailer_detects_every_changed_byte_before_it() {
        let good = sealed(&[7; 300 * 1024]);
        assert_eq!(verify_trailer(&good[..]).expect("intact"), 300 * 1024);
        for at in [0, 150_000, good.len() - 1] {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert!(matches!(verify_trailer(&bad[..]), Err(TrailerError::Mismatch { .. })), "byte {at}");
        }
    }

    #[test]
    fn a_file_without_trailer_is_recognised_by_its_length() {
        assert!(matches!(verify_trailer(&[0; 8192][..]), Err(TrailerError::Missing { file_len: 8192 })));
        assert!(matches!(verify_trailer(&[][..]), Err(TrailerError::Missing { file_len: 0 })));
        assert!(has_trailer(8192 + 32) && !has_trailer(8192));
    }
}
