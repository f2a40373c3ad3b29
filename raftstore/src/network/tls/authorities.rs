//! Checks certificates against trusted authorities, for members and for the clients of `kine-rs`.
//!
//! This module accepts the same certificates as Go, and therefore as etcd. webpki checks ordinary certificates, but refuses two
//! kinds: CA certificates, such as one self-signed certificate that all members of a small group share, and X.509 version 1
//! certificates, which `openssl x509` made until release 3.0. This module checks these two kinds itself. Such a certificate must
//! be in the trusted list, or be signed directly by an authority in that list.

use super::{AllowedNames, TlsError, certificates};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::public_key_to_spki;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};
use rustls_pki_types::pem::{self, PemObject};
use rustls_pki_types::{
    CertificateDer, CertificateRevocationListDer, ServerName, SignatureVerificationAlgorithm,
    SubjectPublicKeyInfoDer, UnixTime,
};
use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use x509_parser::num_bigint::BigUint;
use x509_parser::prelude::{
    ASN1Time, CertificateRevocationList, FromDer, SubjectPublicKeyInfo, X509Certificate, X509Version,
};

/// Certificates of trusted authorities, and serial numbers of revoked certificates.
#[derive(Debug)]
pub struct Authorities {
    trusted: Vec<CertificateDer<'static>>,
    /// Revoked serial numbers. As in etcd, they apply to certificates of any issuer.
    revoked: HashSet<BigUint>,
    algorithms: WebPkiSupportedAlgorithms,
    /// Subjects of `trusted`, by which a client chooses its certificate.
    subjects: Vec<DistinguishedName>,
    /// The webpki verifiers for clients and servers. Both are `None` if no trusted certificate may sign other certificates.
    clients: Option<Arc<dyn ClientCertVerifier>>,
    servers: Option<Arc<WebPkiServerVerifier>>,
}

#[derive(Clone, Copy, PartialEq)]
enum Purpose {
    Client,
    Server,
}

impl Authorities {
    /// Reads certificates of authorities (PEM), and lists of revoked certificates: several in PEM, or one in DER.
    pub fn load(
        file: &Path,
        revocations: Option<&Path>,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Authorities, TlsError> {
        let failed = |error| TlsError::Authority { authority: file.to_owned(), error };
        let trusted = certificates(file)?;
        let mut all = RootCertStore::empty();
        all.add_parsable_certificates(trusted.iter().cloned());
        // webpki lets every root sign certificates, so trusted client and server certificates must not become roots.
        let signers = trusted.iter().filter(|trusted| parse(trusted).is_ok_and(|trusted| may_sign(&trusted)));
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(signers.cloned());
        let roots = Some(Arc::new(roots)).filter(|roots| !roots.is_empty());
        let clients = roots
            .clone()
            .map(|roots| WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(provider)).build());
        let servers = roots
            .map(|roots| WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(provider)).build());
        Ok(Authorities {
            trusted,
            revoked: revocations.map(revoked).transpose()?.unwrap_or_default(),
            algorithms: provider.signature_verification_algorithms,
            subjects: all.subjects(),
            clients: clients.transpose().map_err(failed)?,
            servers: servers.transpose().map_err(failed)?,
        })
    }

    fn check_client(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        if !self.vouch_for(certificate, intermediates, Purpose::Client, now)? {
            let clients = self.clients.as_ref().ok_or(CertificateError::UnknownIssuer)?;
            clients.verify_client_cert(certificate, intermediates, now)?;
        }
        Ok(())
    }

    pub fn check_server(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        if self.vouch_for(certificate, intermediates, Purpose::Server, now)? {
            verify_server_name(&ParsedCertificate::try_from(certificate)?, name)
        } else {
            let servers = self.servers.as_ref().ok_or(CertificateError::UnknownIssuer)?;
            servers.verify_server_cert(certificate, intermediates, name, &[], now).map(drop)
        }
    }

    /// Checks a certificate if it is of a kind that webpki would refuse. Returns true if such a certificate is valid. Returns false
    /// for an ordinary certificate, which webpki still has to check.
    fn vouch_for(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<bool, CertificateError> {
        let parsed = parse(certificate)?;
        if !self.revoked.is_empty() {
            for shown in [certificate].into_iter().chain(intermediates) {
                if self.revoked.contains(&parse(shown)?.serial) {
                    return Err(CertificateError::Revoked);
                }
            }
        }
        let is_trusted = self.trusted.contains(certificate);
        let is_usual = parsed.version() == X509Version::V3 && !parsed.is_ca();
        let has_unknown_rule =
            || parsed.extensions().iter().any(|rule| rule.critical && rule.parsed_extension().unsupported());
        if is_usual && !is_trusted || has_unknown_rule() {
            return Ok(false);
        }
        check_time(&parsed, now)?;
        check_purpose(&parsed, purpose)?;
        let has_signed = |authority| {
            parse(authority).is_ok_and(|authority| {
                // Name constraints are not checked here, so an authority that has name constraints is not accepted.
                may_sign(&authority)
                    && matches!(authority.name_constraints(), Ok(None))
                    && authority.subject().as_raw() == parsed.issuer().as_raw()
                    && is_signed(
                        authority.public_key(),
                        self.algorithms.all,
                        parsed.tbs_certificate.as_ref(),
                        &parsed.signature_value.data,
                    )
            })
        };
        if is_trusted || self.trusted.iter().any(has_signed) {
            Ok(true)
        } else {
            Err(CertificateError::UnknownIssuer)
        }
    }
}

