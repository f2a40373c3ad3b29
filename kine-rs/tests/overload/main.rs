//! Limits on the resources that clients can use: pings, floods, large replies, clients that do not read, and many watchers.
//!
//! The tests that compare our server with etcd need `etcd` in `K0S_TEST_BIN_DIR`.

mod compaction;
mod connections;
mod floods;
mod group;
mod http2;
mod keys;
mod large_replies;
mod memory;
mod pings;
mod servers;
mod stalled;
mod watchers;
mod websockets;
mod writes;

/// The manual's page of limits names the source file and the constant of each limit. These constants must exist.
#[test]
fn documented_limits_exist_in_the_source() {
    let page = include_str!("../../../docs/reference/limits.md");
    let package = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut found = 0;
    for row in page.lines().filter(|line| line.starts_with('|')) {
        let mut file = String::new();
        for name in row.split('`').skip(1).step_by(2) {
            if name.ends_with(".rs") {
                // Files of other packages are named from the root of the repository.
                let from = if name.contains("/src/") { ".." } else { "src" };
                file = std::fs::read_to_string(package.join(from).join(name)).expect(name);
            } else if !file.is_empty() && name.chars().all(|c| c.is_ascii_uppercase() || c == '_') {
                assert!(file.contains(&format!("const {name}:")), "{row}");
                found += 1;
            }
        }
    }
    assert!(found > 25, "{found}");
}
