//! Reads the user's additions to containerd's configuration (drop-ins), and finds the drop-ins that containerd can run with.
//!
//! Invariant: a file that containerd rejects does not affect the other files. If the file had usable content earlier in this
//! run of k0s, that content stays in use.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use crate::host::text;

const FILE_BYTES_MAX: u64 = 1 << 20;

/// Text of each file.
pub(crate) type Texts = BTreeMap<PathBuf, String>;
/// The text of each file, or the reason why it cannot be read as TOML.
pub(crate) type Found = BTreeMap<PathBuf, Result<String, String>>;

/// Tries to run containerd with a set of drop-ins.
pub(crate) trait Trial {
    /// Makes containerd run with exactly these drop-ins, or returns the reason why it does not.
    async fn run_with(&mut self, drop_ins: &Texts) -> Result<(), String>;
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Outcome {
    pub used: Texts,
    /// For each file whose current text is not used, the reason why.
    pub refused: BTreeMap<PathBuf, String>,
}

/// All entries of the directory, sorted by name.
pub(crate) fn entries(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut paths: Vec<PathBuf> = paths.collect();
    paths.sort();
    paths
}

pub(crate) fn is_drop_in(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "toml")
}

pub(crate) fn find(directory: &Path) -> Found {
    entries(directory)
        .into_iter()
        .filter(|path| is_drop_in(path))
        .map(|path| (path.clone(), read(&path)))
        .collect()
}

pub(crate) fn read(path: &Path) -> Result<String, String> {
    let unreadable = |error| format!("it cannot be read: {error}");
    // Opening a pipe would block.
    if !fs::metadata(path).map_err(unreadable)?.is_file() {
        return Err("it is not a regular file".to_owned());
    }
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(unreadable)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(format!("it is larger than {FILE_BYTES_MAX} bytes"));
    }
    let text = text::decode(&bytes).map_err(|error| format!("it {error}"))?;
    // Don't use the parser's full message: it quotes the line, which may contain a password.
    match text.parse::<toml::Table>() {
        Ok(_) => Ok(text.into_owned()),
        Err(error) => {
            let before = &text.as_bytes()[..error.span().map_or(0, |span| span.start).min(text.len())];
            let line = before.iter().filter(|byte| **byte == b'\n').count() + 1;
            Err(format!("line {line} is not valid TOML: {}", error.message().trim()))
        }
    }
}

/// Runs containerd with as many of the `found` files as it accepts. `last` has the files that containerd ran with before.
///
/// # Errors
/// If containerd does not run even without drop-ins.
pub(crate) async fn adopt(
    found: &Found,
    last: &Texts,
    containerd: &mut impl Trial,
) -> Result<Outcome, String> {
    let mut refused: BTreeMap<_, _> =
        found.iter().filter_map(|(path, text)| Some((path.clone(), text.clone().err()?))).collect();
    let mut used: Texts = last.clone().into_iter().filter(|(path, _)| found.contains_key(path)).collect();
    let mut wanted = used.clone();
    wanted.extend(found.iter().filter_map(|(path, text)| Some((path.clone(), text.clone().ok()?))));
    let reason = match containerd.run_with(&wanted).await {
        Ok(()) => return Ok(Outcome { used: wanted, refused }),
        Err(reason) if wanted.is_empty() => return Err(reason),
        Err(reason) => reason,
    };
    // Fall back to the earlier drop-ins. They may fail too, if one of them needs a file that was removed. In that case, begin
    // without any drop-ins.
    if used == wanted || containerd.run_with(&used).await.is_err() {
        used.clear();
        containerd.run_with(&used).await?;
    }
    let mut left: Texts =
        wanted.clone().into_iter().filter(|(path, text)| used.get(path) != Some(text)).collect();
    // A file may depend on a later file, so retry the remaining files as long as each round accepts at least one file.
    loop {
        let before = left.len();
        for (path, text) in left.clone() {
            let mut trial = used.clone();
            trial.insert(path.clone(), text);
            match if trial == wanted { Err(reason.clone()) } else { containerd.run_with(&trial).await } {
                Ok(()) => {
                    used = trial;
                    left.remove(&path);
                    refused.remove(&path);
                }
                Err(reason) => drop(refused.insert(path, reason)),
            }
        }
        if left.len() == before {
            return containerd.run_with(&used).await.map(|()| Outcome { used, refused });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake containerd. It rejects a drop-in with the text `bad`, and rejects the text `needs gpu` unless another drop-in has the
    /// text `gpu`. It records the texts that it runs with.
    struct Containerd(Option<Vec<String>>);

    impl Trial for Containerd {
        async fn run_with(&mut self, drop_ins: &Texts) -> Result<(), String> {
            let has = |text: &str| drop_ins.values().any(|found| found == text);
            let runs = !has("bad") && (has("gpu") || !has("needs gpu"));
            self.0 = runs.then(|| drop_ins.values().cloned().collect());
            if runs { Ok(()) } else { Err("refused".to_owned()) }
        }
    }

    #[tokio::test]
    async fn a_refused_file_costs_no_other_and_keeps_its_last_good_text() {
        let mut last = Texts::new();
        for (files, runs_with, refused) in [
            ("a=needs gpu,b=bad,c=gpu,d=mirror", "needs gpu,gpu,mirror", "b"),
            ("a=needs gpu,c=gpu,d=bad,e=new", "needs gpu,gpu,mirror,new", "d"),
            ("a=needs gpu,c=gpu,d=unreadable", "needs gpu,gpu,mirror", "d"),
            ("a=needs gpu,d=mirror", "mirror", "a"),
            ("d=other", "other", ""),
        ] {
            let texts = files.split(',').map(|file| file.split_once('=').unwrap());
            let found = texts.map(|(name, text)| {
                (name.into(), Some(text.into()).filter(|_| text != "unreadable").ok_or("no".into()))
            });
            let mut containerd = Containerd(None);
            let outcome = adopt(&found.collect(), &last, &mut containerd).await.unwrap();
            assert_eq!(containerd.0.unwrap().join(","), runs_with, "{files}");
            assert_eq!(
                outcome.refused.keys().map(|path| path.display().to_string()).collect::<String>(),
                refused
            );
            last = outcome.used;
        }
    }

    #[test]
    fn files_are_read_as_editors_save_them_and_errors_quote_no_text() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        write("a.toml", "\u{feff}version = 3\r\n");
        write("b.toml", "\npassword = hunter2\n");
        write("c.toml.bak", "[");
        std::os::unix::fs::symlink("/gone", dir.path().join("d.toml")).unwrap();
        let [Ok(a), Err(b), Err(d)] = &Vec::from_iter(find(dir.path()).into_values())[..] else { panic!() };
        assert_eq!(a, "version = 3\r\n");
        assert!(b.starts_with("line 2 ") && !b.contains("hunter2"), "{b}");
        assert!(d.contains("cannot be read"), "{d}");
    }
}
