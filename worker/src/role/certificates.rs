//! The kubelet's two certificates: its client certificate for the API server, and its serving certificate.
//!
//! The kubelet requests and renews both certificates. It does not check them against the node's name, and it does not start if
//! either certificate is damaged.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use time::OffsetDateTime;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::host::files::{self, Access, FileError};

const FIRST: &str = "kubelet-client-first.pem";
/// A certificate is overdue when less than 1/`OVERDUE_PART` of its lifetime is left. The kubelet renews a certificate at the latest
/// when a tenth is left, so an overdue certificate means that the renewal is failing.
const OVERDUE_PART: u32 = 12;
/// A clock difference up to this size counts as normal skew between two machines, and not as a sign of a corrected clock.
const SKEW_MAX: time::Duration = time::Duration::minutes(5);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Certificate {
    pub node: String,
    not_before: OffsetDateTime,
    pub not_after: OffsetDateTime,
}

/// Directory of the kubelet's certificates.
pub fn certificate_dir(kubelet_dir: &Path) -> PathBuf {
    kubelet_dir.join("pki")
}

/// Path of the file in which the kubelet keeps its newest client certificate, together with the key.
pub fn client_file(kubelet_dir: &Path) -> PathBuf {
    certificate_dir(kubelet_dir).join("kubelet-client-current.pem")
}

/// Gives the kubelet its first certificate for the API server. Certificate and key are PEM.
pub fn store_first_certificate(kubelet_dir: &Path, certificate: &[u8], key: &str) -> Result<(), FileError> {
    let directory = certificate_dir(kubelet_dir);
    let current = client_file(kubelet_dir);
    let pair = [certificate.trim_ascii_end(), b"\n", key.as_bytes()].concat();
    files::ensure_directory(&directory, Access::new(0o755))?;
    files::replace(&directory.join(FIRST), &pair, Access::new(0o600))?;
    // The kubelet renews its certificate only if `current` is a symbolic link.
    atomic_file::replace_link(FIRST.as_ref(), &current).map_err(FileError::on("write", &current))
}

pub(super) fn serving_file(kubelet_dir: &Path) -> PathBuf {
    certificate_dir(kubelet_dir).join("kubelet-server-current.pem")
}

/// True if the certificate in the file is not valid yet, as happens when a clock that was ahead is corrected.
pub fn is_premature(file: &Path) -> bool {
    Certificate::read(file).is_some_and(|found| found.not_before > OffsetDateTime::now_utc() + SKEW_MAX)
}

/// The certificates of a PEM text, in DER.
pub(super) fn all_in(pem: &[u8]) -> BTreeSet<Vec<u8>> {
    CertificateDer::pem_slice_iter(pem).flatten().map(|der| der.to_vec()).collect()
}

pub(super) fn end_of_first(pem: &[u8]) -> Option<OffsetDateTime> {
    Some(
        X509Certificate::from_der(&CertificateDer::from_pem_slice(pem).ok()?)
            .ok()?
            .1
            .validity()
            .not_after
            .to_datetime(),
    )
}

/// True if one of the CAs has signed the certificate in the file.
pub(super) fn is_signed_by(file: &Path, cas: &[u8]) -> bool {
    let Ok(der) = CertificateDer::from_pem_file(file) else { return false };
    let Ok((_, leaf)) = X509Certificate::from_der(&der) else { return false };
    all_in(cas)
        .iter()
        .flat_map(|ca| X509Certificate::from_der(ca))
        .any(|(_, ca)| leaf.verify_signature(Some(ca.public_key())).is_ok())
}

impl Certificate {
    /// `None` if the file is missing or damaged.
    pub fn read(file: &Path) -> Option<Certificate> {
        let pem = fs::read(file).ok()?;
        PrivateKeyDer::from_pem_slice(&pem).ok()?;
        let der = CertificateDer::from_pem_slice(&pem).ok()?;
        let (_, parsed) = X509Certificate::from_der(&der).ok()?;
        let name = parsed.subject().iter_common_name().next()?.as_str().ok()?;
        Some(Certificate {
            node: name.trim_start_matches("system:node:").to_owned(),
            not_before: parsed.validity().not_before.to_datetime(),
            not_after: parsed.validity().not_after.to_datetime(),
        })
    }

    pub fn is_overdue(&self, now: OffsetDateTime) -> bool {
        self.not_after - now < (self.not_after - self.not_before) / OVERDUE_PART
    }
}

#[cfg(test)]
pub(super) mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};
    use time::macros::datetime;

    use super::*;

    /// Writes a certificate for the year 2030, as the kubelet does.
    pub fn write(file: &Path, node: &str) {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, format!("system:node:{node}"));
        (params.not_before, params.not_after) =
            (datetime!(2030-01-01 0:00 UTC), datetime!(2031-01-01 0:00 UTC));
        let key = KeyPair::generate().unwrap();
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, params.self_signed(&key).unwrap().pem() + &key.serialize_pem()).unwrap();
    }

    #[test]
    fn a_certificate_is_overdue_after_the_kubelet_should_have_renewed_it() {
        let dir = tempfile::tempdir().unwrap();
        let file = client_file(dir.path());
        write(&file, "box");
        let certificate = Certificate::read(&file).unwrap();
        assert_eq!(certificate.node, "box");
        assert!(!certificate.is_overdue(datetime!(2030-11-25 0:00 UTC)));
        assert!(certificate.is_overdue(datetime!(2030-12-10 0:00 UTC)));
        let whole = fs::read(&file).unwrap();
        fs::write(&file, &whole[..whole.len() - 60]).unwrap();
        assert_eq!(Certificate::read(&file), None, "its key is cut off");
    }
}
