//! TLS between members. If a certificate authority is configured, both sides must present a certificate that it has signed.
//!
//! Certificates are read again when their files change, so renewing them needs no restart. A certificate may name its member
//! with the URI `k0s://CLUSTER/member/ID`, and then no other member can use it.

mod authorities;

pub use authorities::{Authorities, ClientVerifier};

use rustls::client::verify_server_name;
use rustls::crypto::CryptoProvider;
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, InconsistentKeys, ServerConfig};
use rustls_pki_types::pem::{self, PemObject};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// Files of a member's certificate. All of them are PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// A separate client certificate and its key, for outgoing connections.
    pub for_clients: Option<(PathBuf, PathBuf)>,
    /// Authority that signs the certificates of all members. `None`: connections are encrypted, but anybody can make them.
    pub authority: Option<PathBuf>,
    /// Lists of certificates that the authority has revoked.
    pub revocations: Option<PathBuf>,
    pub names: AllowedNames,
}

/// Names that a certificate must have. An empty list allows any.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllowedNames {
    /// The certificate's common name must be one of these.
    pub common: Vec<String>,
    /// The certificate must be valid for one of these hosts.
    pub hosts: Vec<String>,
}

impl AllowedNames {
    /// Checks the certificate's names. The error is a rustls error, so that the handshake reports it to the other side.
    pub fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        let error = || rustls::Error::InvalidCertificate(CertificateError::NotValidForName);
        self.allow(certificate).then_some(()).ok_or_else(error)
    }

    fn allow(&self, certificate: &CertificateDer<'_>) -> bool {
        let is_valid_for = |host: &String| {
            let (parsed, host) =
                (ParsedCertificate::try_from(certificate), ServerName::try_from(host.as_str()));
            matches!((parsed, host), (Ok(parsed), Ok(host)) if verify_server_name(&parsed, &host).is_ok())
        };
        let has_common_name = || common_name(certificate).is_some_and(|name| self.common.contains(&name));
        (self.hosts.is_empty() || self.hosts.iter().any(is_valid_for))
            && (self.common.is_empty() || has_common_name())
    }
}

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("{path}: {error}")]
    Pem { path: PathBuf, error: pem::Error },
    #[error("{path} contains no certificate")]
    Empty { path: PathBuf },
    #[error("certificate {certificate}: {error}")]
    Config { certificate: PathBuf, error: rustls::Error },
    #[error("{path} contains no certificate revocation list")]
    Revocations { path: PathBuf },
    #[error("certificate authority {authority}: {error}")]
    Authority { authority: PathBuf, error: rustls::client::VerifierBuilderError },
}

/// The TLS configurations for client and server, which are reloaded when their files change.
pub struct Tls {
    files: TlsFiles,
    current: Mutex<(Configs, Vec<Option<SystemTime>>)>,
}

#[derive(Clone)]
pub struct Configs {
    pub server: Arc<ServerConfig>,
    pub client: Arc<ClientConfig>,
}

impl Tls {
    pub fn new(files: TlsFiles) -> Result<Tls, TlsError> {
        let stamps = stamps(&files);
        Ok(Tls { current: Mutex::new((load(&files)?, stamps)), files })
    }

    /// True if a member can connect only with a certificate that the configured authority has signed.
    pub fn checks_members(&self) -> bool {
        self.files.authority.is_some()
    }

    /// Returns the current configurations, reloading changed files. If the files can't be loaded, the last good configurations
    /// stay in use.
    pub fn configs(&self) -> Configs {
        let mut current = self.current.lock().expect("no holder of the TLS configuration panics");
        let now = stamps(&self.files);
        if now != current.1 {
            match load(&self.files) {
                Ok(configs) => *current = (configs, now),
                Err(error) => {
                    tracing::warn!(%error, "cannot reload the TLS files for connections between members; keeping the previous certificate")
                }
            }
        }
        current.0.clone()
    }
}

fn stamps(files: &TlsFiles) -> Vec<Option<SystemTime>> {
    let changed = |path: &PathBuf| std::fs::metadata(path).and_then(|data| data.modified()).ok();
    let for_clients = files.for_clients.iter().flat_map(|(certificate, key)| [certificate, key]);
    let optional = files.authority.iter().chain(&files.revocations).chain(for_clients);
    [&files.certificate, &files.key].into_iter().chain(optional).map(changed).collect()
}

