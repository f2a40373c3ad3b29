//! Shows what a command is about to delete, and gives the user time to press Ctrl-C.
//!
//! Invariant: nothing is read from standard input, because scripts that run over SSH often have a terminal and would wait forever.
//! Without a terminal, there is neither a list nor a pause. `k0s reset` and `k0s datastore prune` call this.

use std::io::{self, IsTerminal};
use std::time::Duration;

use super::output;
use super::screen::{Page, Tone};

pub const SECONDS: u64 = 5;

/// Returns true if a person may be watching the command.
pub fn is_watched() -> bool {
    io::stderr().is_terminal()
}

/// Adds a heading and the things that will be deleted to a page.
pub fn list(page: &mut Page, heading: &str, deleted: &[String]) {
    page.sentences(&[Tone::Warning.of(heading)]);
    deleted.iter().for_each(|item| page.entry(2, &[Tone::Plain.of(format!("- {item}"))]));
}

/// Counts down on standard error. The caller has installed no signal handler, so Ctrl-C ends the process.
pub fn wait(seconds: u64) {
    output::tell(|page| {
        page.blank();
        page.sentences(&[Tone::Plain.of(format!(
            "The deletion begins in {seconds} seconds. Press Ctrl-C to cancel it. Use --yes to skip this wait."
        ))]);
    });
    for left in (1..=seconds).rev() {
        output::write_stderr(&format!("{left}... "));
        std::thread::sleep(Duration::from_secs(1));
    }
    output::write_stderr("\n");
}
