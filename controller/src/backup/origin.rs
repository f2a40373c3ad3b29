//! The release and the flags of the controller that an archive comes from.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use worker::host::files::{self, Access, FileError};
use worker::host::paths::Paths;

use crate::config::{self, release};

/// The name of the file that stores an `Origin`, in the run directory and in archives.
pub const NAME: &str = "k0s-origin.json";
/// Flags that are not saved, because their values name the old machine's files or its join token.
const OF_THE_MACHINE: [&str; 7] =
    ["-c", "--config", "--data-dir", "--run-dir", "--bin-dir", "--status-socket", "--token-file"];

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Origin {
    pub release: String,
    pub flags: Vec<String>,
}

pub fn file(paths: &Paths) -> PathBuf {
    paths.run_dir.join(NAME)
}

impl Origin {
    /// Extracts the flags from a controller's command line. Any join token in `arguments` must already be hidden, as in `k0s status`.
    pub fn of(arguments: &[String]) -> Origin {
        let mut rest =
            arguments.iter().skip_while(|word| !["controller", "server"].contains(&word.as_str())).skip(1);
        let mut flags = Vec::new();
        while let Some(word) = rest.next() {
            if OF_THE_MACHINE.contains(&word.as_str()) {
                rest.next();
            } else if word != config::HIDDEN
                && !word.starts_with("-c")
                // Drop `--witness`, because a restored cluster needs a control plane.
                && !word.starts_with("--witness")
                && !OF_THE_MACHINE.contains(&word.split('=').next().unwrap_or_default())
            {
                flags.push(word.clone());
            }
        }
        Origin { release: release::K0S.to_owned(), flags }
    }

    pub fn publish(&self, paths: &Paths) -> Result<(), FileError> {
        files::ensure(
            &file(paths),
            &serde_json::to_vec(self).expect("it has only strings"),
            Access::new(0o600),
        )
    }

    /// Returns `None` if the directory lacks the file [`NAME`]. Archives of `+k0s.100` and of upstream k0s do not have that file.
    pub fn read(directory: &Path) -> Option<Origin> {
        serde_json::from_slice(&std::fs::read(directory.join(NAME)).ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_about_the_old_machine_are_left_out() {
        let line = format!(
            "k0s --data-dir /d controller -c a --single --token-file=t {} --labels a=b -cb",
            config::HIDDEN
        );
        let arguments: Vec<_> = line.split(' ').map(str::to_owned).collect();
        assert_eq!(Origin::of(&arguments).flags, ["--single", "--labels", "a=b"]);
    }
}
