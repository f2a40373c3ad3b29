//! Finds the machine's memory size, and tunes the garbage collectors of the components for it.
//!
//! The size is read once at the start. A cgroup's memory limit is treated like the size of the machine.

use std::fs;
use std::path::Path;

/// On a machine with less memory than this, saving memory is worth the CPU time of more frequent garbage collection.
const SMALL: u64 = 2 << 30;
/// Percentage by which the heap of a Go program may grow before it is collected; Go's default is 100.
/// `docs/reference/performance.md` shows the effect.
const SMALL_GOGC: &str = "25";

/// The environment of k0s, which its components inherit. On a small machine `GOGC` is added, unless the user has set it.
/// Variables that are not UTF-8 are left out.
pub fn environment() -> Vec<(String, String)> {
    let own = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    with_gogc(own.collect(), available())
}

fn with_gogc(mut environment: Vec<(String, String)>, bytes: u64) -> Vec<(String, String)> {
    if bytes < SMALL && !environment.iter().any(|(name, _)| name == "GOGC") {
        environment.push(("GOGC".to_owned(), SMALL_GOGC.to_owned()));
    }
    environment
}

/// The machine's total memory in bytes, ignoring cgroup limits.
#[allow(clippy::useless_conversion, reason = "it has 32 bits on armv7")]
pub fn of_machine() -> u64 {
    let system = rustix::system::sysinfo();
    u64::from(system.totalram) * u64::from(system.mem_unit)
}

/// The memory in bytes that this process and its children may use, considering cgroup limits.
fn available() -> u64 {
    let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    cgroup_files(&own)
        .iter()
        .filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok())
        .fold(of_machine(), u64::min)
}

/// Lists the memory limit files of a process's cgroups and of all their ancestors, for both cgroup v1 and v2.
fn cgroup_files(proc_cgroup: &str) -> Vec<String> {
    let mut files = Vec::new();
    for line in proc_cgroup.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let Some(controllers) = fields.next() else { continue };
        let Some(path) = fields.next() else { continue };
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            memory if memory.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => continue,
        };
        files.extend(Path::new(path).ancestors().map(|group| format!("{root}{}/{file}", group.display())));
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_small_machines_get_an_eager_collector_and_the_user_wins() {
        let gogc = |given: &[(&str, &str)], bytes| {
            let given = given.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
            with_gogc(given, bytes).into_iter().find(|(name, _)| name == "GOGC").map(|(_, value)| value)
        };
        assert_eq!(gogc(&[], SMALL - 1).as_deref(), Some(SMALL_GOGC));
        assert_eq!(gogc(&[], SMALL), None);
        assert_eq!(gogc(&[("GOGC", "off")], 1).as_deref(), Some("off"));
    }

    #[test]
    fn limits_of_groups_above_count_in_both_versions() {
        let files = cgroup_files("4:cpu:/x\n3:memory:/a/b\n0::/c\n");
        let expected = [
            "/sys/fs/cgroup/memory/a/b/memory.limit_in_bytes",
            "/sys/fs/cgroup/memory/a/memory.limit_in_bytes",
            "/sys/fs/cgroup/memory//memory.limit_in_bytes",
            "/sys/fs/cgroup/c/memory.max",
            "/sys/fs/cgroup//memory.max",
        ];
        assert_eq!(files, expected);
    }
}
