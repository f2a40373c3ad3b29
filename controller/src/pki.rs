//! The cluster's certificates, keys and kubeconfigs below `<data>/pki`.
//!
//! ```text
//! authorities: ca, front-proxy-ca, sa, etcd/ca    created once, or imported when the controller joins; `journal` replaces them
//!      └─► leaves: server, admin, ...            issued at every start and again while running, with the kubeconfigs that embed them
//! ```
//! Invariant: every file is replaced atomically, and a key is written before its certificate, so that a start can complete the
//! work of an interrupted start. Files that a user put there (a CA, a service-account key) are used until a rotation.
//! This module starts nothing and reads no configuration.

pub mod authorities;
pub mod certificate;
pub(crate) mod journal;
pub mod leaves;
pub(crate) mod member;
pub mod names;
pub(crate) mod renewal;
pub(crate) mod seal;
pub(crate) mod succession;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use time::OffsetDateTime;
use worker::host::files::{self, Access, FileError};

use crate::os::accounts::{Account, Accounts};
use certificate::{CertificateError, CertifiedKey};
use names::Name;

pub use authorities::{Authorities, Bundle};
pub use leaves::{Issued, issue_client};

const DIRECTORY_MODE: u32 = 0o751;
const CERTIFICATE_MODE: u32 = 0o644;
/// The file mode of private keys, and of kubeconfigs because they contain a private key.
const SECRET_MODE: u32 = 0o600;

/// Properties of this node's certificates.
#[derive(Debug, Clone)]
pub struct Request {
    /// Names and addresses of the API server.
    pub server_names: BTreeSet<Name>,
    pub authority_lifetime: Duration,
    pub leaf_lifetime: Duration,
    pub accounts: Accounts,
    /// The API server's URL for this node's own components.
    pub local_api_url: String,
    /// `None` if the datastore has no members that talk to each other.
    pub peer: Option<PeerRequest>,
    /// True if this node serves the join API, which has a certificate of its own.
    pub serves_join_api: bool,
}

/// Properties of the certificates by which the datastore's members recognise each other. A separate CA signs these certificates.
#[derive(Debug, Clone)]
pub struct PeerRequest {
    /// Address at which the other members reach this one.
    pub address: String,
    pub authority_lifetime: Duration,
    pub leaf_lifetime: Duration,
}

#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{path} cannot be used")]
    Unusable { path: PathBuf, source: CertificateError },
    #[error(
        "found {certificate} but not its key {key}: copy the key from another controller or from a backup. Only if no copy exists, follow \
         \"Replace a lost CA\" in the manual, because all controllers need the same new CA"
    )]
    AuthorityWithoutKey { certificate: PathBuf, key: PathBuf },
    #[error(
        "{path} is missing: this controller has joined a cluster and must have that cluster's keys; join again, or copy the file \
         from another controller"
    )]
    AuthorityNotImported { path: PathBuf },
    #[error(
        "{certificate} and {key} do not both exist: check --data-dir, or copy the missing file from another controller or from a backup"
    )]
    NoAuthority { certificate: PathBuf, key: PathBuf },
    #[error(
        "this machine's clock says {now}, which is before this release of k0s was made. A CA that is created now would not be valid \
         once the clock is right. Set the clock, or wait until it is synchronised, and start k0s again"
    )]
    ClockBehind { now: OffsetDateTime },
    #[error(
        "{path} belongs to another cluster, not to the cluster that this controller is joining. If this machine's old cluster is not needed any \
         more, empty the data directory and start again"
    )]
    OtherAuthority { path: PathBuf },
    #[error("the name {name:?} cannot be used for a client certificate: {reason}")]
    UserName { name: String, reason: &'static str },
    #[error("cannot create certificates")]
    Generate(#[from] CertificateError),
}

/// Files of a certificate and its key.
struct PairFiles {
    certificate: PathBuf,
    key: PathBuf,
}

impl PairFiles {
    fn new(dir: &Path, name: &str) -> PairFiles {
        PairFiles { certificate: dir.join(format!("{name}.crt")), key: dir.join(format!("{name}.key")) }
    }

    /// Builds an error that names the damaged file, which is either the key or the certificate.
    fn unusable(&self, source: CertificateError) -> PkiError {
        let is_of_key = matches!(source, CertificateError::NotAKey(_) | CertificateError::UnusableKey(_));
        PkiError::Unusable { path: if is_of_key { &self.key } else { &self.certificate }.clone(), source }
    }

    /// Writes the key before the certificate, because after a crash the next start can make a missing certificate from the key.
    fn write(&self, pair: &CertifiedKey, accounts: &Accounts, owners: PairOwners) -> Result<(), FileError> {
        let key = Access::owned_by(SECRET_MODE, accounts.owner(owners.key));
        files::ensure(&self.key, pair.key.as_bytes(), key)?;
        let certificate = Access::owned_by(CERTIFICATE_MODE, accounts.owner(owners.certificate));
        files::ensure(&self.certificate, pair.certificate.as_bytes(), certificate)
    }
}

#[derive(Clone, Copy)]
struct PairOwners {
    key: Account,
    certificate: Account,
}

/// The text of a file, or `None` if it does not exist. Invalid UTF-8 is converted lossily, and the PEM parser rejects it later.
fn read(path: &Path) -> Result<Option<String>, FileError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(FileError::on("read", path)(error)),
    }
}

#[cfg(test)]
mod tests;
