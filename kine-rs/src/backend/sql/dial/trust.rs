//! Check of a database server's certificate.
//!
//! rustls checks most certificates. But it refuses two kinds that the instructions in both databases' manuals produce: X.509
//! version 1 certificates, and server certificates that are marked as a CA, as self-signed ones usually are. This module
//! accepts these two kinds as Go does: if the certificate itself is trusted, or has a chain of valid CAs to a trusted CA. In every
//! mode the server must prove that it has the certificate's key.
//!
//! `tls_setup::verifier` is not used, because it cannot check that proof for version 1 certificates. The verifier for raft members
//! is also separate: it follows no chain for these two kinds, and sharing this code would make it accept more certificates.

use crate::backend::sql::address::settings::Check;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, SignatureVerificationAlgorithm, UnixTime};
use x509_parser::prelude::{ParsedExtension, X509Certificate, X509Version};

/// Limit on the intermediate certificates that are considered when this module follows a chain itself.
const INTERMEDIATES_MAX: usize = 6;

#[derive(Debug)]
pub struct Verifier {
    check: Check,
    trusted: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    pub fn new(
        check: Check,
        trusted: Vec<CertificateDer<'static>>,
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Self {
        Verifier { check, trusted, algorithms }
    }

    fn check_authority(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let certificate = parse(der)?;
        let is_trusted = self.trusted.contains(der);
        if !is_trusted && certificate.version() == X509Version::V3 && !certificate.is_ca() {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(self.trusted.iter().cloned());
            let parsed = ParsedCertificate::try_from(der)?;
            return verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &roots,
                intermediates,
                now,
                self.algorithms.all,
            );
        }
        check_for_servers(&certificate, now)?;
        if is_trusted {
            return Ok(());
        }
        let trusted: Vec<_> = self.trusted.iter().flat_map(parse).collect();
        let mut sent: Vec<_> = intermediates.iter().take(INTERMEDIATES_MAX).flat_map(parse).collect();
        let (mut subject, mut below) = (certificate, 0);
        loop {
            let has_issued = |issuer: &X509Certificate<'_>| self.has_issued(issuer, &subject, below, now);
            // A version 1 certificate has no extensions, so it cannot be marked as a CA.
            if trusted
                .iter()
                .any(|root| (root.is_ca() || root.version() == X509Version::V1) && has_issued(root))
            {
                return Ok(());
            }
            let next = sent.iter().position(|issuer| issuer.is_ca() && has_issued(issuer));
            (subject, below) = (sent.swap_remove(next.ok_or(CertificateError::UnknownIssuer)?), below + 1);
        }
    }

