//! Open files: how many this process may have, and how many of them may be connections.
//!
//! By default, Linux lets a process open 1,024 files. A process that has reached this limit cannot open its database either. So
//! some files are reserved, and connections get only the rest. This module is called once, before the first listener is bound.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Open files that are reserved for uses other than connections: the database, certificates, logs, and the processes that `k0s`
/// supervises. Connections between members are counted separately.
const RESERVED_FILES: usize = 256;

/// Raises the soft limit of open files to fit `connections_max` client connections and `member_files` connections between
/// members. Returns the number of client connections that fit.
pub fn raise_limit(connections_max: usize, member_files: usize) -> usize {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let reserved = RESERVED_FILES + member_files;
    let wanted = (connections_max + reserved) as u64;
    let mut files = current.unwrap_or(wanted);
    if files < wanted {
        let raised = maximum.map_or(wanted, |maximum| maximum.min(wanted));
        match setrlimit(Resource::Nofile, Rlimit { current: Some(raised), maximum }) {
            Ok(()) => files = raised,
            Err(error) => tracing::warn!(%error, files, "the limit of open files could not be raised"),
        }
    }
    let files_max = usize::try_from(files).unwrap_or(usize::MAX);
    let connections = connections(files_max, reserved).min(connections_max);
    if connections < connections_max {
        tracing::warn!(
            files,
            connections,
            "the hard limit of open files (ulimit -Hn) is low, so the server can accept only few connections"
        );
    }
    connections
}

/// The number of files available for connections: all but the reserve, and at least half of the limit.
fn connections(files: usize, reserved: usize) -> usize {
    files.saturating_sub(reserved).max(files / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_files_for_the_database() {
        for (files, expected) in [(64, 32), (300, 150), (1024, 768)] {
            assert_eq!(connections(files, RESERVED_FILES), expected, "{files}");
        }
    }
}
