//! Issues certificates: keys, CAs and the leaves they sign.
//!
//! This module uses no files and no clock: callers pass PEM text and the time, and get PEM text back. `authorities` and `leaves`
//! call it. It uses rcgen and x509-parser.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PKCS_RSA_SHA256, PublicKeyData, RsaKeySize, SanType,
};
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject;
use time::OffsetDateTime;
use x509_parser::asn1_rs::Tag;
use x509_parser::prelude::{FromDer, ParsedExtension, Pem, X509Certificate, X509Name};

use super::names::Name;

/// A new certificate's validity begins this far in the past, because the clocks of a cluster's machines differ a little.
pub const BACKDATED: Duration = Duration::from_secs(5 * 60);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject {
    pub common_name: String,
    pub organization: Option<String>,
}

/// Content of a leaf certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeafSpec {
    pub subject: Subject,
    pub names: BTreeSet<Name>,
    pub lifetime: Duration,
}

/// PEM texts, in the form they have on disk.
#[derive(Clone, PartialEq, Eq)]
pub struct CertifiedKey {
    pub certificate: String,
    pub key: String,
}

impl fmt::Debug for CertifiedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CertifiedKey")
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Validity {
    pub start: OffsetDateTime,
    pub end: OffsetDateTime,
}

/// A CA that can sign.
pub struct Authority {
    pub pem: CertifiedKey,
    issuer: Issuer<'static, KeyPair>,
    not_after: OffsetDateTime,
}

#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("cannot create a key or certificate")]
    Generate(#[from] rcgen::Error),
    #[error("it is not a PEM certificate")]
    NotACertificate,
    #[error("its key is not a PEM private key, or it is encrypted")]
    NotAKey(#[source] rustls_pki_types::pem::Error),
    #[error(
        "its key cannot be used: it must be RSA with at least 2048 bits, ECDSA on P-256, P-384 or P-521, or Ed25519"
    )]
    UnusableKey(#[source] rcgen::Error),
    #[error("the key does not belong to the certificate")]
    KeyMismatch,
    #[error("it is not a CA certificate")]
    NotAnAuthority,
    #[error(
        "it is not valid before {}: set this machine's clock, or wait until it is synchronised, and start k0s again", shown(.0)
    )]
    AuthorityNotYetValid(OffsetDateTime),
    #[error(
        "it expired on {}: if this machine's clock is right, run `k0s certificate renew-ca` on each controller, and start k0s again", shown(.0)
    )]
    AuthorityExpired(OffsetDateTime),
    #[error("its subject has an attribute twice, which is not supported for a CA that k0s signs with")]
    AmbiguousSubject,
}

/// The time in the form of RFC 3339.
pub(super) fn shown(time: &OffsetDateTime) -> jiff::Timestamp {
    jiff::Timestamp::from_second(time.unix_timestamp()).unwrap_or(jiff::Timestamp::MAX)
}

/// Generates RSA 2048 keys, as upstream does. They are generated in parallel, because each takes a noticeable part of a second.
pub fn generate_keys(count: usize) -> Result<Vec<KeyPair>, CertificateError> {
    std::thread::scope(|scope| {
        let generate = || KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_2048);
        let threads: Vec<_> = (0..count).map(|_| scope.spawn(generate)).collect();
        let keys = threads.into_iter().map(|thread| thread.join().expect("key generation does not panic"));
        Ok(keys.collect::<Result<_, _>>()?)
    })
}

/// The first private key in a PEM text, in any of the forms that openssl writes: PKCS#8, PKCS#1, SEC1.
pub fn read_key(pem: &str) -> Result<KeyPair, CertificateError> {
    let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(CertificateError::NotAKey)?;
    KeyPair::try_from(&key).map_err(CertificateError::UnusableKey)
}

/// Returns a CA's key and its certificate in DER, if the two belong together. The validity period is not checked.
pub fn read_authority(pem: &CertifiedKey) -> Result<(KeyPair, Vec<u8>), CertificateError> {
    let key = read_key(&pem.key)?;
    let der = certificate_der(&pem.certificate).ok_or(CertificateError::NotACertificate)?;
    let (_, parsed) = X509Certificate::from_der(&der).map_err(|_| CertificateError::NotACertificate)?;
    if parsed.public_key().raw != key.subject_public_key_info() {
        return Err(CertificateError::KeyMismatch);
    }
    if !parsed.is_ca() {
        return Err(CertificateError::NotAnAuthority);
    }
    Ok((key, der))
}

