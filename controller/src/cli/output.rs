//! Writes the output of all commands, and keeps control characters away from the terminal.
//!
//! Names and messages come from the cluster, where a node or a pod may have chosen them. An escape sequence in them could erase
//! lines or change the terminal's settings.
//!
//! Invariant: everything that a command prints to a terminal or to standard error passes [`printable`]. Results that go to a pipe
//! or a file are written unchanged. The macros below replace those of the standard library in all modules of `cli`, so that no
//! command can forget the filter. Only a [`Page`] may contain colours, and it filters its text itself.

use std::borrow::Cow;
use std::io::{self, IsTerminal, Write};

use anyhow::Context;
use worker::host::text::printable;

use super::screen::{Page, Screen};

macro_rules! eprintln {
    ($($arguments:tt)*) => {
        $crate::cli::output::message(&format!($($arguments)*))
    };
}

macro_rules! println {
    ($($arguments:tt)*) => {
        $crate::cli::output::print(&(format!($($arguments)*) + "\n")).expect("standard output is open")
    };
}

/// Writes a command's result to standard output.
pub fn print(text: &str) -> anyhow::Result<()> {
    write_stdout(&for_stdout(text.as_bytes()))
}

/// Writes a command's result, which was laid out for the terminal, to standard output.
pub fn print_page(page: &Page) -> anyhow::Result<()> {
    write_stdout(page.as_str().as_bytes())
}

/// Returns the bytes that may be written to standard output in place of `bytes`.
pub fn for_stdout(bytes: &[u8]) -> Cow<'_, [u8]> {
    match io::stdout().is_terminal() {
        true => printable(&String::from_utf8_lossy(bytes)).into_owned().into_bytes().into(),
        false => bytes.into(),
    }
}

/// Writes a line to standard error.
pub fn message(text: &str) {
    write_stderr(&format!("{}\n", printable(text)));
}

/// Writes a page to standard error if that is a terminal. Scripts get nothing, because some treat any output as a failure.
pub fn tell(write: impl FnOnce(&mut Page)) {
    if let Some(screen) = Screen::of(io::stderr()) {
        let mut page = Page::new(screen);
        write(&mut page);
        write_stderr(page.as_str());
    }
}

fn write_stdout(bytes: &[u8]) -> anyhow::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes).and_then(|()| stdout.flush()).context("cannot write to standard output")
}

pub fn write_stderr(text: &str) {
    // Ignore a failed write: with standard error closed, there is no other place to report to.
    io::stderr().write_all(text.as_bytes()).ok();
}
