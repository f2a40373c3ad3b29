//! Makes the CA and the certificate for a datastore member. This is for a controller that did not start on k0s's own raft storage.

use std::path::Path;
use std::time::Duration;

use time::OffsetDateTime;
use worker::host::files::{self, Access};

use super::certificate::{self, Authority, CertifiedKey, LeafSpec, Subject};
use super::names::Name;
use super::{PairFiles, PairOwners, PeerRequest, PkiError, read};
use crate::config::{Etcd, GoDuration};
use crate::os::accounts::{Account, Accounts};

const CA: &str = "etcd/ca";

pub fn request(etcd: &Etcd) -> PeerRequest {
    PeerRequest {
        address: etcd.peer_address.clone(),
        authority_lifetime: lifetime(etcd.ca.expires_after),
        leaf_lifetime: lifetime(etcd.ca.certificates_expire_after),
    }
}

/// Returns this controller's CA for datastore members, or a new CA if it has none. Writes nothing.
pub fn authority(dir: &Path, etcd: &Etcd) -> Result<Authority, PkiError> {
    let files = PairFiles::new(dir, CA);
    let now = OffsetDateTime::now_utc();
    match (read(&files.certificate)?, read(&files.key)?) {
        (Some(certificate), Some(key)) => {
            Authority::load(CertifiedKey { certificate, key }, now).map_err(|error| files.unusable(error))
        }
        _ => Ok(Authority::create("etcd-ca", new_key()?, request(etcd).authority_lifetime, now)?),
    }
}

/// Issues a member certificate for the peer address and for the names in `further`.
pub fn issue(dir: &Path, etcd: &Etcd, further: &[&str]) -> Result<CertifiedKey, PkiError> {
    let PeerRequest { address, leaf_lifetime: lifetime, .. } = request(etcd);
    let names = further.iter().copied().chain([address.as_str()]).map(Name::parse).collect();
    let subject = Subject { common_name: address, organization: Some("etcd-peer".to_owned()) };
    Ok(authority(dir, etcd)?.issue(
        &LeafSpec { subject, names, lifetime },
        new_key()?,
        OffsetDateTime::now_utc(),
    )?)
}

/// Writes the CA of a new group, and this member's certificate.
pub fn install(dir: &Path, etcd: &Etcd, ca: &CertifiedKey, accounts: &Accounts) -> Result<(), PkiError> {
    let owners = PairOwners { key: Account::Root, certificate: Account::Root };
    files::ensure_directory(&dir.join("etcd"), Access::new(0o711))?;
    PairFiles::new(dir, CA).write(ca, accounts, owners)?;
    Ok(PairFiles::new(dir, "etcd/peer").write(&issue(dir, etcd, &[])?, accounts, owners)?)
}

fn new_key() -> Result<String, PkiError> {
    Ok(certificate::generate_keys(1)?.remove(0).serialize_pem())
}

pub fn lifetime(duration: GoDuration) -> Duration {
    duration.to_std().expect("the rules refuse a lifetime that is not positive")
}