/// The origin of a CA, which decides whether k0s may issue the CA again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A self-signed CA with one of the names that k0s gives. k0s repairs it by itself.
    K0s,
    /// The user's own self-signed CA. k0s issues it again only on request.
    User,
    /// An intermediate CA, or a CA with name constraints. If k0s issued it again, the new certificate would lack those properties.
    Restricted,
}

const SUBJECTS_OF_K0S: [&str; 3] = ["CN=kubernetes-ca", "CN=kubernetes-front-proxy-ca", "CN=etcd-ca"];

impl Validity {
    pub fn of(certificate: &X509Certificate<'_>) -> Validity {
        let validity = certificate.validity();
        Validity { start: validity.not_before.to_datetime(), end: validity.not_after.to_datetime() }
    }
}

/// Returns a CA's validity and its origin.
pub(super) fn examine(pem: &CertifiedKey) -> Result<(Validity, Origin), CertificateError> {
    let (_, der) = read_authority(pem)?;
    let (_, parsed) = X509Certificate::from_der(&der).map_err(|_| CertificateError::NotACertificate)?;
    let has_constraints = !matches!(parsed.name_constraints(), Ok(None));
    let origin = if parsed.verify_signature(None).is_err() || has_constraints {
        Origin::Restricted
    } else if SUBJECTS_OF_K0S.contains(&parsed.subject().to_string().as_str()) {
        Origin::K0s
    } else {
        Origin::User
    };
    Ok((Validity::of(&parsed), origin))
}

/// Issues a self-signed CA certificate again, with the same key, name and path length limit.
pub(super) fn with_validity(pem: &CertifiedKey, validity: Validity) -> Result<String, CertificateError> {
    let (key, der) = read_authority(pem)?;
    let (_, parsed) = X509Certificate::from_der(&der).map_err(|_| CertificateError::NotACertificate)?;
    let mut params = like(&parsed, validity)?;
    let depth = parsed.basic_constraints().ok().flatten().and_then(|found| found.value.path_len_constraint);
    let depth = depth.and_then(|depth| u8::try_from(depth).ok());
    params.is_ca = IsCa::Ca(depth.map_or(BasicConstraints::Unconstrained, BasicConstraints::Constrained));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    // Set the serial number from the dates. rcgen would derive it from the key alone, but two certificates of one issuer must
    // have different serial numbers.
    let serial = [validity.start, validity.end].map(|time| time.unix_timestamp().to_be_bytes()).concat();
    params.serial_number = Some([&[1], &serial[..]].concat().into());
    Ok(params.self_signed(&key)?.pem())
}

/// The parameters of a certificate with the name and the key identifier of `other`.
fn like(other: &X509Certificate<'_>, validity: Validity) -> Result<CertificateParams, CertificateError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = same_name(other.subject()).ok_or(rcgen::Error::CouldNotParseCertificate)?;
    params.not_before = validity.start;
    params.not_after = validity.end;
    for extension in other.iter_extensions() {
        if let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() {
            params.key_identifier_method = KeyIdMethod::PreSpecified(id.0.to_vec());
        }
    }
    Ok(params)
}

impl Authority {
    /// Makes a self-signed CA for this key. The key's PEM text is kept unchanged.
    pub fn create(
        common_name: &str,
        key_pem: String,
        lifetime: Duration,
        now: OffsetDateTime,
    ) -> Result<Authority, CertificateError> {
        let key = read_key(&key_pem)?;
        let subject = Subject { common_name: common_name.to_owned(), organization: None };
        let mut params = params(&subject, now, now + lifetime);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key)?.pem();
        Self::load(CertifiedKey { certificate, key: key_pem }, now)
    }

    /// Reads a CA that k0s or its user made.
    pub fn load(pem: CertifiedKey, now: OffsetDateTime) -> Result<Authority, CertificateError> {
        let (key, der) = read_authority(&pem)?;
        let (_, parsed) = X509Certificate::from_der(&der).map_err(|_| CertificateError::NotACertificate)?;
        let not_before = parsed.validity().not_before.to_datetime();
        if not_before > now {
            return Err(CertificateError::AuthorityNotYetValid(not_before));
        }
        let not_after = parsed.validity().not_after.to_datetime();
        if not_after <= now {
            return Err(CertificateError::AuthorityExpired(not_after));
        }
        if has_repeated_attribute(parsed.subject()) {
            return Err(CertificateError::AmbiguousSubject);
        }
        let issuer = Issuer::from_ca_cert_der(&der.as_slice().into(), key)?;
        Ok(Authority { pem, issuer, not_after })
    }

    pub fn not_after(&self) -> OffsetDateTime {
        self.not_after
    }

    /// Signs a certificate for the key. The certificate never outlives this CA.
    pub fn issue(
        &self,
        spec: &LeafSpec,
        key_pem: String,
        now: OffsetDateTime,
    ) -> Result<CertifiedKey, CertificateError> {
        let mut params = params(&spec.subject, now, self.not_after.min(now + spec.lifetime));
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        params.subject_alt_names = spec.names.iter().map(alternative_name).collect::<Result<_, _>>()?;
        let certificate = params.signed_by(&read_key(&key_pem)?, &self.issuer)?.pem();
        Ok(CertifiedKey { certificate, key: key_pem })
    }

    /// Issues a CA certificate, signed by this CA, with the name and the key of the CA `other`.
    pub(super) fn cross_sign(
        &self,
        other: &X509Certificate<'_>,
        key: &KeyPair,
        now: OffsetDateTime,
    ) -> Result<String, CertificateError> {
        let mut params = like(other, Validity { start: now - BACKDATED, end: self.not_after })?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(key, &self.issuer)?.pem())
    }
}

