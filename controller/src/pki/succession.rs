//! Generates the replacement (successor) for one of the cluster's three CAs or for the service-account key, or checks a CA that the
//! user gives. Uses no files and no clock.
//!
//! A client that still trusts only the old CA accepts the new CA through a *bridge*. That is a certificate which links the new CA
//! to the old CA. Servers send the bridge after their own certificate.

use std::fmt;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rcgen::PublicKeyData;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use time::OffsetDateTime;
use x509_parser::prelude::{FromDer, ParsedExtension, X509Certificate};

use super::certificate::{self, Authority, CertificateError, CertifiedKey, Validity};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Key {
    Cluster,
    FrontProxy,
    Datastore,
    ServiceAccount,
}

/// A new CA or service-account key, as PEM texts.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Successor {
    /// The CA's certificate with its chain, or a public key.
    pub public: String,
    pub key: String,
    /// The bridge certificate, which links this CA to the old CA. Empty if no such certificate is needed.
    pub bridge: String,
}

/// A consequence of a new CA that the operator must accept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Caveat {
    #[error(
        "the old CA may not sign other CAs (pathlen:0), so kubeconfigs and older pods that know only the old CA lose access to the API as \
         soon as the new CA is in use"
    )]
    NoBridge,
    #[error(
        "a certificate in the new CA's chain has also signed the old CA, so the old CA's certificates stay valid after `k0s certificate \
         drop-old`. To make them invalid, leave the chain out of the file"
    )]
    CommonRoot,
}

#[derive(Debug, thiserror::Error)]
pub enum Unfit {
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    #[error(
        "\"{subject}\" is valid from {} to {}: check this machine's clock, or have the certificate issued again",
        certificate::shown(.from),
        certificate::shown(.to)
    )]
    Time { subject: String, from: OffsetDateTime, to: OffsetDateTime },
    #[error(
        "\"{0}\" is not in this CA's chain: leave it out, or add the missing certificate that links it to the chain"
    )]
    Foreign(String),
    #[error(
        "\"{subject}\" has {flaw}, which would lock out parts of Kubernetes: have the certificate issued again without this flaw"
    )]
    Flaw { subject: String, flaw: &'static str },
}

impl Key {
    pub const ALL: [Key; 4] = [Key::Cluster, Key::FrontProxy, Key::Datastore, Key::ServiceAccount];

    /// The public and the private file, below `pki`.
    pub fn files(self) -> (&'static str, &'static str) {
        match self {
            Key::Cluster => ("ca.crt", "ca.key"),
            Key::FrontProxy => ("front-proxy-ca.crt", "front-proxy-ca.key"),
            Key::Datastore => ("etcd/ca.crt", "etcd/ca.key"),
            Key::ServiceAccount => ("sa.pub", "sa.key"),
        }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Key::Cluster => "the cluster's CA",
            Key::FrontProxy => "the front proxy's CA",
            Key::Datastore => "the datastore's CA",
            Key::ServiceAccount => "the service-account key",
        })
    }
}

/// Identifies a private key by the hash of its public key, like the `kid` in Kubernetes' tokens.
pub fn fingerprint(key: &str) -> Result<String, CertificateError> {
    Ok(URL_SAFE_NO_PAD.encode(Sha256::digest(certificate::read_key(key)?.subject_public_key_info())))
}

/// The certificates in a PEM text.
pub fn certificates(text: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(text.as_bytes()).map_while(Result::ok).collect()
}

/// True if the two PEM texts have a certificate with the same key.
pub fn share_a_key(text: &str, other: &str) -> bool {
    let keys = |text| {
        let all = certificates(text);
        Vec::from_iter(parsed(&all).into_iter().flatten().map(|found| found.public_key().raw.to_vec()))
    };
    let own = keys(text);
    keys(other).iter().any(|key| own.contains(key))
}

/// Returns the first reason why the Kubernetes components may refuse one of the CAs in this PEM text.
pub fn first_flaw(text: &str) -> Option<&'static str> {
    parsed(&certificates(text)).ok()?.iter().find_map(flaw)
}

