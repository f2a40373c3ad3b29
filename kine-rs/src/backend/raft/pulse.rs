//! Tells the raft log whether the driver and the threads that serve requests are making progress, so that a leader steps down
//! if they hang.
//!
//! The driver makes progress if it begins new turns, that is, passes of its loop. During one long turn, the driver counts as
//! making progress while it uses CPU time: deleting a million keys takes seconds, and would take as long on the next leader.

use crate::backend::interface::PeerRequest;
use bytes::Bytes;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

/// A turn (one pass of the driver's loop) that takes longer than this counts as hung, even if it uses CPU time.
const TURN_MAX: Duration = Duration::from_secs(60);
/// The driver is woken after this many calls of `Pulse::works` without progress, because it may only be idle.
const QUIET_QUESTIONS: u32 = 3;

#[derive(Default)]
pub struct Pulse {
    turns: AtomicU64,
    /// The CPU-time clock of the driver's thread. It is set in the first pass of the driver's loop.
    clock: OnceLock<Option<libc::clockid_t>>,
    is_away: AtomicBool,
    seen: Mutex<Option<Seen>>,
}

struct Seen {
    turns: u64,
    turned_at: Instant,
    processor_time: Option<Duration>,
    quiet_questions: u32,
}

impl Pulse {
    /// Called by the driver in each pass of its loop.
    pub fn turn(&self) {
        self.clock.get_or_init(clock_of_this_thread);
        self.turns.fetch_add(1, Ordering::Relaxed);
    }

    /// Runs maintenance that blocks the driver. Its CPU time does not count as progress, because another leader would not have
    /// to do this work.
    pub fn away<T>(&self, upkeep: impl FnOnce() -> T) -> T {
        self.is_away.store(true, Ordering::Relaxed);
        let result = upkeep();
        self.is_away.store(false, Ordering::Relaxed);
        result
    }

    /// Returns false if the driver has made no progress, even though an earlier call of this function woke the driver with `wake`.
    pub fn works(&self, wake: impl FnOnce()) -> bool {
        let Some(clock) = self.clock.get() else { return true };
        let (turns, now) = (self.turns.load(Ordering::Relaxed), Instant::now());
        let mut seen = self.seen.lock().expect("no holder of the pulse panics");
        let seen =
            seen.get_or_insert(Seen { turns, turned_at: now, processor_time: None, quiet_questions: 0 });
        let mut works = std::mem::replace(&mut seen.turns, turns) != turns;
        if works {
            (seen.turned_at, seen.processor_time) = (now, None);
        } else if now < seen.turned_at + TURN_MAX && !self.is_away.load(Ordering::Relaxed) {
            let before = std::mem::replace(&mut seen.processor_time, clock.and_then(processor_time));
            works = before.is_some() && before != seen.processor_time;
        }
        seen.quiet_questions = if works { 0 } else { seen.quiet_questions.saturating_add(1) };
        if seen.quiet_questions == QUIET_QUESTIONS {
            wake();
        }
        seen.quiet_questions <= QUIET_QUESTIONS
    }
}

/// Checks the threads that serve other members' requests, by sending them empty requests.
#[derive(Default)]
pub struct Pings {
    /// True once any ping was answered. A pending ping holds a clone of the `Arc`.
    has_answered: Arc<AtomicBool>,
    questions: AtomicU32,
}

impl Pings {
    /// Returns false while a ping is waiting for its answer. Until the first ping has been answered, the result is always true. If no
    /// ping is waiting, sends a new ping every few calls.
    pub fn are_answered(&self, serve: impl FnOnce(PeerRequest)) -> bool {
        if Arc::strong_count(&self.has_answered) > 1 {
            return !self.has_answered.load(Ordering::Relaxed);
        }
        if self.questions.fetch_add(1, Ordering::Relaxed).is_multiple_of(QUIET_QUESTIONS + 1) {
            let has_answered = self.has_answered.clone();
            let answer = Box::new(move |_| has_answered.store(true, Ordering::Relaxed));
            serve(PeerRequest { body: Bytes::new(), answer });
        }
        true
    }
}

fn clock_of_this_thread() -> Option<libc::clockid_t> {
    let mut clock = 0;
    // SAFETY: the thread is the calling one, and the pointer is to a local variable.
    (unsafe { libc::pthread_getcpuclockid(libc::pthread_self(), &raw mut clock) } == 0).then_some(clock)
}

/// Reads a thread's CPU-time clock. Returns `None` if the thread has ended.
fn processor_time(clock: libc::clockid_t) -> Option<Duration> {
    // SAFETY: zero is a valid value for each field of `timespec`.
    let mut time: libc::timespec = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer is to a local variable, and the kernel refuses a clock that does not exist.
    let status = unsafe { libc::clock_gettime(clock, &raw mut time) };
    (status == 0).then(|| Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_driver_works_while_it_turns_or_computes_and_not_while_it_waits() {
        let pulse = Pulse::default();
        let stands_still = || (0..2 * QUIET_QUESTIONS).fold(false, |_, _| !pulse.works(|| ()));
        pulse.turn();
        // This thread plays the driver, and it is using CPU time.
        assert!(!stands_still());
        assert!(pulse.away(stands_still));
        std::thread::scope(|scope| {
            let asker = scope.spawn(|| while !stands_still() {});
            asker.join().unwrap();
        });
        let mut wakes = 0;
        pulse.turn();
        assert!(pulse.away(|| (0..=QUIET_QUESTIONS).all(|_| pulse.works(|| wakes += 1))));
        assert_eq!(wakes, 1);
    }

    #[test]
    fn serving_threads_stand_still_while_a_ping_waits() {
        let (pings, mut waiting) = (Pings::default(), Vec::new());
        for has_served in [false, true] {
            let are_answered = (0..9).fold(true, |_, _| pings.are_answered(|ping| waiting.push(ping)));
            assert_eq!((are_answered, waiting.len()), (!has_served, 1));
            (waiting.remove(0).answer)(Bytes::new());
        }
    }
}
