//! Unpacks an untrusted archive.
//!
//! Invariant: only files and directories are made, all of them below the given directory, and no file is written twice. Files
//! belong to the user who runs k0s, and only their owner may write to them, whatever the archive says.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf};

use tar::EntryType;
use worker::host::files::FileError;

use super::gzip::{Gzip, zeros};

/// The highest permissions of an unpacked file: no set-uid bit, and only the owner may write.
const MODE_MAX: u32 = 0o755;
/// A tar file ends with two blocks of zeros.
const BLOCK_BYTES: u64 = 512;
const COPY_BYTES: usize = 256 << 10;

#[derive(Debug, thiserror::Error)]
pub enum UnpackError {
    #[error("the archive is damaged or incomplete, or it is not a backup of k0s")]
    Damaged(#[from] io::Error),
    #[error("the archive contains {path:?}, which is {problem}, so the archive is not a backup of k0s")]
    Refused { path: PathBuf, problem: &'static str },
    #[error(transparent)]
    File(#[from] FileError),
}

/// Unpacks everything into an empty directory. After an error, some of the files may exist.
pub fn unpack(archive: impl Read, directory: &Path) -> Result<(), UnpackError> {
    let mut archive = tar::Archive::new(Gzip::new(archive));
    for entry in archive.entries()? {
        let mut entry = entry?;
        // Skip global headers, which hold only comments and defaults of the program that made the archive.
        if entry.header().entry_type() == EntryType::XGlobalHeader {
            continue;
        }
        let name = entry.path()?.into_owned();
        let refused = |problem| UnpackError::Refused { path: name.clone(), problem };
        let is_inside = |part| matches!(part, Component::Normal(_) | Component::CurDir);
        if !name.components().all(is_inside) {
            return Err(refused("outside of the data directory"));
        }
        let path = directory.join(&name);
        match entry.header().entry_type() {
            EntryType::Directory => {
                fs::create_dir_all(&path).map_err(FileError::on("create directory", &path))?;
            }
            EntryType::Regular | EntryType::Continuous => {
                let parent = path.parent().unwrap_or(directory);
                fs::create_dir_all(parent).map_err(FileError::on("create directory", parent))?;
                let mode = entry.header().mode()? & MODE_MAX;
                let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&path);
                let file = file.map_err(|error| match error.kind() {
                    io::ErrorKind::AlreadyExists => refused("listed twice"),
                    _ => FileError::on("create", &path)(error).into(),
                })?;
                if copy(&mut entry, file, &path)? < entry.size() {
                    return Err(cut_off(format!("it ends in the middle of {}", name.display())));
                }
            }
            _ => return Err(refused("neither a file nor a directory")),
        }
    }
    // Read to the end: the tar library stops at the first block of zeros or where the data ends, and gzip's checksum comes last.
    if zeros(io::BufReader::new(archive.into_inner()))? < BLOCK_BYTES {
        return Err(cut_off("the tar end marker is missing, so the archive may lack some files".to_owned()));
    }
    Ok(())
}

fn cut_off(problem: String) -> UnpackError {
    io::Error::new(io::ErrorKind::UnexpectedEof, problem).into()
}

/// Like `io::copy`, but distinguishes a damaged archive from a write error such as a full disk.
fn copy(content: &mut impl Read, mut file: File, path: &Path) -> Result<u64, UnpackError> {
    let mut buffer = vec![0; COPY_BYTES];
    let mut copied = 0;
    loop {
        match content.read(&mut buffer)? {
            0 => return Ok(copied),
            read => {
                file.write_all(&buffer[..read]).map_err(FileError::on("write", path))?;
                copied += read as u64;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use flate2::{Compression, write::GzEncoder};
    use tar::{Builder, Header};

    use super::*;

    type Archive = Builder<GzEncoder<Vec<u8>>>;

    fn archive(fill: impl FnOnce(&mut Archive)) -> Vec<u8> {
        let mut archive = Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
        fill(&mut archive);
        archive.into_inner().unwrap().finish().unwrap()
    }

    /// Adds an entry with exactly this name, even if the tar library would refuse the name.
    fn add(archive: &mut Archive, name: &str, kind: EntryType, link: &str, content: &[u8]) {
        let mut header = Header::new_ustar();
        header.as_ustar_mut().unwrap().name[..name.len()].copy_from_slice(name.as_bytes());
        header.as_ustar_mut().unwrap().linkname[..link.len()].copy_from_slice(link.as_bytes());
        header.set_entry_type(kind);
        header.set_mode(0o6777);
        header.set_size(content.len() as u64);
        header.set_cksum();
        archive.append(&header, content).unwrap();
    }

    fn file(archive: &mut Archive, name: &str) {
        add(archive, name, EntryType::Regular, "", b"content");
    }

    /// Unpacks into a subdirectory of a new directory. Returns the result, and the names in the outer directory.
    fn unpacked(archive: &[u8]) -> (Result<(), String>, Vec<String>) {
        let outer = tempfile::tempdir().unwrap();
        let inner = outer.path().join("inner");
        fs::create_dir(&inner).unwrap();
        let result = unpack(archive, &inner).map_err(|error| error.to_string());
        let names = fs::read_dir(outer.path()).unwrap();
        (result, names.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect())
    }

    #[test]
    fn malicious_archives_are_refused_and_write_nothing_outside_the_directory() {
        let absolute = std::env::temp_dir().join(format!("k0s-unpack-{}", std::process::id()));
        let through = |kind| move |archive: &mut Archive| add(archive, "pki", kind, "..", b"");
        let cases: [(&str, Vec<u8>); 8] = [
            ("outside", archive(|to| file(to, "../escaped"))),
            ("outside", archive(|to| file(to, "pki/../../escaped"))),
            ("outside", archive(|to| file(to, absolute.to_str().unwrap()))),
            ("neither a file", archive(through(EntryType::Symlink))),
            ("neither a file", archive(through(EntryType::Link))),
            ("neither a file", archive(through(EntryType::Fifo))),
            ("neither a file", archive(through(EntryType::Block))),
            (
                "listed twice",
                archive(|to| ["pki/ca.key", "./pki/ca.key"].iter().for_each(|name| file(to, name))),
            ),
        ];
        for (expected, archive) in cases {
            let (result, names) = unpacked(&archive);
            let error = result.unwrap_err();
            assert!(error.contains(expected), "{expected}: {error}");
            assert_eq!(names, ["inner"], "{expected}");
        }
        assert!(!absolute.exists());
    }

    #[test]
    fn damage_anywhere_is_noticed() {
        let whole = archive(|archive| file(archive, "pki/ca.key"));
        assert_eq!(unpacked(&whole).0, Ok(()));
        for length in 0..whole.len() {
            assert!(unpacked(&whole[..length]).0.is_err(), "{length} of {} bytes", whole.len());
        }
        for at in 0..whole.len() {
            let mut damaged = whole.clone();
            damaged[at] ^= 1;
            let directory = tempfile::tempdir().unwrap();
            // Flipping some bits has no effect on the content, for example in the timestamp of gzip's header.
            if unpack(damaged.as_slice(), directory.path()).is_ok() {
                let content = fs::read(directory.path().join("pki/ca.key")).unwrap();
                assert_eq!(content, b"content", "byte {at}");
            }
        }
    }

    #[test]
    fn modes_give_nobody_else_the_right_to_write() {
        use std::os::unix::fs::PermissionsExt;
        let directory = tempfile::tempdir().unwrap();
        unpack(archive(|archive| file(archive, "pki/ca.key")).as_slice(), directory.path()).unwrap();
        let mode = fs::metadata(directory.path().join("pki/ca.key")).unwrap().permissions().mode();
        assert_eq!(mode & 0o7022, 0);
    }
}
