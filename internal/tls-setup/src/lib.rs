//! Configures rustls for all clients and servers in the workspace: cryptography, protocol versions and trusted CAs.
//!
//! Callers decide whom they trust. No process-wide crypto provider is installed, because a program that embeds the datastore may
//! have its own provider. The `kube` crate sets up TLS for Kubernetes clients itself.
//!
//! This crate is internal to the workspace. Its API may change in any release.

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::{
    ClientConfig, ConfigBuilder, DEFAULT_VERSIONS, DigitallySignedStruct, Error, RootCertStore, ServerConfig,
    SignatureScheme, SupportedProtocolVersion, WantsVerifier,
};
use rustls_pki_types::pem::{self, PemObject};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

pub fn provider() -> CryptoProvider {
    rustls::crypto::aws_lc_rs::default_provider()
}

/// Returns a builder for a client that offers TLS 1.2 and 1.3.
pub fn client() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    client_with(DEFAULT_VERSIONS).expect("the provider has the default versions")
}

/// Returns a builder for a client that offers only these versions.
pub fn client_with(
    versions: &[&'static SupportedProtocolVersion],
) -> Result<ConfigBuilder<ClientConfig, WantsVerifier>, Error> {
    ClientConfig::builder_with_provider(Arc::new(provider())).with_protocol_versions(versions)
}

/// Returns a builder for a server that accepts TLS 1.2 and 1.3.
pub fn server() -> ConfigBuilder<ServerConfig, WantsVerifier> {
    server_with(Arc::new(provider()), DEFAULT_VERSIONS).expect("the provider has the default versions")
}

/// Returns a builder for a server that accepts only these versions, and only the cipher suites of the given [`provider`].
pub fn server_with(
    provider: Arc<CryptoProvider>,
    versions: &[&'static SupportedProtocolVersion],
) -> Result<ConfigBuilder<ServerConfig, WantsVerifier>, Error> {
    ServerConfig::builder_with_provider(provider).with_protocol_versions(versions)
}

/// Reads the certificates in a PEM file. The result may be empty.
pub fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, pem::Error> {
    CertificateDer::pem_file_iter(file)?.collect()
}

/// Returns the CA certificates that this machine trusts. Each call reads their files again.
pub fn system_authorities() -> Vec<CertificateDer<'static>> {
    rustls_native_certs::load_native_certs().certs
}

/// Returns a root store with exactly these CA certificates. Fails if any of them cannot be parsed.
pub fn roots(authorities: Vec<CertificateDer<'_>>) -> Result<RootCertStore, Error> {
    let mut roots = RootCertStore::empty();
    authorities.into_iter().try_for_each(|authority| roots.add(authority))?;
    Ok(roots)
}

/// Finds the TLS error among the causes of `error`. Also looks inside an `io::Error`, whose `source` skips the wrapped error.
pub fn cause<'a>(mut error: &'a (dyn std::error::Error + 'static)) -> Option<&'a Error> {
    loop {
        if let Some(found) = error.downcast_ref() {
            return Some(found);
        }
        error = match error.downcast_ref::<std::io::Error>() {
            Some(wrapper) => wrapper.get_ref()?,
            None => error.source()?,
        };
    }
}

/// A custom check that a client applies to a server's certificate.
pub trait ServerCheck: Debug + Send + Sync + 'static {
    fn check(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error>;
}

/// Accepts every certificate, so the server is not authenticated.
#[derive(Debug)]
pub struct AnyServer;

impl ServerCheck for AnyServer {
    fn check(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: UnixTime,
    ) -> Result<(), Error> {
        Ok(())
    }
}

/// Returns a verifier that accepts a server if its certificate passes `check` and the server has the certificate's private key.
pub fn verifier(check: impl ServerCheck) -> Arc<dyn ServerCertVerifier> {
    Arc::new(Verifier { check, algorithms: provider().signature_verification_algorithms })
}

#[derive(Debug)]
struct Verifier<C> {
    check: C,
    algorithms: WebPkiSupportedAlgorithms,
}

impl<C: ServerCheck> ServerCertVerifier for Verifier<C> {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check.check(certificate, intermediates, server, now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rustls::sign::{CertifiedKey, SingleCertAndKey};
    use rustls::{CertificateError, ClientConnection, Connection, ServerConnection};

    use super::*;

    /// Connects in memory to a server that shows `certificate` and signs with `key`.
    fn handshake(
        client: ClientConfig,
        certificate: &rcgen::Certificate,
        key: &rcgen::KeyPair,
    ) -> Result<(), Error> {
        let key = provider().key_provider.load_private_key(key.serialize_der().try_into().unwrap())?;
        let shown = SingleCertAndKey::from(CertifiedKey::new(vec![certificate.der().clone()], key));
        let server = server().with_no_client_auth().with_cert_resolver(Arc::new(shown));
        let mut from = Connection::from(ClientConnection::new(client.into(), "a".try_into().unwrap())?);
        let mut to = Connection::from(ServerConnection::new(server.into())?);
        while from.is_handshaking() || to.is_handshaking() {
            let mut bytes = Vec::new();
            assert!(from.write_tls(&mut bytes).unwrap() > 0);
            to.read_tls(&mut bytes.as_slice()).unwrap();
            to.process_new_packets()?;
            (from, to) = (to, from);
        }
        Ok(())
    }

    #[test]
    fn a_server_needs_the_key_even_when_any_certificate_is_accepted() {
        let made = rcgen::generate_simple_self_signed(["b".to_owned()]).unwrap();
        for version in DEFAULT_VERSIONS {
            let client = client_with(&[version]).unwrap().dangerous();
            let client = client.with_custom_certificate_verifier(verifier(AnyServer)).with_no_client_auth();
            assert_eq!(handshake(client.clone(), &made.cert, &made.signing_key), Ok(()));
            let other = rcgen::KeyPair::generate().unwrap();
            assert_eq!(handshake(client, &made.cert, &other), Err(CertificateError::BadSignature.into()));
        }
    }

    #[test]
    fn an_unknown_issuer_is_refused_and_found_among_the_causes() {
        let made = rcgen::generate_simple_self_signed(["a".to_owned()]).unwrap();
        let trusting = |authorities| {
            let client = client().with_root_certificates(roots(authorities).unwrap()).with_no_client_auth();
            handshake(client, &made.cert, &made.signing_key)
        };
        assert_eq!(trusting(vec![made.cert.der().clone()]), Ok(()));
        let wrapped = std::io::Error::other(std::io::Error::other(trusting(Vec::new()).unwrap_err()));
        assert_eq!(cause(&wrapped), Some(&CertificateError::UnknownIssuer.into()));
    }
}