/// True if the first CA in `text` can replace the first CA in `other`. It must have the same key, and be valid at least as long.
pub fn covers(text: &str, other: &str) -> bool {
    let first = |text| {
        let der = certificates(text).into_iter().next()?;
        let (_, parsed) = X509Certificate::from_der(&der).ok()?;
        Some((parsed.public_key().raw.to_vec(), Validity::of(&parsed)))
    };
    first(text).zip(first(other)).is_some_and(|((key, validity), (other_key, needed))| {
        key == other_key && validity.start <= needed.start && validity.end >= needed.end
    })
}

impl Successor {
    pub fn generate(
        kind: Key,
        lifetime: Duration,
        now: OffsetDateTime,
    ) -> Result<Successor, CertificateError> {
        let pair = certificate::generate_keys(1)?.remove(0);
        // The timestamp gives the new CA a name of its own, so that every client can tell it from the old CA.
        let ca = |name: &str| {
            Authority::create(
                &format!("{name}-{}", now.unix_timestamp()),
                pair.serialize_pem(),
                lifetime,
                now,
            )
        };
        let public = match kind {
            Key::Cluster => ca("kubernetes-ca")?.pem.certificate,
            Key::FrontProxy => ca("kubernetes-front-proxy-ca")?.pem.certificate,
            Key::Datastore => ca("etcd-ca")?.pem.certificate,
            Key::ServiceAccount => pair.public_key_pem(),
        };
        Ok(Successor { public, key: pair.serialize_pem(), bridge: String::new() })
    }

    /// Checks a CA that the user gives. Its chain may be in any order. The chain is kept only for the cluster's CA. With the other
    /// CAs, a kept chain would let any certificate from the same root act as a datastore member or a front proxy.
    pub fn given(kind: Key, files: &CertifiedKey, now: OffsetDateTime) -> Result<Successor, Unfit> {
        let all = certificates(&files.certificate);
        let key = certificate::read_key(&files.key)?.subject_public_key_info();
        let mut rest = parsed(&all)?;
        if rest.is_empty() || rest.len() != files.certificate.matches("BEGIN CERTIFICATE").count() {
            return Err(CertificateError::NotACertificate.into());
        }
        let own = rest
            .iter()
            .position(|found| found.public_key().raw == key)
            .ok_or(CertificateError::KeyMismatch)?;
        let mut chain = vec![rest.remove(own)];
        while let Some(next) =
            rest.iter().position(|issuer| chain.iter().any(|link| has_signed(issuer, link)))
        {
            chain.push(rest.remove(next));
        }
        if let Some(foreign) = rest.first() {
            return Err(Unfit::Foreign(foreign.subject().to_string()));
        }
        for link in &chain {
            let from = link.validity().not_before.to_datetime();
            let to = link.validity().not_after.to_datetime();
            if !(from..to).contains(&now) {
                return Err(Unfit::Time { subject: link.subject().to_string(), from, to });
            }
        }
        let kept = if kind == Key::Cluster { &chain[..] } else { &chain[..1] };
        let new = Successor {
            public: kept.iter().map(pem).collect(),
            key: files.key.clone(),
            bridge: String::new(),
        };
        Authority::load(new.pair(), now)?;
        if let Some((link, flaw)) = kept.iter().find_map(|link| Some((link, flaw(link)?))) {
            return Err(Unfit::Flaw { subject: link.subject().to_string(), flaw });
        }
        Ok(new)
    }

    /// Makes the bridge certificate, which links this new CA to the `old` CA that it replaces.
    pub fn follow(
        &mut self,
        old: &Authority,
        now: OffsetDateTime,
    ) -> Result<Option<Caveat>, CertificateError> {
        let trusted = certificates(&old.pem.certificate);
        let chain = certificates(&self.public);
        let trusted = parsed(&trusted)?;
        let chain = parsed(&chain)?;
        let (Some(before), Some(new)) = (trusted.first(), chain.first()) else {
            return Err(CertificateError::NotACertificate);
        };
        if before.public_key() == new.public_key() && before.subject() == new.subject() {
            return Ok(None);
        }
        let signs_any = |issuers: &[X509Certificate<'_>], links: &[X509Certificate<'_>]| {
            issuers.iter().any(|issuer| links.iter().any(|link| has_signed(issuer, link)))
        };
        let common = signs_any(&chain, &trusted).then_some(Caveat::CommonRoot);
        if signs_any(&trusted, &chain) {
            self.bridge.clone_from(&self.public);
            return Ok(common);
        }
        self.bridge = old.cross_sign(new, &certificate::read_key(&self.key)?, now)?;
        let depth =
            before.basic_constraints().ok().flatten().and_then(|found| found.value.path_len_constraint);
        Ok((depth == Some(0)).then_some(Caveat::NoBridge).or(common))
    }

