//! The inputs of the metrics port on this machine: the serving certificate, the API client, and the metrics.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use rustls::ServerConfig;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tower::BoxError;
use worker::host::paths::Paths;
use worker::role::bootstrap::certificate_dir;
use worker::supervise::StatusBoard;

use super::sources::PATH;
use super::{Activity, Sources, own};
use crate::kubernetes::api_client;
use crate::pki::journal::Journal;
use crate::pki::succession::Key;

pub enum Machine {
    Controller(Box<Sources>, Activity),
    Worker { paths: Paths, kubelet_dir: PathBuf, components: StatusBoard },
}

impl Machine {
    /// Reads the TLS configuration, with the API server's or the kubelet's certificate. Both are renewed while k0s runs.
    pub fn tls(&self) -> Result<ServerConfig, BoxError> {
        let (certificate, key, cas) = match self {
            Machine::Controller(sources, _) => {
                (sources.paths.pki("server.crt"), sources.paths.pki("server.key"), own_cas(&sources.paths)?)
            }
            Machine::Worker { paths, kubelet_dir, .. } => {
                let both = certificate_dir(kubelet_dir).join("kubelet-server-current.pem");
                (both.clone(), both, tls_setup::certificates(&paths.kubelet_run_dir().join("ca.crt"))?)
            }
        };
        let clients = WebPkiClientVerifier::builder_with_provider(
            Arc::new(tls_setup::roots(cas)?),
            Arc::new(tls_setup::provider()),
        );
        Ok(tls_setup::server()
            .with_client_cert_verifier(clients.allow_unauthenticated().build()?)
            .with_single_cert(tls_setup::certificates(&certificate)?, PrivateKeyDer::from_pem_file(key)?)?)
    }

    pub async fn client(&self) -> Result<kube::Client, BoxError> {
        match self {
            Machine::Controller(sources, _) => Ok(api_client::admin(&sources.paths, &sources.api)?),
            Machine::Worker { paths, .. } => {
                worker::host::api_client::of_file(&paths.kubelet_kubeconfig_in_use()).await
            }
        }
    }

    pub fn paths(&self) -> Vec<String> {
        match self {
            Machine::Controller(sources, _) => sources.paths(),
            Machine::Worker { .. } => vec![PATH.to_owned()],
        }
    }

    /// Returns the metrics at `path`, or `None` if the metrics port has no such path.
    pub async fn read(&self, path: &str) -> Option<Result<Bytes, BoxError>> {
        match self {
            Machine::Controller(sources, activity) => sources.read(path, activity).await,
            Machine::Worker { paths, components, .. } => (path == PATH)
                .then(|| own::metrics(paths, &components.snapshot(), &Activity::default()).map(Bytes::from)),
        }
    }
}

/// Returns the cluster's own CA certificate without its chain. During a rotation, returns both the old and the new one.
fn own_cas(paths: &Paths) -> Result<Vec<CertificateDer<'static>>, BoxError> {
    let chains = match Journal::read(&paths.pki_dir())?
        .and_then(|mut journal| journal.changes.remove(&Key::Cluster))
    {
        Some(change) => vec![change.old, change.new.public],
        None => vec![std::fs::read_to_string(paths.pki("ca.crt"))?],
    };
    Ok(chains.iter().flat_map(|chain| CertificateDer::from_pem_slice(chain.as_bytes())).collect())
}
