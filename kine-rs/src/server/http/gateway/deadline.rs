//! The timeout that a client of the JSON gateway sets for its call, in the header `Grpc-Timeout`.

use http::HeaderMap;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

#[derive(Clone, Copy, Default)]
pub struct Deadline(Option<Instant>);

impl Deadline {
    /// # Errors
    /// Fails if the header is not a number with a unit.
    pub fn of(headers: &HeaderMap) -> Result<Deadline, Status> {
        let Some(text) = headers.get("grpc-timeout").filter(|text| !text.is_empty()) else {
            return Ok(Deadline::default());
        };
        let text = text.to_str().unwrap_or("");
        let timeout =
            parse(text).ok_or_else(|| Status::invalid_argument(format!("invalid grpc-timeout: {text}")))?;
        // As in etcd, zero means no limit. So does a timeout that is too large for `Instant`.
        Ok(Deadline(if timeout.is_zero() { None } else { Instant::now().checked_add(timeout) }))
    }

    /// # Errors
    /// Fails if the deadline passes before the work is done.
    pub async fn within<T>(self, work: impl Future<Output = T>) -> Result<T, Status> {
        match self.0 {
            None => Ok(work.await),
            Some(deadline) => timeout_at(deadline, work)
                .await
                .map_err(|_| Status::deadline_exceeded("context deadline exceeded")),
        }
    }
}

/// Parses a gRPC timeout such as `1S` for one second. The other units are `H`, `M`, `m`, `u` and `n`.
fn parse(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let number: u64 = number.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(number.saturating_mul(3600)),
        "M" => Duration::from_secs(number.saturating_mul(60)),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}
