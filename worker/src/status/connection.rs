//! Connection of this node to the Kubernetes API, as the status shows it.
//!
//! The connection is tested at each request for the status, with the kubeconfig that the kubelet uses. So success means that this node
//! has joined and that the API answers now.

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use super::ConnectionStatus;
use crate::host::api_client;
use crate::host::causes::with_causes;

/// Time for an answer, as in upstream. Clients of the status socket wait longer.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

pub async fn of_kubelet(kubeconfig: &Path) -> ConnectionStatus {
    let message = match tokio::time::timeout(ANSWER_WITHIN, ask(kubeconfig)).await {
        Ok(Ok(())) => return ConnectionStatus { message: String::new(), success: true },
        Ok(Err(error)) => with_causes(error.as_ref()),
        Err(_) => format!("the Kubernetes API did not answer within {ANSWER_WITHIN:?}"),
    };
    ConnectionStatus { message, success: false }
}

async fn ask(kubeconfig: &Path) -> Result<(), Box<dyn Error + Send + Sync>> {
    if !kubeconfig.exists() {
        return Err("this node has not joined the cluster yet".into());
    }
    api_client::of_file(kubeconfig).await?.apiserver_version().await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reason_of_a_failure_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("kubelet.conf");
        assert_eq!(of_kubelet(&file).await.message, "this node has not joined the cluster yet");
        // Nothing listens on a port that was just released.
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let kubeconfig = format!(
            "clusters: [{{name: c, cluster: {{server: 'http://127.0.0.1:{port}'}}}}]\n\
             users: [{{name: u}}]\ncontexts: [{{name: x, context: {{cluster: c, user: u}}}}]\ncurrent-context: x\n"
        );
        std::fs::write(&file, kubeconfig).unwrap();
        let status = of_kubelet(&file).await;
        assert!(!status.success && status.message.contains("refused"), "{status:?}");
    }
}
