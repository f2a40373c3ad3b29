//! Lays out text for a terminal: colours, wrapped paragraphs and tables.
//!
//! Invariant: a [`Page`] contains no control characters other than its own colours and line breaks. A line is wider than the
//! terminal only if a single word of a paragraph is too wide, because a path or a URL must stay in one piece to be copied.
//!
//! Only [`Screen::of`] looks at the process. `output` writes the pages.

use std::env;
use std::io::IsTerminal;
use std::os::fd::AsFd;

use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};
use worker::host::text::printable;

/// The width that is assumed for a pipe, and for a terminal that does not know its size, such as a serial line.
const DEFAULT_COLUMNS: usize = 80;
const COLUMNS_MIN: usize = 20;
/// If a table leaves fewer columns than this for its notes, each note is printed below its row.
const NOTE_COLUMNS_MIN: usize = 30;
/// The space between the columns of a table, and the indentation of continued lines.
const GAP: usize = 2;

#[derive(Debug, Clone, Copy)]
pub struct Screen {
    pub columns: usize,
    has_colours: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tone {
    Plain,
    Strong,
    Faint,
    Good,
    Warning,
    Bad,
}

/// Text in one style ([`Tone`]), without control characters.
#[derive(Debug, Clone)]
pub struct Span {
    tone: Tone,
    text: String,
}

/// A row of a table. The cells are aligned, and the notes wrap in the room that the cells leave.
pub struct Row {
    pub cells: Vec<Span>,
    pub notes: Vec<Span>,
}

pub struct Page {
    screen: Screen,
    text: String,
}

impl Screen {
    pub const PLAIN: Screen = Screen { columns: DEFAULT_COLUMNS, has_colours: false };

    /// Returns `None` if the stream is not a terminal.
    pub fn of(stream: impl AsFd + IsTerminal) -> Option<Screen> {
        if !stream.is_terminal() {
            return None;
        }
        let size = rustix::termios::tcgetwinsize(stream).ok().map(|size| usize::from(size.ws_col));
        let columns = size.filter(|&columns| columns > 0).or_else(|| env::var("COLUMNS").ok()?.parse().ok());
        Some(Screen {
            columns: columns.unwrap_or(DEFAULT_COLUMNS).max(COLUMNS_MIN),
            has_colours: env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
                && env::var_os("TERM").is_none_or(|name| name != "dumb"),
        })
    }

    pub fn at_most(mut self, columns: usize) -> Screen {
        self.columns = self.columns.min(columns);
        self
    }
}

impl Tone {
    pub fn of(self, text: impl AsRef<str>) -> Span {
        Span { tone: self, text: printable(text.as_ref()).replace(['\n', '\t'], " ") }
    }

    fn code(self) -> Option<&'static str> {
        match self {
            Tone::Plain => None,
            Tone::Strong => Some("1"),
            Tone::Faint => Some("2"),
            Tone::Good => Some("32"),
            Tone::Warning => Some("33"),
            Tone::Bad => Some("31"),
        }
    }
}

impl Page {
    pub fn new(screen: Screen) -> Page {
        Page { screen, text: String::new() }
    }

    pub fn as_str(&self) -> &str {
        &self.text
    }

    pub fn blank(&mut self) {
        self.text.push('\n');
    }

    /// Adds a line as it is, however long.
    pub fn line(&mut self, spans: &[Span]) {
        let mut line = String::new();
        for Span { tone, text } in spans {
            match tone.code().filter(|_| self.screen.has_colours && !text.is_empty()) {
                Some(code) => line += &format!("\x1b[{code}m{text}\x1b[0m"),
                None => line += text,
            }
        }
        self.text += line.trim_end();
        self.blank();
    }

    /// Adds sentences that begin at the left margin and wrap to it.
    pub fn sentences(&mut self, spans: &[Span]) {
        wrap(words(spans, self.screen.columns), self.screen.columns).iter().for_each(|line| self.line(line));
    }

    /// Adds an entry of a list. Its further lines are indented more than its first line.
    pub fn entry(&mut self, indent: usize, spans: &[Span]) {
        let room = self.screen.columns.saturating_sub(indent + GAP);
        for (number, line) in wrap(words(spans, room), room).into_iter().enumerate() {
            self.line(&[vec![spaces(if number == 0 { indent } else { indent + GAP })], line].concat());
        }
    }

    /// Adds a table whose rows all have the same number of cells.
    pub fn table(&mut self, indent: usize, rows: &[Row]) {
        let count = rows.first().map_or(0, |row| row.cells.len());
        let width = |column: usize| rows.iter().map(|row| row.cells[column].text.width()).max().unwrap_or(0);
        let widths: Vec<usize> = (0..count).map(|column| width(column) + GAP).collect();
        let cells_end = indent + widths.iter().sum::<usize>();
        let is_beside = cells_end + NOTE_COLUMNS_MIN <= self.screen.columns;
        let notes_begin = if is_beside { cells_end } else { indent + GAP };
        let room = self.screen.columns.saturating_sub(notes_begin);
        for Row { cells, notes } in rows {
            let mut notes = notes.iter().flat_map(|note| {
                let words = words(std::slice::from_ref(note), room);
                wrap(words.into_iter().flat_map(|word| pieces(word, room)).collect(), room)
            });
            if cells_end > self.screen.columns + GAP {
                self.entry(indent, cells);
            } else {
                let mut line = vec![spaces(indent)];
                for (cell, width) in cells.iter().zip(&widths) {
                    line.extend([cell.clone(), spaces(width - cell.text.width())]);
                }
                line.extend(if is_beside { notes.next().unwrap_or_default() } else { Vec::new() });
                self.line(&line);
            }
            notes.for_each(|note| self.line(&[vec![spaces(notes_begin)], note].concat()));
        }
    }

