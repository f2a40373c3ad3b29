//! Builds a Kubernetes API client from a kubeconfig, and explains its failures to the operator.
//!
//! Invariant: no proxy is used, because the server is always on this machine, and every request has a time limit and is sent once.

use std::path::Path;

use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};
use kube::{Client, Config};

use crate::host::causes::with_causes;
use crate::host::kube_client::{self, Usage};

pub(crate) const NEW_TOKEN: &str =
    "make a token with `k0s token create --role=worker` on a controller, and restart k0s with it";

/// Client with the credentials of a kubeconfig file.
pub async fn of_file(file: &Path) -> Result<Client, Box<dyn std::error::Error + Send + Sync>> {
    Ok(client(config(Kubeconfig::read_from(file)?).await?)?)
}

/// Like [`of_file`], but the client shares one connection with the other clients of this node.
#[doc(hidden)]
pub async fn shared_of_file(file: &Path) -> Result<Client, Box<dyn std::error::Error + Send + Sync>> {
    Ok(kube_client::build_shared(&config(Kubeconfig::read_from(file)?).await?)?)
}

pub(crate) async fn config(mut kubeconfig: Kubeconfig) -> Result<Config, KubeconfigError> {
    // If the kubeconfig names no proxy, kube parses `HTTPS_PROXY` and rejects values that Go programs accept. So set a dummy
    // proxy here, and remove it below.
    for cluster in kubeconfig.clusters.iter_mut().filter_map(|named| named.cluster.as_mut()) {
        cluster.proxy_url = Some("http://unused".to_owned());
    }
    let mut config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
    config.proxy_url = None;
    Ok(config)
}

pub(crate) fn client(config: Config) -> kube::Result<Client> {
    kube_client::build(config, Usage::Node)
}

/// The reason why a request failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Failure {
    Unauthorized,
    /// The server's certificate was not issued by this node's CA.
    OtherCa,
    /// The server's certificate is expired or not yet valid, according to this machine's clock.
    OtherTime,
    /// The server has answered with an error.
    Refused(String),
    Unreachable(String),
}

impl Failure {
    pub fn of(error: &kube::Error) -> Failure {
        match error {
            kube::Error::Api(status) if status.code == 401 => Failure::Unauthorized,
            kube::Error::Api(status) => Failure::Refused(status.message.clone()),
            error => match tls_setup::cause(error) {
                Some(rustls::Error::InvalidCertificate(invalid)) => Failure::of_certificate(invalid),
                _ => Failure::Unreachable(with_causes(error)),
            },
        }
    }

    fn of_certificate(invalid: &rustls::CertificateError) -> Failure {
        use rustls::CertificateError as Invalid;
        match invalid {
            // The CAs of all clusters have the same name, so a foreign CA shows up as a bad signature.
            Invalid::UnknownIssuer | Invalid::BadSignature => Failure::OtherCa,
            Invalid::ExpiredContext { .. } | Invalid::NotValidYetContext { .. } => Failure::OtherTime,
            invalid => Failure::Unreachable(invalid.to_string()),
        }
    }

    /// True if a later retry would fail in the same way.
    pub fn is_final(&self) -> bool {
        matches!(self, Failure::Unauthorized | Failure::OtherCa | Failure::OtherTime)
    }

    pub fn message(&self) -> String {
        match self {
            Failure::Unauthorized => "the cluster does not accept this node's credentials".to_owned(),
            Failure::OtherCa => {
                "the controller has another CA, not the CA of the cluster that this node joined".to_owned()
            }
            Failure::OtherTime => {
                "the controller's certificate is not valid according to this machine's clock".to_owned()
            }
            Failure::Refused(message) => message.clone(),
            Failure::Unreachable(reason) => format!("the Kubernetes API is unreachable ({reason})"),
        }
    }

    pub fn remedy(&self) -> &'static str {
        match self {
            Failure::Unauthorized => NEW_TOKEN,
            Failure::OtherCa => {
                "if the cluster's CA was replaced while this machine was off, make a token with `k0s token create --role=worker \
                 --expiry=1h` on a controller. Write the token to this machine's token file (--token-file), and restart k0s. The node \
                 keeps its name and its pods"
            }
            Failure::OtherTime => {
                "set the clocks of this machine and of the controller. If the clocks are correct, the CA has expired: see `k0s status` \
                 on a controller"
            }
            Failure::Refused(_) => "see `k0s status` on the controllers",
            Failure::Unreachable(_) => {
                "check that a controller runs and that no firewall blocks its API port; if the controllers have new addresses, restart \
                 k0s with a new token"
            }
        }
    }
}
