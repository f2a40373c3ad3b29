//! Finds out whether the API is behind a proxy that chooses by the name in TLS, as the ingress of a hosted control plane does.
//!
//! A worker usually asks for the name 127.0.0.1, which is not sent, and which every controller's certificate has. The name in its token
//! may be in one certificate only, so it is used only where nothing else answers. `kubelet.conf` then keeps it.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::bootstrap::ApiAccess;

const ANSWER_WITHIN: Duration = Duration::from_secs(5);
const ASK_EVERY: Duration = Duration::from_secs(2);

/// The access with the name, if the server answers only that.
pub(super) async fn needed(access: &ApiAccess) -> Option<ApiAccess> {
    let named = access.with_server_name()?;
    // The last question tells a proxy from a server that has just stopped.
    (answers(&named).await && !answers(access).await && answers(&named).await).then_some(named)
}

/// Waits for [`needed`]: the control plane may start after this node.
pub(super) async fn until_needed(access: &ApiAccess) -> ApiAccess {
    loop {
        sleep(ASK_EVERY).await;
        if let Some(named) = needed(access).await {
            tracing::info!("{} answers only when TLS names it, so this node does that", access.server());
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
