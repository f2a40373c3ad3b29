//! Detects whether the API is behind a proxy that routes by the TLS server name (SNI), as the ingress of a hosted control plane
//! does.
//!
//! A worker usually verifies the name 127.0.0.1, which is in every controller's certificate and is not sent as SNI. The DNS name
//! in the worker's token may be in only one controller's certificate. So the DNS name is used only if the server does not answer
//! without it. `kubelet.conf` then stores the DNS name.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::bootstrap::ApiAccess;

const ANSWER_WITHIN: Duration = Duration::from_secs(5);
const ASK_EVERY: Duration = Duration::from_secs(2);

/// Returns a copy of `access` that sends the server name, if the server answers only with that name.
pub(super) async fn needed(access: &ApiAccess) -> Option<ApiAccess> {
    let named = access.with_server_name()?;
    // The third request distinguishes a proxy from a server that stopped after the first request.
    (answers(&named).await && !answers(access).await && answers(&named).await).then_some(named)
}

/// Waits until [`needed`] returns a value. The check must be repeated, because the control plane may start after this node.
pub(super) async fn until_needed(access: &ApiAccess) -> ApiAccess {
    loop {
        sleep(ASK_EVERY).await;
        if let Some(named) = needed(access).await {
            tracing::info!(
                "{} answers only if the TLS handshake includes its name (SNI), so this node sends the name",
                access.server()
            );
            return named;
        }
    }
}

async fn answers(access: &ApiAccess) -> bool {
    let Ok(client) = access.direct_client(&access.server_address()).await else { return false };
    matches!(
        timeout(ANSWER_WITHIN, client.list_core_api_versions()).await,
        Ok(Ok(_) | Err(kube::Error::Api(_)))
    )
}
