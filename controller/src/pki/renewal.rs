//! Issues a self-signed CA again with the same key and name, and with a longer validity. Everything that it has signed stays valid.
//!
//! Invariant: the validity only grows, and the new dates do not depend on the moment of the renewal. So every controller that
//! renews the same CA gets the same certificate, without asking the others.

use std::path::Path;
use std::time::Duration;

use time::OffsetDateTime;
use worker::host::files::{self, Access};

use super::certificate::{self, CertificateError, CertifiedKey, Origin, Validity};
use super::journal::Journal;
use super::succession::Key;
use super::{CERTIFICATE_MODE, PkiError, read};
use crate::config::release::MADE_AFTER;

/// k0s reports that a CA will expire, and allows its renewal, this long before the expiry.
pub const ENDS_SOON: Duration = Duration::from_secs(180 * 24 * 3600);
pub const CAS: [Key; 3] = [Key::Cluster, Key::FrontProxy, Key::Datastore];
const END_OF_CERTIFICATE: &str = "-----END CERTIFICATE-----";

/// A CA in this controller's `pki`.
pub struct StoredCa {
    kind: Key,
    pem: CertifiedKey,
    pub validity: Validity,
    origin: Origin,
}

impl StoredCa {
    /// `None` if this controller lacks the CA.
    pub fn read(dir: &Path, kind: Key) -> Result<Option<StoredCa>, PkiError> {
        let (public, private) = kind.files();
        let (Some(certificate), Some(key)) = (read(&dir.join(public))?, read(&dir.join(private))?) else {
            return Ok(None);
        };
        let pem = CertifiedKey { certificate, key };
        let (validity, origin) = certificate::examine(&pem)
            .map_err(|source| PkiError::Unusable { path: dir.join(public), source })?;
        Ok(Some(StoredCa { kind, pem, validity, origin }))
    }

    /// False if only the CA's issuer can renew it.
    pub fn is_renewable(&self) -> bool {
        self.origin != Origin::Restricted
    }

    /// Returns the expiry time that the CA would have after a renewal. A renewal adds a multiple of `lifetime`. If no renewal is due,
    /// returns the current expiry time.
    pub fn next_end(&self, lifetime: Duration, now: OffsetDateTime) -> OffsetDateTime {
        let missing = now + ENDS_SOON.min(lifetime / 2) - self.validity.end;
        let lifetimes = (missing / lifetime).ceil().max(0.0);
        self.validity.end + lifetime * lifetimes as u32
    }

    /// True if the CA was made while the clock was ahead, and `backdate` can repair that.
    fn is_premature(&self, now: OffsetDateTime) -> bool {
        self.origin == Origin::K0s && (MADE_AFTER..self.validity.start).contains(&now)
    }

    /// Replaces the first certificate of the CA's file. The components read it when k0s starts again.
    pub fn renew(&self, dir: &Path, validity: Validity) -> Result<(), PkiError> {
        let text = &self.pem.certificate;
        let old = text.split_inclusive(END_OF_CERTIFICATE).next().ok_or(CertificateError::NotACertificate)?;
        let new = certificate::with_validity(&self.pem, validity)?;
        let new = new.trim_end();
        // Update the journal too, because during a rotation every start writes the CA's file from the journal.
        Journal::replace_certificate(dir, self.kind, old, new)?;
        let text = text.replacen(old, new, 1);
        Ok(files::replace(&dir.join(self.kind.files().0), text.as_bytes(), Access::new(CERTIFICATE_MODE))?)
    }
}

fn premature(dir: &Path, now: OffsetDateTime) -> impl Iterator<Item = StoredCa> {
    // Skip a CA that cannot be read, because a later step of the start reports it.
    CAS.into_iter().filter_map(|kind| StoredCa::read(dir, kind).ok()?).filter(move |ca| ca.is_premature(now))
}

/// True if k0s has created a CA that is not valid yet, which `backdate` would repair.
pub fn has_premature(dir: &Path, now: OffsetDateTime) -> bool {
    premature(dir, now).next().is_some()
}