/// Copies a distinguished name, and keeps the string encoding of each attribute, because clients compare names byte by byte.
fn same_name(name: &X509Name<'_>) -> Option<DistinguishedName> {
    let mut same = DistinguishedName::new();
    for attribute in name.iter_attributes() {
        let text = str::from_utf8(attribute.as_slice()).ok()?;
        let value = match attribute.attr_value().tag() {
            Tag::Utf8String => DnValue::from(text),
            Tag::PrintableString => DnValue::PrintableString(text.try_into().ok()?),
            Tag::Ia5String => DnValue::Ia5String(text.try_into().ok()?),
            Tag::TeletexString => DnValue::TeletexString(text.try_into().ok()?),
            _ => return None,
        };
        same.push(DnType::from_oid(&attribute.attr_type().iter()?.collect::<Vec<_>>()), value);
    }
    Some(same)
}

fn params(subject: &Subject, now: OffsetDateTime, not_after: OffsetDateTime) -> CertificateParams {
    let mut distinguished_name = DistinguishedName::new();
    if let Some(organization) = &subject.organization {
        distinguished_name.push(DnType::OrganizationName, organization.as_str());
    }
    distinguished_name.push(DnType::CommonName, subject.common_name.as_str());
    let mut params = CertificateParams::default();
    params.distinguished_name = distinguished_name;
    params.not_before = now - BACKDATED;
    params.not_after = not_after;
    params
}

fn alternative_name(name: &Name) -> Result<SanType, rcgen::Error> {
    Ok(match name {
        Name::Dns(name) => SanType::DnsName(name.as_str().try_into()?),
        Name::Ip(address) => SanType::IpAddress(*address),
    })
}

fn certificate_der(pem: &str) -> Option<Vec<u8>> {
    let block = Pem::iter_from_buffer(pem.as_bytes()).next()?.ok()?;
    (block.label == "CERTIFICATE").then_some(block.contents)
}

fn has_repeated_attribute(name: &X509Name<'_>) -> bool {
    let mut seen = BTreeSet::new();
    name.iter_attributes().any(|attribute| !seen.insert(attribute.attr_type().to_id_string()))
}

#[cfg(test)]
pub(super) mod tests {
    use x509_parser::prelude::GeneralName;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn now() -> OffsetDateTime {
        OffsetDateTime::from_unix_timestamp(1_800_000_000).unwrap()
    }

    fn spec() -> LeafSpec {
        LeafSpec {
            subject: Subject {
                common_name: "kubernetes".into(),
                organization: Some("system:masters".into()),
            },
            names: ["localhost", "127.0.0.1"].iter().map(|n| Name::parse(n)).collect(),
            lifetime: 900 * HOUR,
        }
    }

    fn key_pem() -> String {
        KeyPair::generate().unwrap().serialize_pem()
    }

    fn authority(common_name: &str) -> Authority {
        Authority::create(common_name, key_pem(), 9000 * HOUR, now()).unwrap()
    }

    /// Returns true if `ca` signed the leaf certificate, and the leaf's key belongs to that certificate.
    pub fn is_valid(leaf: &CertifiedKey, ca: &CertifiedKey) -> bool {
        let leaf_der = certificate_der(&leaf.certificate).unwrap();
        let ca_der = certificate_der(&ca.certificate).unwrap();
        let (_, certificate) = X509Certificate::from_der(&leaf_der).unwrap();
        let (_, ca) = X509Certificate::from_der(&ca_der).unwrap();
        certificate.issuer().as_raw() == ca.subject().as_raw()
            && certificate.verify_signature(Some(ca.public_key())).is_ok()
            && certificate.public_key().raw == read_key(&leaf.key).unwrap().subject_public_key_info()
    }

