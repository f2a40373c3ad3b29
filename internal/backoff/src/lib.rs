//! Exponential backoff with an upper limit. This crate only computes the pauses: the caller sleeps, and adds any jitter.
//!
//! This crate is internal to the workspace. Its API may change in any release.

use std::time::Duration;

/// The sequence `first`, `2 * first`, `4 * first`, ... `longest`, `longest`, and a position in it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    pauses: u32,
}

impl Backoff {
    pub const fn new(first: Duration, longest: Duration) -> Backoff {
        Backoff { first, longest, pauses: 0 }
    }

    /// Returns the current pause and advances the sequence.
    pub fn next_pause(&mut self) -> Duration {
        let pause = self.peek();
        self.pauses = self.pauses.saturating_add(1);
        pause
    }

    /// The pause that [`Self::next_pause`] will return.
    pub fn peek(&self) -> Duration {
        self.nth(self.pauses)
    }

    /// Returns the pause at this position in the sequence, counted from 0. This is for callers that count their attempts themselves.
    pub fn nth(&self, number: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(number)).min(self.longest)
    }

    /// Returns true if the next pause is the longest one.
    pub fn is_longest(&self) -> bool {
        self.peek() == self.longest
    }

    /// Starts again at the first pause.
    pub fn reset(&mut self) {
        self.pauses = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn pauses_double_up_to_the_longest_until_a_reset() {
        let mut backoff = Backoff::new(SECOND, 5 * SECOND);
        let seen = [(); 5].map(|()| (backoff.is_longest(), backoff.next_pause().as_secs()));
        assert_eq!(seen, [(false, 1), (false, 2), (false, 4), (true, 5), (true, 5)]);
        backoff.reset();
        assert_eq!(backoff.next_pause(), SECOND);
    }

    #[test]
    fn no_pause_exceeds_the_longest_or_overflows() {
        assert_eq!(Backoff::new(5 * SECOND, SECOND).peek(), SECOND);
        assert_eq!(Backoff::new(SECOND, 5 * SECOND).nth(u32::MAX), 5 * SECOND);
        assert_eq!(Backoff::new(Duration::MAX, Duration::MAX).nth(1), Duration::MAX);
    }
}
