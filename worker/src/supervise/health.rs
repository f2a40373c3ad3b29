//! Probes of a component's health over HTTP, such as kube-apiserver's `/readyz`.
//!
//! Invariant: healthy means that the path answered 200. Every probe uses a new connection, because a restarted component is a new
//! server, and reads its credentials again, because they are renewed while the component runs. The supervisor decides when to
//! probe and how long to wait.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::future::BoxFuture;
use hyper::StatusCode;
use hyper_util::rt::TokioIo;
use rustls_pki_types::pem::{self, PemObject};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::host::http;
use crate::supervise::Probe;

/// Limit on the reply's size. A verbose reply has one line per check, and fewer than a hundred checks.
const REPLY_BYTES_MAX: usize = 64 * 1024;

#[derive(Debug, Clone)]
pub struct HealthProbe {
    pub address: SocketAddr,
    /// The URL path including its query, such as `/readyz?verbose`.
    pub path: &'static str,
    pub trust: Trust,
}

/// The server certificates that a probe accepts, and the probe's own credentials.
#[derive(Debug, Clone)]
pub enum Trust {
    /// Accept any certificate, and send no credentials. This is for components on loopback that create a self-signed certificate at
    /// each start. A forged answer could only come from this machine, and would only affect the status.
    Anyone,
    Files(Credentials),
    /// The component serves plain HTTP on loopback.
    NoTls,
}

/// Paths of the PEM files that a probe uses for TLS.
#[derive(Debug, Clone)]
pub struct Credentials {
    pub ca: PathBuf,
    pub certificate: PathBuf,
    pub key: PathBuf,
}

#[derive(Debug, thiserror::Error)]
enum CredentialsError {
    #[error("cannot read {path}: {source}")]
    Pem { path: PathBuf, source: pem::Error },
    #[error("cannot use the credentials: {0}")]
    Tls(#[from] rustls::Error),
}

impl Probe for HealthProbe {
    fn probe(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(self.ask())
    }
}

impl HealthProbe {
    async fn ask(&self) -> Result<(), String> {
        let connector = self.trust.connector().map_err(|error| error.to_string())?;
        let stream = TcpStream::connect(self.address).await.map_err(|error| match error.kind() {
            io::ErrorKind::ConnectionRefused => format!("it does not listen on {} yet", self.address),
            _ => format!("cannot connect to {}: {error}", self.address),
        })?;
        let reply = match connector {
            None => http::get(TokioIo::new(stream), self.path, REPLY_BYTES_MAX).await,
            Some(connector) => {
                let name = ServerName::from(self.address.ip());
                let stream =
                    connector.connect(name, stream).await.map_err(|error| format!("TLS: {error}"))?;
                http::get(TokioIo::new(stream), self.path, REPLY_BYTES_MAX).await
            }
        };
        let path = self.path.split('?').next().unwrap_or_default();
        match reply {
            Ok((StatusCode::OK, _)) => Ok(()),
            Ok((status, body)) => Err(format!("{path} answers {status}: {}", failed_checks(&body))),
            Err(error) => Err(format!("{path}: {error}")),
        }
    }
}

impl Trust {
    /// `None` for a component without TLS.
    fn connector(&self) -> Result<Option<TlsConnector>, CredentialsError> {
        let builder = tls_setup::client();
        let config = match self {
            Trust::NoTls => return Ok(None),
            Trust::Anyone => builder
                .dangerous()
                .with_custom_certificate_verifier(tls_setup::verifier(tls_setup::AnyServer))
                .with_no_client_auth(),
            Trust::Files(Credentials { ca, certificate, key }) => {
                let roots = tls_setup::roots(certificates(ca)?)?;
                let private_key = PrivateKeyDer::from_pem_file(key)
                    .map_err(|source| CredentialsError::Pem { path: key.clone(), source })?;
                builder
                    .with_root_certificates(roots)
                    .with_client_auth_cert(certificates(certificate)?, private_key)?
            }
        };
        Ok(Some(TlsConnector::from(Arc::new(config))))
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
    tls_setup::certificates(path).map_err(|source| CredentialsError::Pem { path: path.to_owned(), source })
}

/// Names of the checks that a verbose reply marks as failed: `[-]poststarthook/x failed: reason withheld`.
fn failed_checks(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let failed: Vec<&str> =
        text.lines().filter_map(|line| line.strip_prefix("[-]")?.split_whitespace().next()).collect();
    match failed.as_slice() {
        [] => text.lines().next().unwrap_or_default().to_owned(),
        failed => failed.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_checks_are_named() {
        let verbose = b"[+]ping ok\n[-]etcd failed: reason withheld\n[+]log ok\n[-]poststarthook/x failed: reason withheld\nreadyz check failed\n";
        assert_eq!(failed_checks(verbose), "etcd, poststarthook/x");
        assert_eq!(failed_checks(b"Unauthorized\n"), "Unauthorized");
    }
}
