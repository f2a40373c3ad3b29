//! Appends files to an executable. Invariant: the same input files always give the same output bytes.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::thread;

use sha2::{Digest, Sha256};

use crate::{Entry, FORMAT, Index, MAGIC};

/// The highest zstd level whose window (8 MiB) still fits into the memory of small machines when they unpack.
const COMPRESSION_LEVEL: i32 = 19;

/// File to append.
#[derive(Debug)]
pub struct Content {
    /// Path below the directory that the payload is unpacked to.
    pub name: String,
    pub source: PathBuf,
    /// Other names of the file, in the same directory.
    pub links: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum PackError {
    #[error("cannot read {path}")]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot compress {path}")]
    Compress { path: PathBuf, source: io::Error },
    #[error("cannot write {path}")]
    Write { path: PathBuf, source: io::Error },
}

struct Packed {
    compressed: Vec<u8>,
    size: u64,
    sha256: String,
}

/// Writes `program` followed by its payload to `output`.
///
/// # Errors
/// A file cannot be read, compressed or written.
pub fn append(program: &Path, contents: Vec<Content>, output: &Path) -> Result<(), PackError> {
    let mut bytes = read(program)?;
    let packed = pack_all(&contents)?;
    let mut files = Vec::new();
    for (content, Packed { compressed, size, sha256 }) in contents.into_iter().zip(packed) {
        let (offset, length) = (bytes.len() as u64, compressed.len() as u64);
        let links = content.links.into_iter().map(PathBuf::from).collect();
        files.push(Entry { name: content.name.into(), links, offset, length, size, sha256 });
        bytes.extend(compressed);
    }
    let index = serde_json::to_vec(&Index { files }).expect("the names are UTF-8");
    let offset = bytes.len() as u64;
    bytes.extend(&index);
    bytes.extend(Sha256::digest(&index));
    for number in [offset, index.len() as u64, FORMAT] {
        bytes.extend(number.to_le_bytes());
    }
    bytes.extend(MAGIC);
    fs::write(output, bytes)
        .and_then(|()| fs::set_permissions(output, fs::Permissions::from_mode(0o755)))
        .map_err(|source| PackError::Write { path: output.to_owned(), source })
}

/// Compresses as many files at a time as there are processors.
fn pack_all(contents: &[Content]) -> Result<Vec<Packed>, PackError> {
    let queue = Mutex::new(contents.iter().enumerate());
    let next = || queue.lock().expect("taking from an iterator does not panic").next();
    let work = || -> Result<Vec<(usize, Packed)>, PackError> {
        std::iter::from_fn(next).map(|(at, content)| Ok((at, pack(&content.source)?))).collect()
    };
    thread::scope(|scope| {
        let threads = thread::available_parallelism().map_or(1, usize::from);
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        let mut packed = Vec::new();
        for worker in workers {
            packed.extend(worker.join().expect("compressing does not panic")?);
        }
        packed.sort_by_key(|(at, _)| *at);
        Ok(packed.into_iter().map(|(_, packed)| packed).collect())
    })
}

fn pack(path: &Path) -> Result<Packed, PackError> {
    let content = read(path)?;
    let compress = || {
        let mut encoder = zstd::Encoder::new(Vec::new(), COMPRESSION_LEVEL)?;
        encoder.write_all(&content)?;
        encoder.finish()
    };
    let compressed = compress().map_err(|source| PackError::Compress { path: path.to_owned(), source })?;
    Ok(Packed { compressed, size: content.len() as u64, sha256: hex::encode(Sha256::digest(&content)) })
}

fn read(path: &Path) -> Result<Vec<u8>, PackError> {
    fs::read(path).map_err(|source| PackError::Read { path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Payload;

    #[test]
    fn equal_files_give_equal_bytes_in_which_each_has_its_own_content() {
        let dir = tempfile::tempdir().unwrap();
        // There are more files than processors, and the first file takes the longest to compress.
        let text = |n: usize| format!("{n} ").repeat(200_000 / (n + 1));
        let executable = |name: &str| {
            let dir = dir.path().join(name);
            fs::create_dir(&dir).unwrap();
            let contents = (0..50).map(|n| {
                let (name, source) = (format!("file-{n}"), dir.join(n.to_string()));
                fs::write(&source, text(n)).unwrap();
                Content { name, source, links: Vec::new() }
            });
            let (contents, path) = (contents.collect(), dir.join("k0s"));
            append(Path::new("/bin/sh"), contents, &path).unwrap();
            path
        };
        let (one, other) = (executable("one"), executable("other"));
        assert!(fs::read(&one).unwrap() == fs::read(other).unwrap(), "the files differ");

        let bin = dir.path().join("bin");
        Payload::open(&one).unwrap().unwrap().unpack(&bin).unwrap();
        for n in 0..50 {
            assert_eq!(fs::read_to_string(bin.join(format!("file-{n}"))).unwrap(), text(n));
        }
    }
}
