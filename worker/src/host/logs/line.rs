//! The text of one event: time, level, origin, message, then fields.

use std::fmt::{self, Write};
use std::time::{SystemTime, UNIX_EPOCH};

use time::OffsetDateTime;
use time::macros::format_description;
use tracing::field::{Field, Visit};
use tracing::{Event, Level};

use crate::host::text::printable;

/// The tag of lines that come from k0s itself rather than from a component.
pub(super) const OWN_TAG: &str = "k0s";
const RESET: &str = "\x1b[0m";
/// A tag's colour is derived from its name, so a component keeps its colour across restarts. Red and yellow are reserved for
/// levels.
const TAG_COLOURS: [&str; 6] = ["\x1b[36m", "\x1b[32m", "\x1b[35m", "\x1b[34m", "\x1b[96m", "\x1b[95m"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Colours {
    On,
    Off,
}

pub(super) struct Line {
    time: SystemTime,
    level: Level,
    fields: Fields,
}

impl Line {
    pub fn of(event: &Event<'_>) -> Line {
        let mut fields = Fields::default();
        event.record(&mut fields);
        Line { time: SystemTime::now(), level: *event.metadata().level(), fields }
    }

    pub fn new(level: Level, message: String) -> Line {
        Line { time: SystemTime::now(), level, fields: Fields { message, ..Fields::default() } }
    }

    /// Returns the line without control characters, which may come from the cluster or from a component.
    pub fn printable(mut self) -> Line {
        for text in [&mut self.fields.message, &mut self.fields.others] {
            *text = printable(text).into_owned();
        }
        self
    }

    pub fn full(&self, colours: Colours) -> String {
        let level = self.level;
        let tag = self.tag();
        let Fields { message, others, .. } = &self.fields;
        let (level_colour, tag_colour, reset) = match colours {
            Colours::On => (colour_of(level), TAG_COLOURS[tag_number(tag) % TAG_COLOURS.len()], RESET),
            Colours::Off => ("", "", ""),
        };
        let time = local_time(self.time);
        format!("{time} {level_colour}{level:<5}{reset} {tag_colour}{tag}:{reset} {message}{others}\n")
    }

    /// Formats the line without the date. The level is shown only for warnings and errors, and the origin only for components.
    pub fn brief(&self, colours: Colours) -> String {
        let (dim, colour, reset) = match colours {
            Colours::On => (colour_of(Level::DEBUG), colour_of(self.level), RESET),
            Colours::Off => ("", "", ""),
        };
        let level = match self.level {
            Level::ERROR => format!("{colour}error:{reset} "),
            Level::WARN => format!("{colour}warning:{reset} "),
            _ => String::new(),
        };
        let Fields { message, component, others } = &self.fields;
        let tag = component.as_ref().map(|name| format!("{name}: ")).unwrap_or_default();
        let others = if self.level == Level::INFO { "" } else { others };
        let libc::tm { tm_hour, tm_min, tm_sec, .. } = local_time(self.time).0;
        format!("{dim}{tm_hour:02}:{tm_min:02}:{tm_sec:02}{reset} {level}{tag}{message}{others}\n")
    }

    /// The line for a file. Its time is UTC with a fixed width, so that lines sort by their text. Further lines of a message are indented.
    pub fn stored(&self) -> String {
        let format =
            format_description!("[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:6]Z");
        let time = OffsetDateTime::from(self.time).format(format).expect("the time has all these parts");
        let Fields { message, others, .. } = &self.fields;
        let text = format!("{message}{others}").trim_end().replace('\n', "\n  ");
        format!("{time} {:<5} {}: {text}\n", self.level, self.tag())
    }

    fn tag(&self) -> &str {
        self.fields.component.as_deref().unwrap_or(OWN_TAG)
    }
}

fn colour_of(level: Level) -> &'static str {
    match level {
        Level::ERROR => "\x1b[31m",
        Level::WARN => "\x1b[33m",
        Level::INFO => "",
        _ => "\x1b[2m",
    }
}

fn tag_number(tag: &str) -> usize {
    tag.bytes().map(usize::from).sum()
}

/// The fields of one event. The message and the component are kept separately, because they have fixed places in the line.
#[derive(Default)]
struct Fields {
    message: String,
    component: Option<String>,
    others: String,
}

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => self.message.push_str(value),
            "component" => self.component = Some(value.to_owned()),
            // The pipe that a component's line came from does not matter to an administrator.
            "stream" => {}
            name => write_field(&mut self.others, name, format_args!("{value:?}")),
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "message" => self.message.push_str(&format!("{value:?}")),
            "component" => self.component = Some(format!("{value:?}")),
            "stream" => {}
            // Records of the `log` crate have these fields in addition to their message.
            name if name.starts_with("log.") => {}
            name => write_field(&mut self.others, name, format_args!("{value:?}")),
        }
    }
}

fn write_field(text: &mut String, name: &str, value: fmt::Arguments<'_>) {
    write!(text, " {name}={value}").expect("writing to a string cannot fail");
}

struct LocalTime(libc::tm);

fn local_time(now: SystemTime) -> LocalTime {
    let seconds = now.duration_since(UNIX_EPOCH).map_or(0, |d| d.as_secs()) as libc::time_t;
    // SAFETY: a tm is plain numbers and a pointer, for which all zeros are valid.
    let mut broken_down: libc::tm = unsafe { std::mem::zeroed() };
    // SAFETY: both point to live values of the right type; k0s never changes its own environment (TZ) after the start.
    unsafe { libc::localtime_r(&seconds, &mut broken_down) };
    LocalTime(broken_down)
}

impl fmt::Display for LocalTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let t = &self.0;
        let year = t.tm_year + 1900;
        let month = t.tm_mon + 1;
        let day = t.tm_mday;
        write!(f, "{year}-{month:02}-{day:02} {:02}:{:02}:{:02}", t.tm_hour, t.tm_min, t.tm_sec)
    }
}