/// Serial numbers in lists of revoked certificates.
fn revoked(path: &Path) -> Result<HashSet<BigUint>, TlsError> {
    let failed = |error| TlsError::Pem { path: path.to_owned(), error };
    let bytes = std::fs::read(path).map_err(|error| failed(pem::Error::Io(error)))?;
    let mut lists: Vec<CertificateRevocationListDer<'_>> =
        CertificateRevocationListDer::pem_slice_iter(&bytes).collect::<Result<_, _>>().map_err(failed)?;
    if lists.is_empty() {
        lists.push(bytes.as_slice().into());
    }
    let mut revoked = HashSet::new();
    for list in &lists {
        let (_, list) = CertificateRevocationList::from_der(list)
            .map_err(|_| TlsError::Revocations { path: path.to_owned() })?;
        revoked.extend(list.iter_revoked_certificates().map(|revoked| revoked.user_certificate.clone()));
    }
    Ok(revoked)
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, CertificateError> {
    let parsed = X509Certificate::from_der(certificate);
    parsed.map(|(_, certificate)| certificate).map_err(|_| CertificateError::BadEncoding)
}

fn check_time(certificate: &X509Certificate<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let seconds = i64::try_from(now.as_secs()).map_err(|_| CertificateError::Expired)?;
    let now = ASN1Time::from_timestamp(seconds).map_err(|_| CertificateError::Expired)?;
    if now < certificate.validity().not_before {
        Err(CertificateError::NotValidYet)
    } else if now > certificate.validity().not_after {
        Err(CertificateError::Expired)
    } else {
        Ok(())
    }
}

/// Checks the extended key usage. A certificate without that extension is valid for every purpose.
fn check_purpose(certificate: &X509Certificate<'_>, purpose: Purpose) -> Result<(), CertificateError> {
    let purposes = certificate.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
    let is_named = purposes.is_none_or(|named| {
        let named = named.value;
        named.any || if purpose == Purpose::Client { named.client_auth } else { named.server_auth }
    });
    if is_named { Ok(()) } else { Err(CertificateError::InvalidPurpose) }
}

/// True if this is a CA certificate whose key may sign certificates.
fn may_sign(certificate: &X509Certificate<'_>) -> bool {
    let is_authority = certificate.version() != X509Version::V3 || certificate.is_ca();
    is_authority
        && certificate.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
}

/// True if the message was signed with this key, by one of the algorithms.
fn is_signed(
    key: &SubjectPublicKeyInfo<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let bits = &key.subject_public_key.data;
    algorithms.iter().any(|algorithm| {
        public_key_to_spki(&algorithm.public_key_alg_id(), bits).as_ref() == key.raw
            && algorithm.verify_signature(bits, message, signature).is_ok()
    })
}

/// Accepts a client if its certificate is trusted by `Authorities` and has an allowed name.
#[derive(Debug)]
pub struct ClientVerifier {
    pub authorities: Arc<Authorities>,
    pub names: AllowedNames,
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.authorities.subjects
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.authorities.check_client(certificate, intermediates, now)?;
        self.names.check(certificate)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let known = self.authorities.algorithms.mapping.iter();
        let algorithms = known.filter(|(scheme, _)| *scheme == signature.scheme).flat_map(|(_, all)| *all);
        let algorithms: Vec<_> = algorithms.copied().collect();
        if is_signed(parse(certificate)?.public_key(), &algorithms, message, signature.signature()) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let parsed = parse(certificate)?;
        let key = SubjectPublicKeyInfoDer::from(parsed.public_key().raw);
        verify_tls13_signature_with_raw_key(message, &key, signature, &self.authorities.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.authorities.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{
        BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
        date_time_ymd,
    };
    use std::time::Duration;

    /// Returns a CA certificate, with `change` applied to its parameters, and its key.
    fn authority(
        change: impl FnOnce(&mut CertificateParams),
    ) -> (rcgen::Certificate, Issuer<'static, KeyPair>) {
        let mut params = CertificateParams::new(vec!["a.test".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        (params.self_signed(&key).unwrap(), Issuer::new(params, key))
    }

    /// Verifies `shown` as a client certificate, and as the certificate of the server `a.test`.
    fn check(trusted: &rcgen::Certificate, shown: &rcgen::Certificate) -> [Result<(), Error>; 2] {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), trusted.pem()).unwrap();
        let provider = Arc::new(tls_setup::provider());
        let authorities = Authorities::load(file.path(), None, &provider).unwrap();
        let now = UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000));
        let name = ServerName::try_from("a.test").unwrap();
        [
            authorities.check_client(shown.der(), &[], now),
            authorities.check_server(shown.der(), &[], &name, now),
        ]
    }

    fn refused(reason: CertificateError) -> Result<(), Error> {
        Err(Error::InvalidCertificate(reason))
    }

    #[test]
    fn a_trusted_authority_is_accepted_itself_while_it_is_valid_and_has_the_purpose() {
        let own = |change: fn(&mut CertificateParams)| {
            let (certificate, _) = authority(change);
            check(&certificate, &certificate)
        };
        assert_eq!(own(|_| {}), [Ok(()), Ok(())]);
        assert_eq!(own(|params| params.is_ca = IsCa::NoCa), [Ok(()), Ok(())]);
        let for_clients =
            own(|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth]);
        assert_eq!(for_clients, [Ok(()), refused(CertificateError::InvalidPurpose)]);
        let for_servers =
            own(|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]);
        assert_eq!(for_servers, [refused(CertificateError::InvalidPurpose), Ok(())]);
        let old = own(|params| params.not_after = date_time_ymd(2020, 1, 1));
        assert_eq!(old[0], refused(CertificateError::Expired));
        let early = own(|params| params.not_before = date_time_ymd(3000, 1, 1));
        assert_eq!(early[0], refused(CertificateError::NotValidYet));
        let other = own(|params| params.subject_alt_names.clear());
        assert!(other[0].is_ok() && other[1].is_err(), "a server needs its name: {other:?}");
    }

    #[test]
    fn a_usual_certificate_must_be_signed_by_a_trusted_one_that_may_sign() {
        let signed_by = |change: fn(&mut CertificateParams)| {
            let (trusted, issuer) = authority(change);
            let params = CertificateParams::new(vec!["a.test".to_owned()]).unwrap();
            check(&trusted, &params.signed_by(&KeyPair::generate().unwrap(), &issuer).unwrap())
        };
        assert_eq!(signed_by(|_| {}), [Ok(()), Ok(())]);
        let unknown = || [refused(CertificateError::UnknownIssuer), refused(CertificateError::UnknownIssuer)];
        assert_eq!(signed_by(|params| params.is_ca = IsCa::NoCa), unknown());
        assert_eq!(signed_by(|params| params.key_usages = vec![KeyUsagePurpose::CrlSign]), unknown());
    }

    #[test]
    fn another_authority_must_be_signed_by_a_trusted_one_that_may_sign() {
        let signed_by = |change: fn(&mut CertificateParams)| {
            let (trusted, issuer) = authority(change);
            let mut params = CertificateParams::new(vec!["a.test".to_owned()]).unwrap();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            check(&trusted, &params.signed_by(&KeyPair::generate().unwrap(), &issuer).unwrap())
        };
        assert_eq!(signed_by(|_| {}), [Ok(()), Ok(())]);
        let unknown = || [refused(CertificateError::UnknownIssuer), refused(CertificateError::UnknownIssuer)];
        assert_eq!(signed_by(|params| params.key_usages = vec![KeyUsagePurpose::CrlSign]), unknown());
        assert_eq!(signed_by(|params| params.is_ca = IsCa::ExplicitNoCa), unknown());
        // The two authorities have the same name, but different keys.
        assert_eq!(check(&authority(|_| {}).0, &authority(|_| {}).0), unknown());
    }
}
