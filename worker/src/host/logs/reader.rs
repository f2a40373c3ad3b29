//! Reads the log files for `k0s logs`. The lines of several components are merged by time, even while the files are being
//! written and rotated.
//!
//! The reader needs no running k0s, and holds one line of each component in memory.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Seek};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::files::{current, rotated};

/// Names of the components that have a log in `directory`.
pub fn components(directory: &Path) -> io::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for entry in fs::read_dir(directory)? {
        let file = entry?.file_name().to_string_lossy().into_owned();
        names.extend(file.strip_suffix(".log").or(file.strip_suffix(".log.1")).map(str::to_owned));
    }
    Ok(names)
}

pub struct Reader {
    directory: PathBuf,
    sources: BTreeMap<String, Source>,
}

impl Reader {
    pub fn new(directory: &Path) -> Reader {
        Reader { directory: directory.to_owned(), sources: BTreeMap::new() }
    }

    /// Adds a component, or looks for its new files. Call it again after [`Reader::next_line`] has returned `None`.
    pub fn look_for(&mut self, component: &str) -> io::Result<()> {
        let paths = [rotated(&self.directory, component), current(&self.directory, component)];
        self.sources.entry(component.to_owned()).or_default().open(&paths)
    }

    /// The oldest line that was not returned yet, with its line end.
    pub fn next_line(&mut self) -> io::Result<Option<Vec<u8>>> {
        for source in self.sources.values_mut().filter(|source| !source.is_at_end) {
            source.fill()?;
        }
        // Lines begin with their time, so the line that sorts first is the oldest. Continuation lines begin with a space, so they
        // sort before all others.
        let complete =
            self.sources.values_mut().map(|source| &mut source.line).filter(|line| line.ends_with(b"\n"));
        Ok(complete.min().map(std::mem::take))
    }
}

/// The files of one component.
#[derive(Default)]
struct Source {
    /// The open files, oldest first. The last one stays open after it was read to its end.
    files: VecDeque<BufReader<File>>,
    /// The next line, or the part of it that has been written so far.
    line: Vec<u8>,
    is_at_end: bool,
}

impl Source {
    /// Opens each file in `paths` (given oldest first) that is newer than the files already open.
    fn open(&mut self, paths: &[PathBuf]) -> io::Result<()> {
        self.is_at_end = false;
        let last =
            self.files.back().map(|file| file.get_ref().metadata()).transpose()?.map(|last| last.ino());
        let mut newer: Vec<(u64, File)> = Vec::new();
        // Open the newest file first. If the log is rotated between the two opens, one file is then seen twice, but no file is missed.
        for path in paths.iter().rev() {
            let file = match File::open(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                file => file?,
            };
            let inode = file.metadata()?.ino();
            if Some(inode) == last {
                break;
            }
            if newer.iter().all(|(other, _)| *other != inode) {
                newer.push((inode, file));
            }
        }
        if let Some(file) = self.files.back_mut()
            && file.get_ref().metadata()?.len() < file.stream_position()?
        {
            // The file was emptied.
            file.rewind()?;
        }
        self.files.extend(newer.into_iter().rev().map(|(_, file)| BufReader::new(file)));
        Ok(())
    }

    fn fill(&mut self) -> io::Result<()> {
        while !self.line.ends_with(b"\n") {
            let Some(file) = self.files.front_mut() else { break };
            if file.read_until(b'\n', &mut self.line)? > 0 {
                continue;
            }
            if self.files.len() == 1 {
                self.is_at_end = true;
                break;
            }
            self.files.pop_front();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn lines_are_merged_by_time_and_followed_over_rotations() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let append = |name, text: &str| {
            File::options()
                .append(true)
                .create(true)
                .open(at(name))
                .unwrap()
                .write_all(text.as_bytes())
                .unwrap()
        };
        let mut reader = Reader::new(dir.path());
        let mut read = || {
            components(dir.path()).unwrap().iter().for_each(|name| reader.look_for(name).unwrap());
            String::from_utf8(std::iter::from_fn(|| reader.next_line().unwrap()).flatten().collect()).unwrap()
        };
        append("a.log.1", "1 a\n  more\n");
        append("a.log", "3 a\n5 ha");
        append("b.log", "2 b\n4 b\n");
        assert_eq!(read(), "1 a\n  more\n2 b\n3 a\n4 b\n");
        assert_eq!(read(), "");
        append("a.log", "lf\n");
        fs::rename(at("a.log"), at("a.log.1")).unwrap();
        append("a.log", "6 a\n");
        fs::rename(at("a.log"), at("a.log.1")).unwrap();
        append("a.log", "8 a\n");
        append("c.log", "7 c\n");
        assert_eq!(read(), "5 half\n6 a\n7 c\n8 a\n");
        fs::write(at("b.log"), "9 b\n").unwrap();
        assert_eq!(read(), "9 b\n");
    }
}
