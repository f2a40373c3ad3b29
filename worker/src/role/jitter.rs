//! Random pauses that keep the workers of a large cluster from reacting to one event in the same second.

use std::time::Duration;

use super::bootstrap::Join;

/// Returns a pause between `pause` and twice as long.
pub(super) fn lengthened(pause: Duration) -> Duration {
    pause.mul_f64(rand::random_range(1.0..=2.0))
}

/// Sleeps for a random time of at most `limit`. A node that is also a controller does not wait, because a cluster has only a few.
pub(super) async fn wait(join: &Join, limit: Duration) {
    if let Join::Cluster(_) = join {
        tokio::time::sleep(limit.mul_f64(rand::random())).await;
    }
}
