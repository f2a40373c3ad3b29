//! A terminal whose last line, a progress bar, stays below the lines of the log.
//!
//! Log lines and the bar come through one queue, so they never mix. A message that begins with a carriage return replaces the
//! last line.

use std::io::{self, Write};
use std::os::fd::AsFd;

const ERASE_LINE: &[u8] = b"\r\x1b[K";
/// The width to assume for a terminal that does not know its size, such as a serial line.
const DEFAULT_COLUMNS: usize = 80;

/// Builds the message that replaces the terminal's last line with `text`.
pub(super) fn last_line(text: &str) -> Vec<u8> {
    format!("\r{text}").into_bytes()
}

pub(super) struct Terminal<W> {
    output: W,
    last_line: String,
}

impl<W: AsFd> Terminal<W> {
    pub fn new(output: W) -> Self {
        Terminal { output, last_line: String::new() }
    }

    fn columns(&self) -> usize {
        let size = rustix::termios::tcgetwinsize(&self.output).ok();
        size.map(|size| usize::from(size.ws_col)).filter(|&columns| columns > 0).unwrap_or(DEFAULT_COLUMNS)
    }
}

impl<W: Write + AsFd> Write for Terminal<W> {
    fn write(&mut self, message: &[u8]) -> io::Result<usize> {
        let mut bytes = if self.last_line.is_empty() { Vec::new() } else { ERASE_LINE.to_vec() };
        match message.strip_prefix(b"\r") {
            Some(text) => {
                // Cut the text to the terminal's width, because a line that wraps could not be erased.
                let text = String::from_utf8_lossy(text);
                self.last_line = text.chars().filter(|c| !c.is_control()).take(self.columns() - 1).collect();
            }
            None => bytes.extend(message),
        }
        bytes.extend(self.last_line.as_bytes());
        self.output.write_all(&bytes).map(|()| message.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bar_is_erased_before_a_line_and_drawn_again_below_it() {
        let (reader, writer) = io::pipe().unwrap();
        let mut terminal = Terminal::new(writer);
        for message in
            [b"a\n".to_vec(), last_line(&"=".repeat(200)), b"b\n".to_vec(), last_line(""), b"c\n".to_vec()]
        {
            terminal.write_all(&message).unwrap();
        }
        drop(terminal);
        let bar = "=".repeat(DEFAULT_COLUMNS - 1);
        assert_eq!(io::read_to_string(reader).unwrap(), format!("a\n{bar}\r\x1b[Kb\n{bar}\r\x1b[Kc\n"));
    }
}
