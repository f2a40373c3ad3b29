//! Symbolic links through which the pods of `k0s check` run this node's k0s binary, so that they need only the `pause` image.
//!
//! The links have a fixed path. If a node announced the path, anyone who may annotate a Node could have any host path mounted.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::host::paths::Paths;
use crate::status::report::{LINKS, Linking};

/// Removes the links when dropped, because the k0s release that runs next may not support `k0s check`.
pub(super) struct CheckLinks(pub Linking);

impl CheckLinks {
    pub fn make(paths: &Paths) -> io::Result<CheckLinks> {
        let link =
            |name: &str, target: &Path| atomic_file::replace_link(target, &Path::new(LINKS).join(name));
        fs::create_dir_all(LINKS)?;
        // On its first start k0s may run from memory, so its executable has no path. In that case, use the unpacked copy.
        let own = std::env::current_exe()
            .and_then(fs::canonicalize)
            .or_else(|_| paths.staged_bin_dir().join("k0s").canonicalize())?;
        link("program", &own)?;
        let maps = fs::read_to_string("/proc/self/maps")?;
        let mut files = maps.lines().filter_map(|line| Some(PathBuf::from(&line[line.find('/')?..])));
        let Some(loader) = files
            .find(|file| file.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"ld-")))
        else {
            return Ok(CheckLinks(Linking::Static));
        };
        link("loader", &loader)?;
        link("libraries", atomic_file::directory_of(&loader))?;
        Ok(CheckLinks(Linking::Dynamic))
    }
}

impl Drop for CheckLinks {
    fn drop(&mut self) {
        fs::remove_dir_all(LINKS).ok();
    }
}