    pub fn expiry(certificate: &str) -> OffsetDateTime {
        let der = certificate_der(certificate).unwrap();
        X509Certificate::from_der(&der).unwrap().1.validity().not_after.to_datetime()
    }

    #[test]
    fn leaf_has_the_subject_names_usages_and_lifetime_of_its_spec() {
        let ca = authority("kubernetes-ca");
        let leaf = ca.issue(&spec(), key_pem(), now()).unwrap();
        assert!(is_valid(&leaf, &ca.pem));
        let der = certificate_der(&leaf.certificate).unwrap();
        let (_, parsed) = X509Certificate::from_der(&der).unwrap();
        assert_eq!(parsed.subject().to_string(), "O=system:masters, CN=kubernetes");
        let names = &parsed.subject_alternative_name().unwrap().unwrap().value.general_names;
        assert_eq!(names[..], [GeneralName::DNSName("localhost"), GeneralName::IPAddress(&[127, 0, 0, 1])]);
        let usage = parsed.key_usage().unwrap().unwrap().value;
        assert!(usage.digital_signature() && usage.key_encipherment() && !parsed.is_ca());
        let extended = parsed.extended_key_usage().unwrap().unwrap().value;
        assert!(extended.server_auth && extended.client_auth);
        assert_eq!(expiry(&leaf.certificate), now() + 900 * HOUR);
    }

    #[test]
    fn leaf_never_outlives_its_authority() {
        let ca = Authority::create("ca", key_pem(), 10 * HOUR, now()).unwrap();
        let leaf = ca.issue(&spec(), key_pem(), now()).unwrap();
        assert_eq!(expiry(&leaf.certificate), now() + 10 * HOUR);
    }

    #[test]
    fn authority_made_again_from_its_key_accepts_what_it_signed() {
        let ca = authority("kubernetes-ca");
        let leaf = ca.issue(&spec(), key_pem(), now()).unwrap();
        let again =
            Authority::create("kubernetes-ca", ca.pem.key.clone(), 9000 * HOUR, now() + HOUR).unwrap();
        assert!(is_valid(&leaf, &again.pem));
        assert!(!is_valid(&leaf, &authority("kubernetes-ca").pem));
    }

    /// The keys are in the formats that `openssl ecparam -genkey -name prime256v1` and `openssl genrsa -traditional` write.
    #[test]
    fn keys_in_the_older_forms_of_openssl_sign_and_are_kept_as_they_are() {
        for key in [include_str!("testdata/sec1.key"), include_str!("testdata/pkcs1.key")] {
            let ca = Authority::create("Our Company", key.to_owned(), 9000 * HOUR, now()).unwrap();
            assert_eq!(ca.pem.key, key);
            assert!(is_valid(&ca.issue(&spec(), key.to_owned(), now()).unwrap(), &ca.pem));
        }
    }

    #[test]
    fn each_kind_of_unusable_authority_has_its_own_error() {
        let ca = authority("ca");
        let leaf = ca.issue(&spec(), key_pem(), now()).unwrap();
        let load = |certificate: &str, key: &str, at| {
            Authority::load(CertifiedKey { certificate: certificate.into(), key: key.into() }, at)
                .err()
                .unwrap()
        };
        assert!(matches!(load("", &ca.pem.key, now()), CertificateError::NotACertificate));
        assert!(matches!(load(&ca.pem.certificate, "", now()), CertificateError::NotAKey(_)));
        let cut =
            ca.pem.key.lines().enumerate().filter(|(n, _)| *n != 1).map(|(_, line)| format!("{line}\n"));
        let cut: String = cut.collect();
        assert!(matches!(load(&ca.pem.certificate, &cut, now()), CertificateError::UnusableKey(_)));
        assert!(matches!(load(&ca.pem.certificate, &leaf.key, now()), CertificateError::KeyMismatch));
        assert!(matches!(load(&leaf.certificate, &leaf.key, now()), CertificateError::NotAnAuthority));
        let early = now() - HOUR;
        assert!(matches!(
            load(&ca.pem.certificate, &ca.pem.key, early),
            CertificateError::AuthorityNotYetValid(_)
        ));
        let late = now() + 9001 * HOUR;
        assert!(matches!(
            load(&ca.pem.certificate, &ca.pem.key, late),
            CertificateError::AuthorityExpired(_)
        ));
    }
}