    fn pair(&self) -> CertifiedKey {
        CertifiedKey { certificate: self.public.clone(), key: self.key.clone() }
    }
}

/// The reason why Go programs would refuse this CA, or the certificates below it.
fn flaw(ca: &X509Certificate<'_>) -> Option<&'static str> {
    if ca.raw_serial().first().is_some_and(|first| first & 0x80 != 0) {
        return Some("a negative serial number");
    }
    ca.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        // Refuse every name constraint, because the names and addresses of machines that join later are not known yet.
        ParsedExtension::NameConstraints(_) => Some("name constraints"),
        ParsedExtension::KeyUsage(usage) => {
            (!usage.key_cert_sign()).then_some("key usages without keyCertSign")
        }
        ParsedExtension::ExtendedKeyUsage(usage) => (!(usage.any || usage.server_auth && usage.client_auth))
            .then_some("key usages without serverAuth or clientAuth"),
        ParsedExtension::ParseError { .. } => Some("a malformed extension"),
        ParsedExtension::BasicConstraints(_)
        | ParsedExtension::SubjectAlternativeName(_)
        | ParsedExtension::CRLDistributionPoints(_)
        | ParsedExtension::CertificatePolicies(_) => None,
        _ => extension.critical.then_some("an unusual critical extension"),
    })
}

