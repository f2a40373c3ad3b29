//! Durations in `k0s.yaml`, which are spelled as Go spells them.

pub use kine_rs::cli::flags::duration::{GoDuration, ParseDurationError};
use serde_json::{Value, json};

use super::field::{Field, read_string};
use super::problem::{FieldPath, Report, quoted, rendered};

/// Parses a number of days, such as `30d`, or a duration as Go writes it.
pub fn age(text: &str) -> Option<std::time::Duration> {
    match text.strip_suffix('d') {
        Some(days) => {
            days.parse::<u32>().ok().map(|days| std::time::Duration::from_secs(u64::from(days) * 86_400))
        }
        None => text.parse::<GoDuration>().ok()?.to_std(),
    }
}

impl Field for GoDuration {
    fn read(&mut self, node: Value, at: &FieldPath, report: &mut Report) {
        if let Value::Number(_) = node {
            let detail = "must be a duration with its unit, such as 90s";
            return report.invalid(at, rendered(&node), detail);
        }
        let Some(text) = read_string(node, at, report) else { return };
        match text.parse() {
            Ok(duration) => *self = duration,
            Err(error) => report.invalid(at, quoted(&text), ParseDurationError::to_string(&error)),
        }
    }

    fn write(&self) -> Value {
        Value::from(self.to_string())
    }

    // `is_zero` stays false, because a duration is a struct in Go, and Go never omits a struct.
}

/// A duration that older files give as a whole number of nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DurationOrNanos(pub GoDuration);

impl Field for DurationOrNanos {
    fn read(&mut self, node: Value, at: &FieldPath, report: &mut Report) {
        match node.as_i64() {
            Some(nanos) => self.0 = GoDuration::from_nanos(nanos),
            None => self.0.read(node, at, report),
        }
    }

    fn write(&self) -> Value {
        self.0.write()
    }

    fn schema() -> Value {
        json!({"x-kubernetes-int-or-string": true})
    }

    fn is_zero(&self) -> bool {
        self.0 == GoDuration::ZERO
    }
}
