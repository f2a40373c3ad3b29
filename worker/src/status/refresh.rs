//! The status server's request to examine the node now. `role::readiness` answers it.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

/// Time for which `k0s status` waits for the answer.
const REFRESH_WITHIN: Duration = Duration::from_secs(5);

/// Lets the status server have the node examined now.
#[derive(Debug, Clone, Default)]
pub struct Refresh {
    /// Number of the last request.
    pub(crate) asked: watch::Sender<u64>,
    /// Number of the last request before a look that has ended.
    pub(crate) answered: watch::Sender<u64>,
}

impl Refresh {
    /// Returns when the node's problems are current, and at once while the kubelet has not started.
    pub async fn now(&self) {
        if self.asked.receiver_count() > 0 {
            self.asked.send_modify(|asked| *asked += 1);
            let number = *self.asked.borrow();
            let mut answered = self.answered.subscribe();
            timeout(REFRESH_WITHIN, answered.wait_for(|answered| *answered >= number)).await.ok();
        }
    }
}
