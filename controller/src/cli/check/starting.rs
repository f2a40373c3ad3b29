//! Lets `k0s check` wait for a controller that is still starting. Without the wait, the probes would only report that the start
//! is unfinished.
//!
//! Invariant: the wait has a time limit, and it ends early if a problem has lasted longer than it would in a normal start. The
//! check runs afterwards in any case, and reports what is wrong.

use std::time::{Duration, Instant};

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use worker::host::progress;
use worker::status::problems::{Problem, Severity};

use crate::cli::instance::Located;
use crate::upgrade;

/// The longest wait without `--timeout`. A first start imports the images, which takes minutes on a slow disk.
pub const READY_WITHIN: Duration = Duration::from_secs(180);
/// The time in which a k0s that has just been started opens its status socket.
const ANSWERS_WITHIN: Duration = Duration::from_secs(20);
/// How long a failure may last during a start, for example while a component waits for another.
const FAILURE_LASTS_MAX: Duration = Duration::from_secs(20);
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Waits until the k0s that `located` describes has finished starting, but for at most `limit`.
pub async fn wait(located: &Located, limit: Duration) {
    let begun = Instant::now();
    let finished = async {
        let mut bar = None;
        loop {
            let is_starting = match upgrade::status(&located.paths).await {
                Some(status) => belong_to_start(&status.problems, OffsetDateTime::now_utc()),
                None => begun.elapsed() < ANSWERS_WITHIN && is_launched(located),
            };
            if !is_starting {
                return;
            }
            bar.get_or_insert_with(|| progress::waiting("waiting for k0s to finish starting"));
            tokio::time::sleep(LOOK_EVERY).await;
        }
    };
    if tokio::time::timeout(limit, finished).await.is_err() {
        eprintln!("Warning: k0s is still starting after {} s, so the check may fail", limit.as_secs());
    }
}

fn is_launched(located: &Located) -> bool {
    located.foreign().is_none()
        && (!located.is_stopped()
            || located.service().is_some_and(|service| service.is_active().unwrap_or(false)))
}

/// Returns true if the machine is waiting for something, and no problem has lasted longer than it would in a normal start.
fn belong_to_start(problems: &[Problem], now: OffsetDateTime) -> bool {
    let is_recent = |problem: &Problem| {
        let lasts_max = match problem.severity {
            Severity::Waiting => 2 * READY_WITHIN,
            Severity::NotReady => FAILURE_LASTS_MAX,
            Severity::Error | Severity::Warning => return true,
        };
        OffsetDateTime::parse(&problem.since, &Rfc3339).is_ok_and(|since| now - since < lasts_max)
    };
    problems.iter().any(|problem| problem.severity == Severity::Waiting) && problems.iter().all(is_recent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_check_waits_for_a_start_but_not_for_a_lasting_failure() {
        use Severity::{NotReady, Waiting, Warning};
        let now = OffsetDateTime::from_unix_timestamp(1_800_000_000).unwrap();
        let problem = |&(severity, seconds): &(Severity, u64)| Problem {
            subject: "part".into(),
            severity,
            message: String::new(),
            remedy: String::new(),
            since: (now - Duration::from_secs(seconds)).format(&Rfc3339).unwrap(),
        };
        for (ages, expected) in [
            (&[][..], false),
            (&[(Waiting, 100), (Warning, 9000)], true),
            (&[(Waiting, 100), (NotReady, 5)], true),
            (&[(Waiting, 100), (NotReady, 60)], false),
            (&[(Waiting, 9000)], false),
            (&[(NotReady, 5)], false),
        ] {
            assert_eq!(belong_to_start(&Vec::from_iter(ages.iter().map(problem)), now), expected, "{ages:?}");
        }
    }
}
