//! Notices when the clock is set back so far that a CA or the kubelet's certificate is not valid yet.
//!
//! k0s issues such a CA or certificate again at startup, and the components read these files only when they start. So the
//! controller restarts. `rotation::certificates` renews the other certificates without a restart.

use std::time::Duration;

use time::OffsetDateTime;
use worker::role::bootstrap::{client_file, is_premature};
use worker::status::problems::{Reporter, Severity};

use super::ControllerOptions;
use crate::config::release::MADE_AFTER;
use crate::pki::certificate::BACKDATED;
use crate::pki::renewal;

const LOOK_EVERY: Duration = Duration::from_secs(5);

/// Completes when a restart would make the certificates valid.
pub(super) async fn set_back(options: &ControllerOptions) {
    let reporter = Reporter::new("clock");
    // Restart only after the clock has changed. Otherwise a certificate that a start cannot repair would cause endless restarts.
    let mut latest = OffsetDateTime::now_utc();
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let now = OffsetDateTime::now_utc();
        latest = latest.max(now);
        let of_kubelet =
            || options.worker.iter().any(|worker| is_premature(&client_file(&worker.kubelet.root_dir)));
        let is_needed = (MADE_AFTER..latest - BACKDATED).contains(&now)
            && (renewal::has_premature(&options.paths.pki_dir(), now) || of_kubelet());
        if is_needed && options.is_repeatable {
            return;
        }
        let message =
            is_needed.then(|| "was set back, so this machine's certificates are not valid yet".to_owned());
        reporter.show(Severity::NotReady, message, "restart k0s, which issues new certificates");
    }
}
