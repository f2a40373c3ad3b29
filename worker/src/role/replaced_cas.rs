//! The CAs that this worker's cluster has replaced, and the rule that decides which CAs of a join token are trusted.
//!
//! Invariant: a worker never begins to trust a replaced CA again, whether a token or the cluster offers it. Only
//! `k0s certificate accept-ca` makes an exception. CAs are identified by their public keys, so a renewed certificate is the same CA.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::certificates::certificate_dir;
use crate::host::files::{self, Access, FileError};

const FILE: &str = "replaced-cas.json";

/// The stored lists of replaced and accepted CAs. Each entry is the SHA-256 of a public key.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplacedCas {
    replaced: BTreeSet<String>,
    /// The CAs that the operator has accepted, although they may be older than the current CA.
    accepted: BTreeSet<String>,
}

struct Ca {
    key: String,
    /// The start of its validity, in seconds since 1970.
    issued: i64,
    der: CertificateDer<'static>,
}

fn parse(pem: &[u8]) -> Vec<Ca> {
    let ca = |der: CertificateDer<'static>| {
        let (_, parsed) = X509Certificate::from_der(&der).ok()?;
        let key = hex::encode(Sha256::digest(parsed.public_key().raw));
        let issued = parsed.validity().not_before.timestamp();
        Some(Ca { key, issued, der })
    };
    CertificateDer::pem_slice_iter(pem).flatten().filter_map(ca).collect()
}

/// True if `offered` has a CA whose key is not in `trusted`.
pub(super) fn has_another_ca(offered: &[u8], trusted: &[u8]) -> bool {
    let trusted = parse(trusted);
    parse(offered).iter().any(|ca| trusted.iter().all(|known| known.key != ca.key))
}

fn file(kubelet_dir: &Path) -> PathBuf {
    certificate_dir(kubelet_dir).join(FILE)
}

impl ReplacedCas {
    pub(super) fn read(kubelet_dir: &Path) -> Result<ReplacedCas, FileError> {
        let file = file(kubelet_dir);
        let damaged = |_| {
            io::Error::other(
                "it is damaged: remove the file, which makes this worker forget which CAs were replaced",
            )
        };
        match fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(ReplacedCas::default()),
            read => read
                .and_then(|text| serde_json::from_slice(&text).map_err(damaged))
                .map_err(FileError::on("read", &file)),
        }
    }

    fn write(&self, kubelet_dir: &Path) -> Result<(), FileError> {
        let text = serde_json::to_vec(self).expect("it has only strings");
        files::ensure(&file(kubelet_dir), &text, Access::new(0o600))
    }

    /// Call this before the worker replaces the CAs in `before` with the CAs in `after`. The first CA in each list is the signing CA.
    pub(super) fn note_change(kubelet_dir: &Path, before: &[u8], after: &[u8]) -> Result<(), FileError> {
        let [before, after] = [before, after].map(|pem| parse(pem).into_iter().next().map(|ca| ca.key));
        let Some((before, after)) = before.zip(after).filter(|(before, after)| before != after) else {
            return Ok(());
        };
        let mut cas = ReplacedCas::read(kubelet_dir)?;
        cas.accepted.clear();
        cas.replaced.remove(&after);
        cas.replaced.insert(before);
        cas.write(kubelet_dir)
    }

    /// Allows the worker to trust these CAs again.
    pub fn accept(kubelet_dir: &Path, pem: &[u8]) -> Result<(), FileError> {
        let mut cas = ReplacedCas::read(kubelet_dir)?;
        for Ca { key, .. } in parse(pem) {
            cas.replaced.remove(&key);
            cas.accepted.insert(key);
        }
        cas.write(kubelet_dir)
    }

    /// Returns the CAs that the cluster has published. A replaced CA is left out, unless the worker still trusts it.
    pub(super) fn filter_published(&self, published: &[u8], trusted: &[u8]) -> Vec<u8> {
        filter(published, trusted, |ca| !self.replaced.contains(&ca.key))
    }

    /// Like `filter_published`, for a token's CAs. It also removes a CA that is older than the CA in use, because releases
    /// before `+k0s.102` kept no list of replaced CAs.
    pub(super) fn filter_token(&self, offered: &[u8], trusted: &[u8]) -> Vec<u8> {
        let in_use = parse(trusted).first().map(|ca| ca.issued);
        // Compare only the first certificate. The others may be its chain of issuers, which are always older.
        let is_older = parse(offered)
            .first()
            .is_some_and(|first| Some(first.issued) < in_use && !self.accepted.contains(&first.key));
        filter(offered, trusted, |ca| !is_older && !self.replaced.contains(&ca.key))
    }
}

/// Keeps each CA of `offered` that is trusted already, or for which `may_be_added` returns true.
fn filter(offered: &[u8], trusted: &[u8], may_be_added: impl Fn(&Ca) -> bool) -> Vec<u8> {
    let trusted = parse(trusted);
    let all = parse(offered);
    let keeps = |ca: &&Ca| trusted.iter().any(|known| known.key == ca.key) || may_be_added(ca);
    if all.iter().all(|ca| keeps(&ca)) {
        return offered.to_vec();
    }
    all.iter().filter(keeps).flat_map(|ca| pem(&ca.der).into_bytes()).collect()
}

/// Encodes a certificate as PEM.
pub fn pem(der: &[u8]) -> String {
    let lines: String = der.chunks(48).map(|line| STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    fn ca(year: i32) -> Vec<u8> {
        let mut params = CertificateParams::default();
        params.not_before = date_time_ymd(year, 1, 1);
        pem(params.self_signed(&KeyPair::generate().unwrap()).unwrap().der()).into_bytes()
    }

    #[test]
    fn a_replaced_ca_returns_only_when_the_operator_accepts_it() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        fs::create_dir(certificate_dir(dir)).unwrap();
        // The user's own CA may be older than the CA that it replaces.
        let [old, new] = [ca(2027), ca(2020)];
        let trusting = [&old[..], &new].concat();
        let issuing = [&new[..], &old].concat();
        let stored = || ReplacedCas::read(dir).unwrap();
        for (before, after) in [(&old, &trusting), (&trusting, &issuing), (&issuing, &new)] {
            assert_eq!(stored().filter_published(after, before), *after);
            ReplacedCas::note_change(dir, before, after).unwrap();
        }
        assert_eq!(stored().filter_published(&trusting, &new), new);
        assert_eq!(stored().filter_token(&issuing, &new), new);
        assert!(stored().filter_token(&old, &new).is_empty());
        ReplacedCas::accept(dir, &old).unwrap();
        assert_eq!(stored().filter_token(&old, &new), old);
    }

    #[test]
    fn without_a_list_a_token_may_bring_only_a_later_ca() {
        let [older, own, later] = [2026, 2027, 2028].map(ca);
        assert!(ReplacedCas::default().filter_token(&older, &own).is_empty());
        assert_eq!(ReplacedCas::default().filter_token(&later, &own), later);
        assert!(has_another_ca(&later, &own) && !has_another_ca(&own, &own));
    }

    #[test]
    fn the_ca_of_a_cancelled_rotation_can_be_offered_again() {
        let dir = tempfile::tempdir().unwrap();
        let [own, new] = [2027, 2028].map(ca);
        let trusting = [&own[..], &new].concat();
        ReplacedCas::note_change(dir.path(), &trusting, &own).unwrap();
        assert_eq!(ReplacedCas::read(dir.path()).unwrap().filter_published(&trusting, &own), trusting);
    }
}
