//! Compares another machine's clock with this machine's clock.

use jiff::Timestamp;

use super::{Fault, Outcomes};
use crate::operation::probe::Probe;

/// The clock skew that causes a warning, and the largest skew that service account tokens tolerate.
const SKEW_NOTED_SECONDS: i64 = 5;
const SKEW_MAX_SECONDS: i64 = 60;

/// Reports the skew of `theirs`, a time that the other machine read from its clock between `before` and now.
/// All times are seconds since the epoch.
pub fn compare(machine: &str, theirs: Option<i64>, before: i64, found: &Outcomes) {
    let Some(theirs) = theirs else { return };
    let ahead = theirs - theirs.clamp(before, Timestamp::now().as_second().max(before));
    let cause = format!(
        "its clock is {} s {} this machine's",
        ahead.abs(),
        if ahead > 0 { "ahead of" } else { "behind" }
    );
    let fault = Fault::new(cause, "synchronise the clocks, otherwise certificates and tokens may be refused");
    match ahead.abs() {
        ..SKEW_NOTED_SECONDS => found.add(Probe::Clock, machine, Ok(())),
        SKEW_NOTED_SECONDS..=SKEW_MAX_SECONDS => found.warn(Probe::Clock, machine, fault),
        _ => found.add(Probe::Clock, machine, Err(fault)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_fails_only_far_outside_of_the_time_of_the_question() {
        let before = Timestamp::now().as_second() - 100;
        for (offset, expected) in [(90, "passed"), (-30, "warning"), (-61, "FAILED"), (9000, "FAILED")] {
            let found = Outcomes::default();
            compare("a", Some(before + offset), before, &found);
            assert!(found.summary(Default::default()).to_string().starts_with(expected), "{offset}");
        }
    }
}
