//! Writes to a console without blocking, even if nobody reads it. A stopped terminal or a full pipe would block every write.
//!
//! [`Queue`] buffers log lines, and a thread writes them to the console in order. Invariant: logging never waits. When
//! [`LINES_MAX`] lines are queued, further lines are dropped, and their number is logged as soon as the console is read again.
//! Only [`Queue::flush`] waits, for at most [`FLUSH_WITHIN`], and it is called only when the process exits. [`stop_process`]
//! writes the last message of a process.
//!
//! `tracing-appender` does nearly the same, but prints a message itself when it cannot flush. On a stopped terminal that message
//! blocks for ever, so the process could not exit.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use tracing_subscriber::fmt::MakeWriter;

/// Capacity of the queue. A busy control plane logs this many lines, about a megabyte, in a minute.
const LINES_MAX: usize = 4096;
const FLUSH_WITHIN: Duration = Duration::from_secs(1);
const FLUSH_POLL: Duration = Duration::from_millis(1);
/// Time limit for writing the last message of a process.
const END_WITHIN: Duration = Duration::from_secs(1);

/// Logs `message` with `reason`, prints `fatal: <reason>` to stderr, and exits with status 1. Takes at most a second, even
/// when the console is not read.
pub fn stop_process(message: &str, reason: &str) -> ! {
    if end_soon() {
        tracing::error!(reason, "{message}");
        eprintln!("fatal: {reason}");
    }
    std::process::exit(1)
}

/// Starts a thread that ends the process with status 1 after a second, even if the other threads are blocked.
///
/// Call this before writing a last message directly to the console. If it returns false, the thread could not be started, and
/// the message must not be written, because the write could block for ever.
pub fn end_soon() -> bool {
    let end = || {
        std::thread::sleep(END_WITHIN);
        // SAFETY: `_exit` ends the process without running destructors or exit handlers.
        unsafe { libc::_exit(1) }
    };
    std::thread::Builder::new().name("end".into()).spawn(end).is_ok()
}

#[derive(Clone)]
pub struct Queue {
    lines: SyncSender<Vec<u8>>,
    counts: Arc<Counts>,
}

#[derive(Default)]
struct Counts {
    queued: AtomicU64,
    written: AtomicU64,
    /// Lines that were dropped because the queue was full, and that have not been reported yet.
    lost: AtomicU64,
}

impl Queue {
    /// Starts the writer thread. `output` gets each line in one `write_all`. `notice` formats the report of dropped lines.
    pub fn start(
        output: impl Write + Send + 'static,
        notice: impl Fn(u64) -> String + Send + 'static,
    ) -> Self {
        let (lines, waiting) = sync_channel(LINES_MAX);
        let counts = Arc::new(Counts::default());
        let of_thread = Arc::clone(&counts);
        std::thread::Builder::new()
            .name("console".into())
            .spawn(move || write_all(&waiting, output, notice, &of_thread))
            .expect("a thread can be started while the process starts");
        Queue { lines, counts }
    }

    /// Returns false if the queue is full and the line is lost.
    pub fn push(&self, line: Vec<u8>) -> bool {
        let queued = self.lines.try_send(line).is_ok();
        let count = if queued { &self.counts.queued } else { &self.counts.lost };
        count.fetch_add(1, Ordering::Relaxed);
        queued
    }

    /// Returns true if every queued line has been written.
    pub fn is_idle(&self) -> bool {
        self.counts.written.load(Ordering::Relaxed) >= self.counts.queued.load(Ordering::Relaxed)
    }

    /// Waits until every line logged so far is written. It polls because it also runs while the process exits, when the
    /// per-thread state that channels and condition variables need may already be gone.
    pub fn flush(&self) {
        let (queued, since) = (self.counts.queued.load(Ordering::Relaxed), Instant::now());
        while self.counts.written.load(Ordering::Relaxed) < queued && since.elapsed() < FLUSH_WITHIN {
            std::thread::sleep(FLUSH_POLL);
        }
    }
}

/// Errors are ignored: the process continues without its console, and there is no other place to report them.
fn write_all(
    waiting: &Receiver<Vec<u8>>,
    mut output: impl Write,
    notice: impl Fn(u64) -> String,
    counts: &Counts,
) {
    while let Ok(line) = waiting.recv() {
        output.write_all(&line).and_then(|()| output.flush()).ok();
        counts.written.fetch_add(1, Ordering::Relaxed);
        let lost = counts.lost.swap(0, Ordering::Relaxed);
        if lost > 0 {
            output.write_all((notice(lost) + "\n").as_bytes()).ok();
        }
    }
}

impl<'a> MakeWriter<'a> for Queue {
    type Writer = &'a Queue;

    fn make_writer(&'a self) -> &'a Queue {
        self
    }
}

/// Treats each write as a whole line, because `tracing_subscriber` writes an event in one call.
impl Write for &Queue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    fn notice(lost: u64) -> String {
        format!("lost: {lost}")
    }

    #[test]
    fn logging_never_waits_for_the_console_and_lost_lines_are_counted() {
        let (reader, writer) = io::pipe().unwrap();
        let queue = Queue::start(writer, notice);
        // This is more than the queue and a pipe (64 KiB) can hold together.
        let sent = 3 * LINES_MAX;
        let taken = (0..sent).filter(|number| queue.push(format!("{number:<99}\n").into_bytes())).count();
        assert!(taken < sent);
        let read = std::thread::spawn(move || io::read_to_string(reader).unwrap());
        let mut late = 0;
        while !queue.push(b"last\n".to_vec()) {
            late += 1;
        }
        // Dropping the queue ends the thread, which closes the pipe.
        drop(queue);
        let text = read.join().unwrap();
        let (notices, lines): (Vec<_>, Vec<_>) = text.lines().partition(|line| line.starts_with("lost: "));
        let reported = notices.iter().map(|notice| notice["lost: ".len()..].parse::<usize>().unwrap());
        assert_eq!(reported.sum::<usize>(), sent - taken + late);
        let (last, numbers) = lines.split_last().unwrap();
        let numbers: Vec<usize> = numbers.iter().map(|line| line.trim().parse().unwrap()).collect();
        assert_eq!((*last, numbers.len(), numbers.is_sorted()), ("last", taken, true));
    }

    /// If each error waited a second for the console, the hundred errors would exceed this test's time limit.
    #[test]
    fn errors_do_not_wait_for_a_console_that_is_not_read() {
        let (_reader, writer) = io::pipe().unwrap();
        let queue = Queue::start(writer, notice);
        while queue.push(vec![b'x'; 4096]) {}
        let layer = tracing_subscriber::fmt::layer().with_writer(queue);
        let since = Instant::now();
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            (0..100).for_each(|number| tracing::error!(number, "a component failed"));
        });
        assert!(since.elapsed() < Duration::from_secs(30), "{:?}", since.elapsed());
    }

    #[test]
    fn flush_returns_when_everything_is_written() {
        let (reader, writer) = io::pipe().unwrap();
        let queue = Queue::start(writer, notice);
        queue.push(b"one\n".to_vec());
        queue.flush();
        rustix::io::ioctl_fionbio(&reader, true).unwrap();
        let mut bytes = [0; 16];
        assert_eq!(rustix::io::read(&reader, &mut bytes), Ok(4));
    }
}
