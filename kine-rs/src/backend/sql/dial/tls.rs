//! TLS for connections to a database. Each connection uses the current content of the certificate files.

use super::keys;
use super::trust::Verifier;
use super::wire::Stream;
use crate::backend::sql::address::settings::{Check, Encryption, Host};
use crate::backend::sql::failure::Cause;
use aws_lc_rs::digest::{SHA256, SHA384, SHA512, digest};
use rustls::sign::SingleCertAndKey;
use rustls_pki_types::{CertificateDer, ServerName};
use std::sync::{Arc, LazyLock};
use tokio_rustls::TlsConnector;
use x509_parser::signature_algorithm::RsaSsaPssParams;

/// The CAs that this machine trusts.
static SYSTEM: LazyLock<Vec<CertificateDer<'static>>> = LazyLock::new(tls_setup::system_authorities);

pub struct Connector {
    connector: TlsConnector,
    checks_name: bool,
    /// The TLS handshake begins at once, without first asking PostgreSQL whether it supports TLS.
    pub is_direct: bool,
}

impl Connector {
    pub fn new(encryption: &Encryption) -> Result<Self, Cause> {
        let provider = tls_setup::provider();
        let authorities = match (&encryption.authorities, encryption.check) {
            (_, Check::Nothing) => Vec::new(),
            (Some(file), _) => keys::certificates(file)?,
            (None, _) => SYSTEM.clone(),
        };
        let verifier =
            Verifier::new(encryption.check, authorities, provider.signature_verification_algorithms);
        let builder = tls_setup::client().dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match &encryption.identity {
            Some(identity) => {
                let key = keys::identity(identity, &provider)?;
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key)))
            }
            None => builder.with_no_client_auth(),
        };
        config.enable_sni = encryption.sends_name;
        if encryption.is_direct {
            config.alpn_protocols = vec![b"postgresql".to_vec()];
        }
        let checks_name = encryption.check == Check::AuthorityAndName;
        Ok(Connector { connector: Arc::new(config).into(), checks_name, is_direct: encryption.is_direct })
    }
}

/// The TLS settings for one attempt to log in. They are used if the server supports TLS.
pub struct Offer<'a> {
    pub connector: &'a Connector,
    pub host: &'a Host,
    pub is_required: bool,
}

impl Offer<'_> {
    /// Returns the encrypted stream and the server's certificate.
    pub async fn accept(&self, socket: Stream) -> Result<(Stream, Vec<u8>), Cause> {
        let name = match self.host {
            Host::Tcp { name, .. } => name.split('%').next().unwrap_or(name),
            Host::Unix { .. } => "localhost",
        };
        let name = match ServerName::try_from(name.to_owned()) {
            Ok(name) => name,
            Err(error) if self.connector.checks_name => return Err(Cause::tls(error)),
            // Use an IP address as a placeholder, because IP addresses are not sent in the handshake (SNI).
            Err(_) => ServerName::from(std::net::Ipv4Addr::UNSPECIFIED),
        };
        // Some servers close the connection without an alert if they have no cipher in common with us.
        let handshake = self.connector.connector.connect(name, socket).await;
        let stream = handshake.map_err(|error| Cause { depends_on_tls: true, ..error.into() })?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let certificate = certificate.map(|certificate| certificate.to_vec()).unwrap_or_default();
        Ok((Box::new(stream), certificate))
    }

    /// Handles a server without TLS: fails if TLS is required.
    pub fn decline(&self) -> Result<(), Cause> {
        if self.is_required { Err(Cause::tls("the server does not support TLS")) } else { Ok(()) }
    }
}

/// The hash that binds a login to a certificate (`tls-server-end-point`, RFC 5929). It uses the hash function of the
/// certificate's signature, but at least SHA-256. Returns `None` if the signature uses no known hash function.
pub fn certificate_hash(certificate: &[u8]) -> Option<Vec<u8>> {
    const RSA_PSS: &str = "1.2.840.113549.1.1.10";
    let signature = x509_parser::parse_x509_certificate(certificate).ok()?.1.signature_algorithm;
    let mut id = signature.algorithm.to_id_string();
    if id == RSA_PSS {
        id = RsaSsaPssParams::try_from(signature.parameters()?).ok()?.hash_algorithm_oid().to_id_string();
    }
    // Each arm lists the OIDs of a hash function with RSA, with ECDSA, and on its own.
    let function = match id.as_str() {
        "1.2.840.113549.1.1.4" | "1.2.840.113549.1.1.5" | "1.2.840.10045.4.1" | "1.3.14.3.2.26" => &SHA256,
        "1.2.840.113549.1.1.11" | "1.2.840.10045.4.3.2" | "2.16.840.1.101.3.4.2.1" => &SHA256,
        "1.2.840.113549.1.1.12" | "1.2.840.10045.4.3.3" | "2.16.840.1.101.3.4.2.2" => &SHA384,
        "1.2.840.113549.1.1.13" | "1.2.840.10045.4.3.4" | "2.16.840.1.101.3.4.2.3" => &SHA512,
        _ => return None,
    };
    Some(digest(function, certificate).as_ref().to_vec())
}
