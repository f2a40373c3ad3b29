//! The log of k0s and its components: on the console, and in files.
//!
//! ```text
//! tracing ──► Output ──┬─► console: every line, or on a terminal only k0s's own steps, above the progress bar
//!                      └─► <data>/logs/<component>.log, which `k0s logs` reads (long-running commands only)
//! ```
//! As in upstream, a long-running command logs to stdout, at level info and above. Other commands log to stderr, at level warning and
//! above. Colours are used only on a terminal and not with NO_COLOR. `cli` installs the log once. Invariant: in a long-running command
//! logging never blocks, even when the terminal is stopped or the disk hangs: see [`Queue`].

mod files;
mod journal;
mod line;
pub mod reader;
mod terminal;

use std::env;
use std::io::{self, IsTerminal, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use console::Queue;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use self::files::Files;
use self::line::{Colours, Line};
use self::terminal::Terminal;
use crate::host::paths::Paths;

/// Environment variable that is set when k0s re-executes itself and repeats its start. The console then stays quiet until
/// [`keep_in`] is called, because the first process has already printed the lines up to that point.
pub const REPEATS_START: &str = "K0S_REPEATS_START";

/// If this environment variable is `steps`, a pipe gets the same lines as a terminal. `make run` sets it.
const CONSOLE: &str = "K0S_CONSOLE";

/// Crates that write so much debug output that the output of k0s would be hard to find.
const QUIET_CRATES: [&str; 6] = ["h2", "hyper", "hyper_util", "rustls", "tonic", "tower"];
/// The modules that warn about a datastore's connection limit and its alarms. A command that opens a datastore serves no clients,
/// and raises alarms only on purpose, so these warnings would mislead its user.
const OF_SERVING_DATASTORE: [&str; 2] = ["kine_rs::server::listen::descriptors", "kine_rs::store::driver"];
/// The `tracing` target of the lines that components write.
const COMPONENT: &str = "component";
/// Modules whose info-level lines are the steps that [`Console::Steps`] shows on a terminal.
const STEPS: [&str; 2] = ["controller", "worker"];
/// Submodules of [`STEPS`] whose info-level lines are too detailed to count as steps.
const DETAILS: [&str; 5] = [
    "controller::cluster::nodes::approvals",
    "controller::cluster::configuration",
    "controller::cluster::stacks",
    "controller::pki::authorities",
    "worker::supervise",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Console {
    /// The log is the command's output.
    LongRunning,
    /// Like `LongRunning`, but a terminal shows only k0s's own steps and problems.
    Steps,
    /// For short-lived commands, whose output is not the log.
    Short,
}

static OUTPUT: OnceLock<Output> = OnceLock::new();

struct Output {
    console: Console,
    /// The log level of the console. Files get at least level info.
    level: Level,
    is_terminal: bool,
    /// True if a person reads the console: it is a terminal, or [`CONSOLE`] says so.
    has_reader: bool,
    is_journal: bool,
    colours: Colours,
    is_quiet: AtomicBool,
    /// The console's output queue. A short-lived command creates the queue only when it shows its first progress bar.
    queue: OnceLock<Queue>,
    files: Files,
}

/// # Panics
/// When called twice in a process.
pub fn install(console: Console, level: Level) {
    let is_short = console == Console::Short;
    let is_terminal = if is_short { io::stderr().is_terminal() } else { io::stdout().is_terminal() };
    let no_color = env::var_os("NO_COLOR").is_some_and(|v| !v.is_empty());
    let output = OUTPUT.get_or_init(|| Output {
        console,
        level,
        is_terminal,
        has_reader: is_terminal || env::var_os(CONSOLE).is_some_and(|value| value == "steps"),
        is_journal: !is_short && journal::reads_stdout(),
        colours: if is_terminal && !no_color { Colours::On } else { Colours::Off },
        is_quiet: AtomicBool::new(!is_short && env::var_os(REPEATS_START).is_some()),
        queue: OnceLock::new(),
        files: Files::default(),
    });
    if !is_short {
        output.queue();
        // SAFETY: the function takes no arguments, does not panic and stays valid for the life of the process.
        unsafe { libc::atexit(flush_at_exit) };
    }
    let filter = Targets::new()
        .with_default(if is_short { level } else { level.max(Level::INFO) })
        .with_targets(QUIET_CRATES.map(|name| (name, LevelFilter::from_level(level.min(Level::INFO)))))
        .with_targets(
            OF_SERVING_DATASTORE
                .into_iter()
                .filter(|_| is_short && level == Level::WARN)
                .map(|name| (name, Level::ERROR)),
        )
        // kube logs every failed request and watch, but only its callers know which failures matter.
        .with_target("kube_client", LevelFilter::OFF)
        .with_target("kube_runtime::watcher", LevelFilter::OFF);
    tracing_subscriber::registry().with(filter).with(output).init();
}

/// Writes the log to files from now on, beginning with the lines logged so far. The caller has locked the data directory.
pub fn keep_in(paths: &Paths) {
    let Some(output) = OUTPUT.get().filter(|output| output.console != Console::Short) else { return };
    output.is_quiet.store(false, Ordering::Relaxed);
    let directory = paths.logs_dir();
    if let Err(error) = output.files.start(&directory) {
        tracing::warn!("cannot create {}, so `k0s logs` will show nothing: {error}", directory.display());
    }
}

/// Prints plain text between the log lines, but only if a person reads the console.
pub fn show(text: &str) {
    if let Some(output) = OUTPUT.get().filter(|output| output.has_reader) {
        output.print(format!("{}\n", text.strip_suffix('\n').unwrap_or(text)));
    }
}

/// Writes the error that ends the process to the log files. The caller prints it on the console.
pub fn keep_failure(message: &str) {
    if let Some(output) = OUTPUT.get() {
        output.files.push(Line::new(Level::ERROR, message.to_owned()).stored());
    }
}

/// Flushes the log at exit, so that the reason for the exit is logged even when the datastore ends the process.
extern "C" fn flush_at_exit() {
    flush();
}

/// Waits a moment for the log to be written. Called before the process ends or is replaced.
pub fn flush() {
    let Some(output) = OUTPUT.get() else { return };
    output.files.flush();
    if let Some(queue) = output.queue.get() {
        if output.is_terminal {
            queue.push(terminal::last_line(""));
        }
        queue.flush();
    }
}

/// Returns true if the console is a terminal that can redraw a line.
pub(super) fn can_draw() -> bool {
    OUTPUT.get().is_some_and(|output| output.is_terminal)
        && env::var_os("TERM").is_none_or(|term| term != "dumb")
}

/// Shows `text` (a progress bar) below the log, replacing the previous text. An empty `text` removes the line.
pub(super) fn draw(text: &str) {
    static HAS_BAR: AtomicBool = AtomicBool::new(false);
    let Some(output) = OUTPUT.get() else { return };
    let queue = output.queue();
    let appears_or_ends = HAS_BAR.swap(!text.is_empty(), Ordering::Relaxed) == text.is_empty();
    // Skip redraws while the queue is busy, so that redraws do not fill the queue while the terminal is stopped.
    if appears_or_ends || queue.is_idle() {
        queue.push(terminal::last_line(text));
    }
    if text.is_empty() && output.console == Console::Short {
        // Flush now, because the command's own output follows.
        queue.flush();
    }
}

impl Output {
    fn queue(&self) -> &Queue {
        let notice =
            |lost| format!("k0s: the console output was not read fast enough, so {lost} log lines were lost");
        self.queue.get_or_init(|| match (self.console, self.is_terminal) {
            (Console::Short, _) => Queue::start(Terminal::new(io::stderr()), notice),
            (_, true) => Queue::start(Terminal::new(io::stdout()), notice),
            (_, false) => Queue::start(io::stdout(), notice),
        })
    }

    fn print(&self, text: String) {
        let Some(queue) = self.queue.get() else {
            // A closed console must not end k0s, and there is no other place to report the error.
            io::stderr().write_all(text.as_bytes()).ok();
            return;
        };
        queue.push(text.into_bytes());
        if self.console == Console::Short {
            queue.flush();
        }
    }

    fn on_console(&self, line: Line, metadata: &Metadata<'_>) -> Option<String> {
        if *metadata.level() > self.level || self.is_quiet.load(Ordering::Relaxed) {
            return None;
        }
        let line = if self.has_reader || self.console == Console::Short { line.printable() } else { line };
        match self.console == Console::Steps && self.has_reader {
            true => is_step(metadata.target(), *metadata.level()).then(|| line.brief(self.colours)),
            false if self.is_journal => {
                Some(journal::with_priority(&line.full(self.colours), *metadata.level()))
            }
            false => Some(line.full(self.colours)),
        }
    }
}

impl<S: Subscriber> Layer<S> for &'static Output {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let line = Line::of(event);
        if self.console != Console::Short {
            self.files.push(line.stored());
        }
        if let Some(text) = self.on_console(line, event.metadata()) {
            self.print(text);
        }
    }
}