fn parsed<'a>(all: &'a [CertificateDer<'_>]) -> Result<Vec<X509Certificate<'a>>, CertificateError> {
    all.iter()
        .map(|der| Ok(X509Certificate::from_der(der).map_err(|_| CertificateError::NotACertificate)?.1))
        .collect()
}

fn has_signed(issuer: &X509Certificate<'_>, subject: &X509Certificate<'_>) -> bool {
    subject.issuer().as_raw() == issuer.subject().as_raw()
        && subject.verify_signature(Some(issuer.public_key())).is_ok()
}

/// Encodes the certificate as PEM. The user's text is not reused, because that file may also contain the private key.
fn pem(certificate: &X509Certificate<'_>) -> String {
    worker::role::replaced_cas::pem(certificate.as_raw())
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, DnType, GeneralSubtree, IsCa, Issuer, KeyPair, NameConstraints,
    };
    use rustls::client::verify_server_cert_signed_by_trust_anchor;
    use rustls::server::ParsedCertificate;
    use rustls_pki_types::UnixTime;

    use super::*;
    use crate::pki::certificate::{LeafSpec, Subject};
    use crate::pki::names::Name;

    /// A certificate like that of an API server.
    fn sample(ca: &Authority, now: OffsetDateTime) -> Result<String, CertificateError> {
        let spec = LeafSpec {
            subject: Subject { common_name: "kubernetes".to_owned(), organization: None },
            names: ["kubernetes.default.svc", "localhost", "127.0.0.1"].map(Name::parse).into(),
            lifetime: certificate::BACKDATED,
        };
        Ok(ca.issue(&spec, rcgen::KeyPair::generate()?.serialize_pem(), now)?.certificate)
    }

    fn accepts(trusted: &str, sent: &str, now: OffsetDateTime) -> Option<()> {
        let roots = tls_setup::roots(certificates(trusted)).ok()?;
        let sent = certificates(sent);
        let leaf = ParsedCertificate::try_from(sent.first()?).ok()?;
        let now = Duration::from_secs(now.unix_timestamp().try_into().ok()?);
        let algorithms = tls_setup::provider().signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(
            &leaf,
            &roots,
            &sent[1..],
            UnixTime::since_unix_epoch(now),
            algorithms,
        )
        .ok()
    }

    fn now() -> OffsetDateTime {
        OffsetDateTime::now_utc()
    }

    /// Makes a CA. Its certificate is followed by the chain of `parent`.
    fn ca(name: &str, parent: Option<&CertifiedKey>, change: fn(&mut CertificateParams)) -> CertifiedKey {
        let mut params = CertificateParams::default();
        let key = KeyPair::generate().unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params
            .distinguished_name
            .push(DnType::CountryName, rcgen::DnValue::PrintableString("FI".try_into().unwrap()));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        change(&mut params);
        let certificate = match parent {
            None => params.self_signed(&key).unwrap().pem(),
            Some(parent) => {
                let issuer =
                    Issuer::from_ca_cert_pem(&parent.certificate, KeyPair::from_pem(&parent.key).unwrap())
                        .unwrap();
                params.signed_by(&key, &issuer).unwrap().pem() + &parent.certificate
            }
        };
        CertifiedKey { certificate, key: key.serialize_pem() }
    }

    #[test]
    fn a_client_of_the_old_ca_accepts_the_new_one_only_through_the_bridge() {
        let root = ca("root", None, |_| {});
        let limited =
            ca("old", Some(&root), |params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)));
        for (old, new, caveat) in [
            (&root, ca("new", None, |_| {}), None),
            (&root, ca("root", None, |_| {}), None),
            (&limited, ca("new", Some(&root), |_| {}), Some(Caveat::CommonRoot)),
            (&limited, ca("new", None, |_| {}), Some(Caveat::NoBridge)),
        ] {
            let mut successor = Successor::given(Key::Cluster, &new, now()).unwrap();
            assert_eq!(
                successor.follow(&Authority::load(old.clone(), now()).unwrap(), now()).unwrap(),
                caveat
            );
            let leaf = sample(&Authority::load(new, now()).unwrap(), now()).unwrap();
            assert_eq!(accepts(&old.certificate, &leaf, now()), None);
            assert_eq!(accepts(&old.certificate, &(leaf + &successor.bridge), now()), Some(()));
        }
    }

    #[test]
    fn a_ca_that_would_not_work_is_refused() {
        let sound = ca("sound", None, |_| {});
        let other = ca("other", None, |_| {});
        let ended = ca("ended", None, |params| params.not_after = now() - time::Duration::DAY);
        let narrow = ca("narrow", None, |params| {
            let permitted_subtrees = vec![GeneralSubtree::DnsName("example.com".to_owned())];
            params.name_constraints =
                Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
        });
        let odd = ca("odd", None, |params| {
            params
                .custom_extensions
                .push(rcgen::CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]));
            params.custom_extensions[0].set_criticality(true);
        });
        let mut negative =
            ca("negative", None, |params| params.serial_number = Some(b"serial".to_vec().into()));
        let mut der = certificates(&negative.certificate)[0].to_vec();
        let at = der.windows(6).position(|bytes| bytes == b"serial").unwrap();
        der[at] |= 0x80;
        negative.certificate = pem(&X509Certificate::from_der(&der).unwrap().1);
        for (files, expected) in [
            (CertifiedKey { key: other.key, ..sound.clone() }, "does not belong"),
            (
                CertifiedKey { certificate: other.certificate + &sound.certificate, ..sound },
                "not in this CA's chain",
            ),
            (ca("below", Some(&ended), |_| {}), "CN=ended"),
            (ended, "is valid from"),
            (ca("leaf", None, |params| params.is_ca = IsCa::NoCa), "not a CA"),
            (ca("below", Some(&narrow), |_| {}), "name constraints"),
            (odd, "critical extension"),
            (negative, "negative serial"),
        ] {
            let refusal = Successor::given(Key::Cluster, &files, now()).err().unwrap().to_string();
            assert!(refusal.contains(expected), "{refusal}");
        }
    }

    #[test]
    fn neither_a_key_nor_a_root_of_members_is_published() {
        let mut files = ca("new", Some(&ca("root", None, |_| {})), |_| {});
        let chain = files.certificate.clone();
        files.certificate.insert_str(0, &files.key);
        assert_eq!(Successor::given(Key::Cluster, &files, now()).unwrap().public, chain);
        assert_eq!(certificates(&Successor::given(Key::Datastore, &files, now()).unwrap().public).len(), 1);
    }
}