/// Repairs each CA that k0s created while the clock was ahead, by moving the start of its validity back. This does no harm in
/// the opposite case, in which the clock was right at the CA's creation and is behind now.
pub fn backdate(dir: &Path, now: OffsetDateTime) -> Result<(), PkiError> {
    for ca in premature(dir, now) {
        ca.renew(dir, Validity { start: MADE_AFTER, ..ca.validity })?;
        tracing::warn!(
            "the validity of {} began only at {}, which is in the future, so it was issued again with the same key; if this machine's clock is behind, correct the clock",
            ca.kind,
            certificate::shown(&ca.validity.start)
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::pki::certificate::tests::is_valid;
    use crate::pki::certificate::{Authority, LeafSpec, Subject};

    const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

    /// Two controllers with the same CA, and a certificate that it has signed.
    fn controllers(made: OffsetDateTime) -> ([tempfile::TempDir; 2], CertifiedKey) {
        let key = include_str!("testdata/pkcs1.key").to_owned();
        let ca = Authority::create("kubernetes-ca", key.clone(), YEAR, made).unwrap();
        let subject = Subject { common_name: "user".to_owned(), organization: None };
        let leaf = ca.issue(&LeafSpec { subject, names: [].into(), lifetime: YEAR }, key, made).unwrap();
        let dirs = [(); 2].map(|()| {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join("ca.crt"), &ca.pem.certificate).unwrap();
            fs::write(dir.path().join("ca.key"), &ca.pem.key).unwrap();
            dir
        });
        (dirs, leaf)
    }

    fn stored(dir: &tempfile::TempDir) -> StoredCa {
        StoredCa::read(dir.path(), Key::Cluster).unwrap().unwrap()
    }

    #[test]
    fn controllers_that_renew_on_different_days_get_the_same_certificate() {
        let (dirs, leaf) = controllers(MADE_AFTER);
        assert_eq!(stored(&dirs[0]).next_end(YEAR, MADE_AFTER), MADE_AFTER + YEAR);
        for (dir, now) in dirs.iter().zip([MADE_AFTER + YEAR * 2, MADE_AFTER + YEAR * 9 / 4]) {
            let ca = stored(dir);
            ca.renew(dir.path(), Validity { end: ca.next_end(YEAR, now), ..ca.validity }).unwrap();
            Authority::load(stored(dir).pem, now).unwrap();
            assert_eq!(stored(dir).next_end(YEAR, now), MADE_AFTER + YEAR * 3);
        }
        assert_eq!(stored(&dirs[0]).pem, stored(&dirs[1]).pem);
        assert!(is_valid(&leaf, &stored(&dirs[0]).pem));
    }

    #[test]
    fn the_users_own_ca_is_never_changed_without_a_command() {
        let ([dir, _], _) = controllers(MADE_AFTER);
        let own =
            Authority::create("Our Company", stored(&dir).pem.key, YEAR, MADE_AFTER + YEAR * 2).unwrap();
        fs::write(dir.path().join("ca.crt"), &own.pem.certificate).unwrap();
        backdate(dir.path(), MADE_AFTER + YEAR).unwrap();
        assert_eq!(stored(&dir).pem, own.pem);
        assert!(stored(&dir).is_renewable());
    }

    #[test]
    fn a_ca_from_the_future_is_backdated_unless_the_clock_is_clearly_wrong() {
        let ([dir, _], leaf) = controllers(MADE_AFTER + YEAR * 2);
        assert!(!has_premature(dir.path(), MADE_AFTER - YEAR));
        let now = MADE_AFTER + YEAR;
        backdate(dir.path(), now).unwrap();
        assert_eq!(Authority::load(stored(&dir).pem, now).unwrap().not_after(), MADE_AFTER + YEAR * 3);
        assert!(is_valid(&leaf, &stored(&dir).pem) && !has_premature(dir.path(), now));
    }
}