fn is_step(target: &str, level: Level) -> bool {
    let is_in = |modules: &[&str]| modules.iter().any(|module| target.starts_with(module));
    target != COMPONENT && (level <= Level::WARN || is_in(&STEPS) && !is_in(&DETAILS))
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    struct Sink(&'static Output, Arc<Mutex<String>>);

    impl<S: Subscriber> Layer<S> for Sink {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            self.1.lock().unwrap().extend(self.0.on_console(Line::of(event), event.metadata()));
        }
    }

    fn output(console: Console) -> Output {
        Output {
            console,
            level: Level::INFO,
            is_terminal: false,
            has_reader: false,
            is_journal: false,
            colours: Colours::Off,
            is_quiet: AtomicBool::new(false),
            queue: OnceLock::new(),
            files: Files::default(),
        }
    }

    fn logged(output: Output, log: impl FnOnce()) -> String {
        let text = Arc::new(Mutex::default());
        let sink = Sink(Box::leak(Box::new(output)), Arc::clone(&text));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(sink), log);
        text.lock().unwrap().clone()
    }

    #[test]
    fn line_has_time_level_origin_and_message() {
        let line = logged(
            output(Console::Steps),
            || tracing::warn!(target: COMPONENT, component = "kube-apiserver", stream = "stderr", "it {}", "said"),
        );
        let (time, rest) = line.split_at("2026-11-21 04:30:00".len());
        assert!(time.bytes().all(|b| b.is_ascii_digit() || b"- :".contains(&b)), "{time}");
        assert_eq!(rest, " WARN  kube-apiserver: it said\n");
    }

    #[test]
    fn other_fields_follow_and_colours_only_when_asked() {
        let line = logged(output(Console::Steps), || tracing::info!(restarts = 3, reason = "x y", "again"));
        assert!(line.ends_with(" INFO  k0s: again restarts=3 reason=\"x y\"\n"), "{line}");
        let coloured = Output { colours: Colours::On, ..output(Console::Short) };
        assert!(logged(coloured, || tracing::error!("bad")).contains("\x1b[31mERROR\x1b[0m"));
    }

    #[test]
    fn control_characters_do_not_reach_a_reader() {
        let log = || tracing::warn!(node = %"b\x07", "a\x1b[2J");
        let line = logged(Output { has_reader: true, ..output(Console::LongRunning) }, log);
        assert!(line.ends_with(": a?[2J node=b?\n"), "{line}");
    }

    #[test]
    fn terminal_shows_only_steps_and_problems_unless_all_is_asked_for() {
        let log = || {
            tracing::error!(target: COMPONENT, component = "kubelet", "noise");
            tracing::info!(target: "kine_rs::backend", "detail");
            tracing::warn!(target: "kine_rs::backend", "slow disk");
            tracing::info!(target: "controller::run", "step");
        };
        let steps = logged(Output { has_reader: true, ..output(Console::Steps) }, log);
        let steps: Vec<&str> = steps.lines().map(|line| &line["04:30:00 ".len()..]).collect();
        assert_eq!(steps, ["warning: slow disk", "step"]);
        let all = logged(Output { has_reader: true, ..output(Console::LongRunning) }, log);
        assert_eq!(all.lines().count(), 4);
    }
}
