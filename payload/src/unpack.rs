//! Reads and unpacks the files that are appended to an executable.
//!
//! Invariant: an unpacked file has the checksum that the payload's index states, and appears under its name only when it is
//! complete. The marker file is written last and names the payload that filled the directory, so that every release is unpacked
//! only once.

use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};

use atomic_file::{Draft, partial};
use rustix::fs::{MemfdFlags, XattrFlags};
use rustix::io::Errno;
use sha2::{Digest, Sha256};

use crate::{Entry, FORMAT, Hashed, Index, MAGIC, MARKER};

/// Programs that start containers, and the SELinux label that allows them to do so.
const RUNTIME: [&str; 3] = ["containerd", "containerd-shim-runc-v2", "runc"];
const RUNTIME_LABEL: &[u8] = b"system_u:object_r:container_runtime_exec_t:s0";
const SELINUX: &str = "/sys/fs/selinux/enforce";

/// Progress is reported after this many bytes.
const PIECE_BYTES: u64 = 1024 * 1024;
const TRAILER_BYTES: usize = 64;
/// Size limit for the payload's index (its list of files), which has about 200 bytes for each file.
const INDEX_BYTES_MAX: u64 = 1024 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum PayloadError {
    #[error("cannot read the programs that are packed into {path}")]
    Read { path: PathBuf, source: io::Error },
    #[error("the payload of {path} is damaged ({problem}); install k0s again")]
    Damaged { path: PathBuf, problem: String },
    #[error("cannot unpack {path}; the directory needs {bytes} free bytes for all files")]
    Write { path: PathBuf, bytes: u64, source: io::Error },
    #[error("cannot create the link {path}")]
    Link { path: PathBuf, source: io::Error },
    #[error("cannot unpack {name} into memory")]
    Memory { name: &'static str, source: io::Error },
}

/// The payload of an open executable.
#[derive(Debug)]
pub struct Payload {
    path: PathBuf,
    executable: File,
    /// SHA-256 of the payload's index (its list of files), which contains the checksums of all files.
    identity: String,
    files: Vec<Entry>,
}

impl Payload {
    /// Opens the payload of `executable`, or returns `None` if it has none.
    ///
    /// # Errors
    /// The file cannot be read, or it has the trailer of a payload but a damaged index.
    pub fn open(executable: &Path) -> Result<Option<Self>, PayloadError> {
        let read = |source| PayloadError::Read { path: executable.to_owned(), source };
        let damaged = |problem: String| PayloadError::Damaged { path: executable.to_owned(), problem };
        let file = File::open(executable).map_err(read)?;
        let end = file.metadata().map_err(read)?.len();
        let Some(start) = end.checked_sub(TRAILER_BYTES as u64) else { return Ok(None) };
        let mut trailer = [0; TRAILER_BYTES];
        file.read_exact_at(&mut trailer, start).map_err(read)?;
        let (digest, numbers) = trailer.split_at(32);
        let number =
            |at: usize| u64::from_le_bytes(numbers[at * 8..][..8].try_into().expect("a number has 8 bytes"));
        if &numbers[24..] != MAGIC {
            return Ok(None);
        }
        let (offset, length, format) = (number(0), number(1), number(2));
        if format != FORMAT {
            return Err(damaged(format!(
                "it has format {format}, but this binary reads only format {FORMAT}"
            )));
        }
        if length > INDEX_BYTES_MAX || offset.checked_add(length) != Some(start) {
            return Err(damaged(format!(
                "its list of files has an invalid size or position: {length} bytes at offset {offset}"
            )));
        }
        let mut index = vec![0; length as usize];
        file.read_exact_at(&mut index, offset).map_err(read)?;
        if Sha256::digest(&index).as_slice() != digest {
            return Err(damaged("its list of files has a wrong checksum".into()));
        }
        let Index { files } = serde_json::from_slice(&index).map_err(|error| damaged(error.to_string()))?;
        Ok(Some(Self { path: executable.to_owned(), executable: file, identity: hex::encode(digest), files }))
    }

    /// Returns true if the payload has a top-level file or link with this name.
    pub fn has(&self, name: &str) -> bool {
        let name = Path::new(name);
        self.files.iter().any(|file| file.name == name || file.links.iter().any(|link| link == name))
    }

    /// Unpacks all files to `dir`, unless an earlier call has done so and the files still have the right sizes. If several
    /// processes call this at once, one unpacks and the others wait.
    ///
    /// # Errors
    /// `dir` cannot be written, or the payload is damaged. The files that were completed before the error are kept.
    pub fn unpack(&self, dir: &Path) -> Result<(), PayloadError> {
        self.unpack_with_progress(dir, &|_| ())
    }

    /// Total size of the unpacked files.
    pub fn unpacked_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.size).sum()
    }

    /// Like [`Payload::unpack`], and calls `progress` with the size of each piece that it has written.
    pub fn unpack_with_progress(&self, dir: &Path, progress: &dyn Fn(u64)) -> Result<(), PayloadError> {
        if self.is_unpacked(dir) {
            return Ok(());
        }
        let bytes = self.unpacked_bytes();
        let write = |path: &Path, source| PayloadError::Write { path: path.to_owned(), bytes, source };
        let lock =
            fs::create_dir_all(dir).and_then(|()| File::open(dir)).map_err(|error| write(dir, error))?;
        lock.lock().map_err(|error| write(dir, error))?;
        if self.is_unpacked(dir) {
            return Ok(());
        }
        let marker = dir.join(MARKER);
        // Remove the marker first. If unpacking is interrupted, the directory has files of two releases, and the previous release
        // must not use them.
        if fs::remove_file(&marker).is_ok() {
            lock.sync_all().map_err(|error| write(&marker, error))?;
        }
        for file in &self.files {
            let path = dir.join(&file.name);
            self.check_name(&file.name)?;
            let parent = path.parent().unwrap_or(dir);
            fs::create_dir_all(parent).map_err(|error| write(parent, error))?;
            let mut draft = Draft::create(&partial(&path), 0o755).map_err(|error| write(&path, error))?;
            let digest =
                self.write_file(file, draft.file(), progress).map_err(|error| write(&path, error))?;
            self.check_digest(file, &digest)?;
            // The directory is synced once, after the last file.
            draft.publish_unsynced(&path).map_err(|error| write(&path, error))?;
            for link in &file.links {
                self.check_name(link)?;
                let link = parent.join(link);
                add_name(&path, &link).map_err(|error| write(&link, error))?;
            }
        }
        lock.sync_all()
            .and_then(|()| fs::write(&marker, &self.identity))
            .map_err(|error| write(&marker, error))
    }

    pub fn is_unpacked(&self, dir: &Path) -> bool {
        let has_size =
            |file: &Entry| fs::metadata(dir.join(&file.name)).is_ok_and(|found| found.len() == file.size);
        fs::read_to_string(dir.join(MARKER)).is_ok_and(|identity| identity == self.identity)
            && self.files.iter().all(has_size)
    }

    /// Unpacks one file into a memory file, which is freed when it is last closed. Returns `None` if there is no such file.
    ///
    /// # Errors
    /// When there is no memory, or the payload is damaged.
    pub fn in_memory(&self, name: &'static str) -> Result<Option<File>, PayloadError> {
        let Some(file) = self.files.iter().find(|file| file.name == Path::new(name)) else { return Ok(None) };
        let failed = |source| PayloadError::Memory { name, source };
        let memory = executable_memory(name).map_err(failed)?;
        let digest = self.copy(file, &memory, &|_| ()).map_err(failed)?;
        self.check_digest(file, &digest)?;
        Ok(Some(memory))
    }

    /// Writes and syncs a file, and returns the SHA-256 of what was written.
    fn write_file(&self, file: &Entry, output: &File, progress: &dyn Fn(u64)) -> io::Result<String> {
        if RUNTIME.iter().any(|name| file.name == Path::new(name)) && Path::new(SELINUX).exists() {
            // This fails if the SELinux policy for containers is not installed.
            rustix::fs::fsetxattr(output, "security.selinux", RUNTIME_LABEL, XattrFlags::empty()).ok();
        }
        let digest = self.copy(file, output, progress)?;
        output.sync_data()?;
        Ok(digest)
    }

    fn copy(&self, file: &Entry, output: &File, progress: &dyn Fn(u64)) -> io::Result<String> {
        let compressed = Section { file: &self.executable, at: file.offset, end: file.offset + file.length };
        let mut output = Hashed { hash: Sha256::new(), out: BufWriter::new(output) };
        // Read at most one byte more than the stated size, so that a longer file fails its checksum instead of filling the disk.
        let mut content = zstd::Decoder::new(compressed)?.take(file.size + 1);
        while let written @ 1.. = io::copy(&mut (&mut content).take(PIECE_BYTES), &mut output)? {
            progress(written);
        }
        output.flush()?;
        Ok(hex::encode(output.hash.finalize()))
    }

    fn check_digest(&self, file: &Entry, digest: &str) -> Result<(), PayloadError> {
        if digest == file.sha256 {
            return Ok(());
        }
        let problem = format!("checksum mismatch in {}", file.name.display());
        Err(PayloadError::Damaged { path: self.path.clone(), problem })
    }

    fn check_name(&self, name: &Path) -> Result<(), PayloadError> {
        if name.components().all(|part| matches!(part, Component::Normal(_))) {
            return Ok(());
        }
        let problem = format!("it contains the invalid file name {}", name.display());
        Err(PayloadError::Damaged { path: self.path.clone(), problem })
    }
}