fn load(files: &TlsFiles) -> Result<Configs, TlsError> {
    let key = |path: &PathBuf| {
        PrivateKeyDer::from_pem_file(path).map_err(|error| TlsError::Pem { path: path.clone(), error })
    };
    let (certificate, its_key) = (certificates(&files.certificate)?, key(&files.key)?);
    let (as_client, its_client_key) = match &files.for_clients {
        Some((certificate, its_key)) => (certificates(certificate)?, key(its_key)?),
        None => (certificate.clone(), its_key.clone_key()),
    };
    let config = |error| TlsError::Config { certificate: files.certificate.clone(), error };
    let provider = Arc::new(tls_setup::provider());
    let versions = [&rustls::version::TLS13];
    let server = tls_setup::server_with(Arc::clone(&provider), &versions).map_err(config)?;
    let client = tls_setup::client_with(&versions).map_err(config)?;
    let names = files.names.clone();
    let (server, authorities) = match &files.authority {
        Some(path) => {
            let authorities = Authorities::load(path, files.revocations.as_deref(), &provider)?;
            let authorities = Arc::new(authorities);
            let clients = ClientVerifier { authorities: Arc::clone(&authorities), names: names.clone() };
            (server.with_client_cert_verifier(Arc::new(clients)), Some(authorities))
        }
        None => (server.with_no_client_auth(), None),
    };
    let servers = tls_setup::verifier(Servers { authorities, names });
    let client = client.dangerous().with_custom_certificate_verifier(servers);
    let server = server.with_cert_resolver(with_key(certificate, its_key, &provider).map_err(config)?);
    let as_client = with_key(as_client, its_client_key, &provider).map_err(config)?;
    let client = client.with_client_cert_resolver(as_client);
    Ok(Configs { server: Arc::new(server), client: Arc::new(client) })
}

/// Verifies the members that this member connects to. Without an authority, any certificate with an allowed name is accepted.
#[derive(Debug)]
struct Servers {
    authorities: Option<Arc<Authorities>>,
    names: AllowedNames,
}

impl tls_setup::ServerCheck for Servers {
    fn check(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        if let Some(authorities) = &self.authorities {
            authorities.check_server(certificate, intermediates, server, now)?;
        }
        self.names.check(certificate)
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let pem = |error| TlsError::Pem { path: path.to_owned(), error };
    let certificates = tls_setup::certificates(path).map_err(pem)?;
    if certificates.is_empty() { Err(TlsError::Empty { path: path.to_owned() }) } else { Ok(certificates) }
}

/// Pairs a certificate with its key. Unlike rustls's own function, this accepts X.509 version 1 certificates.
///
/// # Errors
/// When the key is of an unknown kind, or belongs to another certificate.
pub fn with_key(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    provider: &CryptoProvider,
) -> Result<Arc<SingleCertAndKey>, rustls::Error> {
    let key = provider.key_provider.load_private_key(key)?;
    let certificate = chain.first().ok_or(rustls::Error::NoCertificatesPresented)?;
    let (_, certificate) =
        X509Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;
    if key.public_key().is_some_and(|public| public.as_ref() != certificate.public_key().raw) {
        return Err(InconsistentKeys::KeyMismatch.into());
    }
    Ok(Arc::new(CertifiedKey::new(chain, key).into()))
}

/// Returns the certificate's common name. If there are several, returns the last name, as Go does.
pub fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    Some(certificate.subject().iter_common_name().last()?.as_str().ok()?.to_owned())
}

/// URI by which a certificate names the member that it belongs to.
pub fn member_uri(cluster: u64, member: u64) -> String {
    format!("k0s://{cluster:x}/member/{member:x}")
}

/// True if the certificate is allowed to identify `member`. That is the case if it names that member, or no member at all.
pub fn speaks_for(certificate: &CertificateDer<'_>, cluster: u64, member: u64) -> bool {
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return false };
    let names = certificate.subject_alternative_name().ok().flatten();
    let names = names.map(|names| names.value.general_names.clone()).unwrap_or_default();
    let mut uris = names.iter().filter_map(|name| match name {
        GeneralName::URI(uri) if uri.starts_with("k0s://") && uri.contains("/member/") => Some(*uri),
        _ => None,
    });
    let expected = member_uri(cluster, member);
    uris.next().is_none_or(|first| first == expected || uris.any(|uri| uri == expected))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_has_one_of_the_names_that_are_allowed() {
        let mut params =
            rcgen::CertificateParams::new(vec!["10.0.0.1".to_owned(), "a.test".to_owned()]).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, "member");
        let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
        let allows = |common: &[&str], hosts: &[&str]| {
            let list = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
            AllowedNames { common: list(common), hosts: list(hosts) }.allow(certificate.der())
        };
        assert!(allows(&[], &[]));
        assert!(allows(&["other", "member"], &["b.test", "a.test"]));
        assert!(allows(&[], &["10.0.0.1"]));
        assert!(!allows(&["a.test"], &[]), "a host is no common name");
        assert!(!allows(&["member"], &["b.test", "10.0.0.2"]));
    }
}
