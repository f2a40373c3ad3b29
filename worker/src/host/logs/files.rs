//! Writes the log to files: `<component>.log` has the newest lines, and `<component>.log.1` the older ones.
//!
//! Invariant: a component's two files never have more than twice [`FILE_BYTES_MAX`]. A file is opened for each line, so an operator may
//! delete or empty it at any time. Lines that cannot be written, as on a full disk, are lost; the console is not affected.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock, PoisonError};

use console::Queue;
use tracing::Level;

use super::line::{Line, OWN_TAG};

/// Size at which a file is rotated: about 20,000 lines.
const FILE_BYTES_MAX: u64 = 5 * 1024 * 1024;
/// Number of lines that are buffered until the data directory is locked. Further early lines reach only the console.
const EARLY_LINES_MAX: usize = 256;

pub(super) fn current(directory: &Path, component: &str) -> PathBuf {
    directory.join(format!("{component}.log"))
}

pub(super) fn rotated(directory: &Path, component: &str) -> PathBuf {
    directory.join(format!("{component}.log.1"))
}

#[derive(Default)]
pub(super) struct Files {
    early: Mutex<Vec<String>>,
    queue: OnceLock<Queue>,
}

impl Files {
    pub fn start(&self, directory: &Path) -> io::Result<()> {
        create_directory(directory)?;
        let writer = Writer { directory: directory.to_owned(), file_bytes_max: FILE_BYTES_MAX };
        let notice = |lost| {
            let line =
                Line::new(Level::WARN, format!("the disk was too slow, so {lost} log lines were lost"));
            line.stored().trim_end().to_owned()
        };
        let mut early = self.early.lock().unwrap_or_else(PoisonError::into_inner);
        let queue = self.queue.get_or_init(|| Queue::start(writer, notice));
        for line in std::mem::take(&mut *early) {
            queue.push(line.into_bytes());
        }
        Ok(())
    }

    pub fn push(&self, line: String) {
        let mut early = self.early.lock().unwrap_or_else(PoisonError::into_inner);
        match self.queue.get() {
            Some(queue) => drop(queue.push(line.into_bytes())),
            None if early.len() < EARLY_LINES_MAX => early.push(line),
            None => {}
        }
    }

    pub fn flush(&self) {
        self.queue.get().inspect(|queue| queue.flush());
    }
}

fn create_directory(directory: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(directory) {
        Err(_) if directory.is_dir() => Ok(()),
        created => created,
    }
}

struct Writer {
    directory: PathBuf,
    file_bytes_max: u64,
}

impl Writer {
    fn open(&self, path: &Path) -> io::Result<File> {
        let open = || {
            OpenOptions::new().append(true).create(true).mode(0o600).custom_flags(libc::O_NOFOLLOW).open(path)
        };
        open().or_else(|_| create_directory(&self.directory).and_then(|()| open()))
    }
}

/// Accepts whole lines in the format of [`Line::stored`].
impl Write for Writer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let component = component_of(line).unwrap_or(OWN_TAG);
        let path = current(&self.directory, component);
        let mut file = self.open(&path)?;
        if file.metadata()?.len() + line.len() as u64 > self.file_bytes_max {
            fs::rename(&path, rotated(&self.directory, component))?;
            file = self.open(&path)?;
        }
        file.write_all(line).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the component that a log line names, if that name is safe to use as a file name.
fn component_of(line: &[u8]) -> Option<&str> {
    let word = line.split(|&byte| byte == b' ').filter(|word| !word.is_empty()).nth(2)?.strip_suffix(b":")?;
    let is_name =
        !word.is_empty() && word.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte));
    str::from_utf8(word).ok().filter(|_| is_name)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn each_component_has_two_private_files_of_limited_size() {
        let dir = tempfile::tempdir().unwrap();
        let directory = dir.path().join("logs");
        let mut writer = Writer { directory: directory.clone(), file_bytes_max: 40 };
        for number in 0..5 {
            writer.write_all(format!("{number} INFO  kubelet: x\n").as_bytes()).unwrap();
        }
        writer.write_all(b"5 INFO  ../up: x\n").unwrap();
        let read = |name| fs::read_to_string(directory.join(name)).unwrap();
        assert_eq!(read("kubelet.log.1"), "2 INFO  kubelet: x\n3 INFO  kubelet: x\n");
        assert_eq!(read("kubelet.log"), "4 INFO  kubelet: x\n");
        assert_eq!(read("k0s.log"), "5 INFO  ../up: x\n");
        let modes = fs::read_dir(&directory)
            .unwrap()
            .map(|file| file.unwrap().metadata().unwrap().permissions().mode());
        assert_eq!(modes.map(|mode| mode & 0o777).collect::<Vec<_>>(), [0o600; 3]);
    }
}