    /// `below` is the number of CAs in the chain between the issuer and the server's certificate.
    fn has_issued(
        &self,
        issuer: &X509Certificate<'_>,
        subject: &X509Certificate<'_>,
        below: u32,
        now: UnixTime,
    ) -> bool {
        let allows = |extension: &ParsedExtension<'_>| match extension {
            ParsedExtension::BasicConstraints(constraints) => {
                constraints.path_len_constraint.is_none_or(|max| below <= max)
            }
            ParsedExtension::KeyUsage(usage) => usage.key_cert_sign(),
            // Refuse an issuer with name constraints, because only rustls can evaluate them.
            ParsedExtension::NameConstraints(_) => false,
            _ => true,
        };
        issuer.subject().as_raw() == subject.issuer().as_raw()
            && check_for_servers(issuer, now).is_ok()
            && issuer.extensions().iter().all(|extension| allows(extension.parsed_extension()))
            && has_signed(
                issuer,
                subject.tbs_certificate.as_ref(),
                &subject.signature_value.data,
                self.algorithms.all,
            )
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.check != Check::Nothing {
            self.check_authority(der, intermediates, now)?;
        }
        if self.check == Check::AuthorityAndName {
            // Host names are in an extension, and only version 3 certificates have extensions.
            if parse(der)?.version() != X509Version::V3 {
                return Err(CertificateError::NotValidForName.into());
            }
            verify_server_name(&ParsedCertificate::try_from(der)?, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let of_scheme = self.algorithms.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
        let algorithms = of_scheme.map(|(_, algorithms)| *algorithms).unwrap_or_default();
        match has_signed(&parse(der)?, message, signed.signature(), algorithms) {
            true => Ok(HandshakeSignatureValid::assertion()),
            false => Err(CertificateError::BadSignature.into()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(
            message,
            &parse(der)?.public_key().raw.into(),
            signed,
            &self.algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Error> {
    Ok(x509_parser::parse_x509_certificate(der).map_err(|_| CertificateError::BadEncoding)?.1)
}

/// Checks that a certificate is valid now, and that no extension forbids its use in a server's chain.
fn check_for_servers(certificate: &X509Certificate<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let (now, validity) = (now.as_secs() as i64, certificate.validity());
    if now < validity.not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > validity.not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    certificate.extensions().iter().try_for_each(|extension| match extension.parsed_extension() {
        ParsedExtension::ExtendedKeyUsage(usage) if !usage.server_auth && !usage.any => {
            Err(CertificateError::InvalidPurpose)
        }
        ParsedExtension::ParseError { .. } => Err(CertificateError::BadEncoding),
        ParsedExtension::UnsupportedExtension { .. } if extension.critical => {
            Err(CertificateError::UnhandledCriticalExtension)
        }
        _ => Ok(()),
    })
}

/// True if the certificate's key has made the signature with one of the algorithms.
fn has_signed(
    signer: &X509Certificate<'_>,
    message: &[u8],
    signature: &[u8],
    algorithms: &[&dyn SignatureVerificationAlgorithm],
) -> bool {
    let info = signer.public_key();
    let key = &info.subject_public_key.data;
    let before_key = &info.raw[..info.raw.len() - key.len()];
    algorithms.iter().any(|algorithm| {
        let id = algorithm.public_key_alg_id();
        let is_for_key = before_key.windows(id.len()).any(|window| window == &*id);
        is_for_key && algorithm.verify_signature(key, message, signature).is_ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

    type Made = CertifiedIssuer<'static, KeyPair>;

    /// Makes a certificate that is marked as a CA.
    fn make(name: &str, issuer: Option<&Made>, change: impl FnOnce(&mut CertificateParams)) -> Made {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        match issuer {
            Some(issuer) => CertifiedIssuer::signed_by(params, key, issuer).unwrap(),
            None => CertifiedIssuer::self_signed(params, key).unwrap(),
        }
    }

    fn accepts(trusted: &Made, chain: &[&Made]) -> bool {
        let algorithms = tls_setup::provider().signature_verification_algorithms;
        let verifier = Verifier::new(Check::AuthorityAndName, vec![trusted.der().clone()], algorithms);
        let chain: Vec<_> = chain.iter().map(|made| made.der().clone()).collect();
        verifier
            .verify_server_cert(&chain[0], &chain[1..], &"db".try_into().unwrap(), &[], UnixTime::now())
            .is_ok()
    }

    #[test]
    fn a_self_signed_certificate_must_be_the_trusted_one_and_valid_for_the_name() {
        let (own, other_name) = (make("db", None, |_| {}), make("other", None, |_| {}));
        let expired = make("db", None, |params| params.not_after = rcgen::date_time_ymd(2001, 1, 1));
        assert!(accepts(&own, &[&own]));
        assert!(!accepts(&own, &[&make("db", None, |_| {})]));
        assert!(!accepts(&other_name, &[&other_name]) && !accepts(&expired, &[&expired]));
    }

    #[test]
    fn a_certificate_that_is_marked_as_an_authority_needs_a_valid_chain() {
        let through = |root: &Made, change: fn(&mut CertificateParams)| {
            let middle = make("middle", Some(root), change);
            accepts(root, &[&make("db", Some(&middle), |_| {}), &middle])
        };
        let root = make("root", None, |_| {});
        assert!(through(&root, |_| {}));
        assert!(!through(&root, |params| params.is_ca = IsCa::ExplicitNoCa));
        assert!(!through(&root, |params| params.not_after = rcgen::date_time_ymd(2001, 1, 1)));
        assert!(!through(
            &make("root", None, |params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0))),
            |_| {}
        ));
        let namesake = make("root", None, |_| {});
        assert!(!accepts(&root, &[&make("db", Some(&namesake), |_| {}), &namesake]));
    }
}