fn executable_memory(name: &str) -> io::Result<File> {
    let create = |flags| rustix::fs::memfd_create(name, MemfdFlags::CLOEXEC | flags);
    let memory = match create(MemfdFlags::EXEC) {
        // Kernels before 6.3 do not know the `EXEC` flag, and make every memory file executable.
        Err(Errno::INVAL) => create(MemfdFlags::empty()),
        created => created,
    };
    Ok(memory?.into())
}

/// Makes `name` a hard link to `file`. A process that is started as `name` then has that path in `/proc`, where `pidof` looks
/// for it. Falls back to a symbolic link, because some file systems have no hard links.
fn add_name(file: &Path, name: &Path) -> io::Result<()> {
    atomic_file::replace_hard_link(file, name)
        .or_else(|_| replace_link(file.file_name().map_or(file, Path::new), name))
}

/// Creates a symbolic link atomically, replacing any file of that name.
pub fn replace_link(target: &Path, link: &Path) -> io::Result<()> {
    atomic_file::replace_link(target, link)
}

/// Part of a file, read without moving the file's own position.
struct Section<'a> {
    file: &'a File,
    at: u64,
    end: u64,
}

impl Read for Section<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = usize::try_from(self.end.saturating_sub(self.at)).unwrap_or(usize::MAX);
        let wanted = buffer.len().min(left);
        let read = self.file.read_at(&mut buffer[..wanted], self.at)?;
        self.at += read as u64;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::{Content, append};

    /// Writes an executable whose payload is one file with this content.
    fn executable(dir: &Path, content: &[u8]) -> PathBuf {
        let (program, source, path) = (dir.join("program"), dir.join("source"), dir.join("k0s"));
        fs::write(&program, b"\x7fELF").unwrap();
        fs::write(&source, content).unwrap();
        let content = Content { name: "kubernetes".into(), source, links: vec!["kubectl".into()] };
        append(&program, vec![content], &path).unwrap();
        path
    }

    #[test]
    fn files_are_unpacked_once_and_again_when_the_payload_or_a_file_has_changed() {
        let dir = tempfile::tempdir().unwrap();
        let bin = dir.path().join("bin");
        let unpack = |content: &[u8]| {
            let payload = Payload::open(&executable(dir.path(), content)).unwrap().unwrap();
            payload.unpack(&bin).unwrap();
            fs::read(bin.join("kubectl")).unwrap()
        };
        assert_eq!(unpack(b"one"), b"one");
        assert_eq!(fs::metadata(bin.join("kubectl")).unwrap().permissions().mode() & 0o777, 0o755);
        assert!(!bin.join("kubectl").is_symlink());

        fs::write(bin.join("kubernetes"), "own").unwrap();
        assert_eq!(unpack(b"one"), b"own", "unpacked twice");
        assert_eq!(unpack(b"two"), b"two");
        fs::write(bin.join("kubernetes"), "tw").unwrap();
        assert_eq!(unpack(b"two"), b"two");
    }

    #[test]
    fn an_executable_without_payload_has_none() {
        let dir = tempfile::tempdir().unwrap();
        for content in [&b""[..], &[0; 1000]] {
            fs::write(dir.path().join("k0s"), content).unwrap();
            assert!(Payload::open(&dir.path().join("k0s")).unwrap().is_none());
        }
    }

    #[test]
    fn any_flipped_bit_of_a_payload_is_found_and_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = executable(dir.path(), b"content of some length");
        let bytes = fs::read(&path).unwrap();
        // Do not damage the magic number at the end, because a file without that number counts as having no payload.
        for at in 4..bytes.len() - MAGIC.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            fs::write(&path, damaged).unwrap();
            let bin = dir.path().join(format!("bin-{at}"));
            let result = Payload::open(&path).and_then(|payload| payload.unwrap().unpack(&bin));
            // zstd ignores some bits of its frame header. If such a bit was flipped, the content is still right.
            match result {
                Ok(()) => assert_eq!(fs::read(bin.join("kubernetes")).unwrap(), b"content of some length"),
                Err(_) => assert!(!bin.join("kubernetes").exists()),
            }
        }
    }
}