    /// Adds the commands that the user may want to run next, each with its purpose.
    pub fn next_steps(&mut self, steps: &[(&str, &str)]) {
        let sudo = if env::var_os("SUDO_USER").is_some() { "sudo " } else { "" };
        let row = |(command, purpose): &(&str, &str)| Row {
            cells: vec![Tone::Strong.of(format!("{sudo}{command}"))],
            notes: vec![Tone::Plain.of(purpose)],
        };
        self.text += "\nNext steps:\n";
        self.table(GAP, &Vec::from_iter(steps.iter().map(row)));
    }
}

fn spaces(count: usize) -> Span {
    Span { tone: Tone::Plain, text: " ".repeat(count) }
}

/// Splits text at its spaces. A command in backticks counts as one word if it fits into `room`, so that it can be copied.
fn words(spans: &[Span], room: usize) -> Vec<Span> {
    let mut words = Vec::new();
    for Span { tone, text } in spans {
        let mut is_quoted = false;
        let is_break = |c: char| {
            is_quoted ^= c == '`';
            c == ' ' && !is_quoted
        };
        for phrase in text.split(is_break) {
            let parts = if phrase.width() <= room { vec![phrase] } else { phrase.split(' ').collect() };
            words.extend(parts.into_iter().filter(|part| !part.is_empty()).map(|part| tone.of(part)));
        }
    }
    words
}

/// Cuts a word into pieces that fit into `room`.
fn pieces(word: Span, room: usize) -> Vec<Span> {
    let mut pieces: Vec<Span> = Vec::new();
    for c in word.text.chars() {
        match pieces.last_mut().filter(|last| last.text.width() + c.width().unwrap_or(0) <= room) {
            Some(last) => last.text.push(c),
            None => pieces.push(Span { tone: word.tone, text: c.into() }),
        }
    }
    pieces
}

/// Fills lines with words. Adjacent words in the same style become one span, so that there is no colour code between them.
fn wrap(words: Vec<Span>, room: usize) -> Vec<Vec<Span>> {
    let width = |line: &[Span]| line.iter().map(|span| span.text.width()).sum::<usize>();
    let mut lines: Vec<Vec<Span>> = Vec::new();
    for word in words {
        let Some(line) = lines.last_mut().filter(|line| width(line) + 1 + word.text.width() <= room) else {
            lines.push(vec![word]);
            continue;
        };
        match line.last_mut().filter(|last| last.tone == word.tone) {
            Some(last) => last.text += &format!(" {}", word.text),
            None => line.extend([spaces(1), word]),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(columns: usize) -> String {
        let row = |name, state, note| Row {
            cells: vec![Tone::Plain.of(name), Tone::Bad.of(state)],
            notes: vec![Tone::Plain.of(note)],
        };
        let rows = [
            row("節点", "ready", ""),
            row("kube-apiserver", "backoff", "it exits, so see `k0s logs kube-apiserver`"),
        ];
        let mut page = Page::new(Screen::PLAIN.at_most(columns));
        page.table(0, &rows);
        page.text
    }

    #[test]
    fn notes_wrap_in_their_column_and_move_below_their_row_on_a_narrow_terminal() {
        let cells = "節点            ready\nkube-apiserver  backoff";
        assert_eq!(table(60), format!("{cells}  it exits, so see\n{:25}`k0s logs kube-apiserver`\n", ""));
        assert_eq!(table(30), format!("{cells}\n  it exits, so see\n  `k0s logs kube-apiserver`\n"));
        for columns in COLUMNS_MIN..80 {
            assert!(table(columns).lines().all(|line| line.width() <= columns), "{}", table(columns));
        }
    }

    #[test]
    fn a_long_word_is_cut_in_a_table_and_stays_whole_in_a_list() {
        let path = Tone::Plain.of("/a".repeat(15));
        let mut page = Page::new(Screen::PLAIN.at_most(22));
        page.entry(0, &[Tone::Plain.of("in"), path.clone()]);
        page.table(0, &[Row { cells: vec![Tone::Plain.of("in")], notes: vec![path] }]);
        assert_eq!(
            page.text,
            format!("in\n  {}\nin\n  {}\n  {}\n", "/a".repeat(15), "/a".repeat(10), "/a".repeat(5))
        );
    }

    #[test]
    fn the_only_control_characters_are_colours_around_whole_phrases() {
        let mut page = Page::new(Screen { columns: 80, has_colours: true });
        page.sentences(&[Tone::Good.of("Ready: true"), Tone::Plain.of("a\x1b[2J\rb\nc\u{9b}")]);
        assert_eq!(page.text, "\x1b[32mReady: true\x1b[0m a?[2J?b c?\n");
    }
}
