//! The keys that all controllers of a cluster share: the cluster's CA, the front-proxy CA, the service-account key, and the CA
//! that signs the certificates of datastore members. Together they are called the *authorities*.
//!
//! Invariant: only the first controller creates these keys. A controller that joins imports them. It never creates one by
//! itself, not even after an import that was interrupted. This module never replaces them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use time::OffsetDateTime;
use worker::host::files::{self, Access, FileError};

use super::certificate::{self, Authority, CertifiedKey};
use super::{CERTIFICATE_MODE, DIRECTORY_MODE, PairFiles, PairOwners, PkiError, Request, SECRET_MODE, read};
use crate::config::release;
use crate::os::accounts::{Account, Accounts};

/// A file that marks a PKI directory whose CAs and service-account key came from another controller.
pub const IMPORTED: &str = ".imported";

struct AuthorityFile {
    name: &'static str,
    common_name: &'static str,
    key_owner: Account,
}

/// kube-controller-manager signs with this key, and runs as kube-apiserver's user.
const CLUSTER_CA: AuthorityFile =
    AuthorityFile { name: "ca", common_name: "kubernetes-ca", key_owner: Account::KubeApiserver };
const FRONT_PROXY_CA: AuthorityFile = AuthorityFile {
    name: "front-proxy-ca",
    common_name: "kubernetes-front-proxy-ca",
    key_owner: Account::Root,
};

/// Signs only the certificates of the datastore's members. It has upstream's file name, which backups and users expect.
const DATASTORE_CA: AuthorityFile =
    AuthorityFile { name: "etcd/ca", common_name: "etcd-ca", key_owner: Account::Root };
const DATASTORE_DIRECTORY: &str = "etcd";
const DATASTORE_DIRECTORY_MODE: u32 = 0o711;

const SERVICE_ACCOUNT_KEY: &str = "sa.key";
const SERVICE_ACCOUNT_PUBLIC_KEY: &str = "sa.pub";

/// The names of the shared keys' files at the top of `pki`, without their extensions.
pub const NAMES: [&str; 3] = [CLUSTER_CA.name, FRONT_PROXY_CA.name, "sa"];

/// Says where this controller gets the CAs and the service-account key, if it does not have them yet.
#[derive(Debug)]
pub enum Authorities {
    /// Create the authorities, because this is the first controller of its cluster.
    Create,
    /// Import the authorities of the cluster that this controller joins.
    Import(Box<Bundle>),
}

/// Everything that a joining controller needs to sign for the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bundle {
    pub ca: CertifiedKey,
    pub front_proxy_ca: CertifiedKey,
    /// Here `certificate` holds the public key. It may also hold older public keys, so that their tokens stay valid.
    pub service_account: CertifiedKey,
    /// `None` if the cluster's datastore has no members that talk to each other.
    pub datastore_ca: Option<CertifiedKey>,
}

/// The CAs, ready to sign.
pub struct Signers {
    pub cluster: Authority,
    pub front_proxy: Authority,
    pub datastore: Option<Authority>,
}

impl Authorities {
    /// Creates or imports the authorities that the directory lacks, and loads the CAs.
    pub fn establish(&self, dir: &Path, request: &Request, now: OffsetDateTime) -> Result<Signers, PkiError> {
        let accounts = &request.accounts;
        let root = accounts.owner(Account::Root);
        files::ensure_directory(dir, Access::owned_by(DIRECTORY_MODE, root))?;
        if request.peer.is_some() {
            let access = Access::owned_by(DATASTORE_DIRECTORY_MODE, root);
            files::ensure_directory(&dir.join(DATASTORE_DIRECTORY), access)?;
        }
        match self {
            Authorities::Create => create_keys(dir, request, now)?,
            Authorities::Import(bundle) => bundle.write(dir)?,
        }
        super::renewal::backdate(dir, now)?;
        let signers = Signers {
            cluster: CLUSTER_CA.complete(dir, request, now)?,
            front_proxy: FRONT_PROXY_CA.complete(dir, request, now)?,
            datastore: request.peer.as_ref().map(|_| DATASTORE_CA.complete(dir, request, now)).transpose()?,
        };
        complete_service_account(dir, accounts)?;
        Ok(signers)
    }
}

/// Creates the missing keys. Their certificates are made in a later step, which also handles keys from an interrupted start.
fn create_keys(dir: &Path, request: &Request, now: OffsetDateTime) -> Result<(), PkiError> {
    let mut missing: Vec<PathBuf> = Vec::new();
    let of_datastore = request.peer.as_ref().map(|_| &DATASTORE_CA);
    for authority in [&CLUSTER_CA, &FRONT_PROXY_CA].into_iter().chain(of_datastore) {
        let PairFiles { certificate, key } = PairFiles::new(dir, authority.name);
        match (certificate.exists(), key.exists()) {
            (true, false) => return Err(PkiError::AuthorityWithoutKey { certificate, key }),
            (false, false) => missing.push(key),
            (_, true) => {}
        }
    }
    missing.extend(Some(dir.join(SERVICE_ACCOUNT_KEY)).filter(|key| !key.exists()));
    if missing.is_empty() {
        return Ok(());
    }
    if dir.join(IMPORTED).exists() {
        return Err(PkiError::AuthorityNotImported { path: missing.remove(0) });
    }
    check_clock(now)?;
    for (path, key) in missing.iter().zip(certificate::generate_keys(missing.len())?) {
        files::replace(path, key.serialize_pem().as_bytes(), Access::new(SECRET_MODE))?;
        tracing::info!("created {}", path.display());
    }
    Ok(())
}

/// Checks that the clock is set. A machine without a clock battery starts in 1970, and a CA that is created with that date would
/// be expired as soon as the clock is corrected.
fn check_clock(now: OffsetDateTime) -> Result<(), PkiError> {
    if now < release::MADE_AFTER {
        return Err(PkiError::ClockBehind { now });
    }
    Ok(())
}

impl AuthorityFile {
    fn lifetime(&self, request: &Request) -> Duration {
        match &request.peer {
            Some(peer) if self.name == DATASTORE_CA.name => peer.authority_lifetime,
            _ => request.authority_lifetime,
        }
    }

    /// Reads the CA, makes its certificate if only the key exists, and sets the owner and mode of both files.
    fn complete(&self, dir: &Path, request: &Request, now: OffsetDateTime) -> Result<Authority, PkiError> {
        let files = PairFiles::new(dir, self.name);
        let unusable = |path: &Path| {
            let path = path.to_owned();
            move |source| PkiError::Unusable { path, source }
        };
        let key =
            read(&files.key)?.ok_or_else(|| PkiError::AuthorityNotImported { path: files.key.clone() })?;
        let authority = match read(&files.certificate)? {
            Some(certificate) => Authority::load(CertifiedKey { certificate, key }, now)
                .map_err(|error| files.unusable(error))?,
            None if dir.join(IMPORTED).exists() => {
                return Err(PkiError::AuthorityNotImported { path: files.certificate });
            }
            None => {
                check_clock(now)?;
                tracing::info!("created the CA {}", files.certificate.display());
                Authority::create(self.common_name, key, self.lifetime(request), now)
                    .map_err(unusable(&files.key))?
            }
        };
        let owners = PairOwners { key: self.key_owner, certificate: Account::Root };
        files.write(&authority.pem, &request.accounts, owners)?;
        Ok(authority)
    }
}

/// Sets the owner and mode of the service-account key, and writes its public key.
fn complete_service_account(dir: &Path, accounts: &Accounts) -> Result<(), PkiError> {
    let owner = accounts.owner(Account::KubeApiserver);
    let path = dir.join(SERVICE_ACCOUNT_KEY);
    let pem = read(&path)?.ok_or_else(|| PkiError::AuthorityNotImported { path: path.clone() })?;
    let key =
        certificate::read_key(&pem).map_err(|source| PkiError::Unusable { path: path.clone(), source })?;
    files::set_access(&path, Access::owned_by(SECRET_MODE, owner))?;

    let public = key.public_key_pem();
    let public_path = dir.join(SERVICE_ACCOUNT_PUBLIC_KEY);
    let access = Access::owned_by(CERTIFICATE_MODE, owner);
    match read(&public_path)? {
        // Keep the file if it has the current public key. It may also hold older keys, whose tokens must stay valid.
        Some(found) if without_blanks(&found).contains(&without_blanks(&public)) => {
            files::set_access(&public_path, access)?;
        }
        _ => files::replace(&public_path, public.as_bytes(), access)?,
    }
    Ok(())
}

fn without_blanks(text: &str) -> String {
    text.split_whitespace().collect()
}

/// Lists the reasons why a directory is not a complete set of a cluster's keys. Files are named by their paths in a backup.
pub fn problems(dir: &Path) -> Vec<String> {
    let mut problems = Vec::new();
    let mut text = |name: &str| {
        let text = std::fs::read_to_string(dir.join(name));
        let problem = |error: &std::io::Error| match error.kind() {
            std::io::ErrorKind::NotFound => format!("pki/{name} is missing"),
            _ => format!("pki/{name} cannot be read: {error}"),
        };
        text.inspect_err(|error| problems.push(problem(error))).ok()
    };
    let of_datastore = has_datastore_authority(dir).then_some(&DATASTORE_CA);
    let pairs: Vec<_> = [&CLUSTER_CA, &FRONT_PROXY_CA]
        .into_iter()
        .chain(of_datastore)
        .map(|AuthorityFile { name, .. }| (name, text(&format!("{name}.crt")), text(&format!("{name}.key"))))
        .collect();
    let account_key = text(SERVICE_ACCOUNT_KEY);
    let account_public = text(SERVICE_ACCOUNT_PUBLIC_KEY);
    for (name, certificate, key) in pairs {
        if let (Some(certificate), Some(key)) = (certificate, key)
            && let Err(error) = certificate::read_authority(&CertifiedKey { certificate, key })
        {
            problems.push(format!("pki/{name}.crt with pki/{name}.key cannot be used: {error}"));
        }
    }
    match (account_key.as_deref().map(certificate::read_key), account_public) {
        (Some(Err(_)), _) => problems.push(format!("pki/{SERVICE_ACCOUNT_KEY} is not a usable private key")),
        (Some(Ok(key)), Some(public))
            if !without_blanks(&public).contains(&without_blanks(&key.public_key_pem())) =>
        {
            problems.push(format!(
                "pki/{SERVICE_ACCOUNT_KEY} does not belong to pki/{SERVICE_ACCOUNT_PUBLIC_KEY}"
            ));
        }
        _ => {}
    }
    problems
}

/// Checks a CA that the user or an earlier start has put into `dir`. Only reads.
pub fn check_existing(dir: &Path) -> Result<(), PkiError> {
    let files = PairFiles::new(dir, CLUSTER_CA.name);
    match (read(&files.certificate)?, read(&files.key)?) {
        // Accept a CA that k0s created while the clock was ahead, because k0s repairs such a CA at startup.
        _ if super::renewal::has_premature(dir, OffsetDateTime::now_utc()) => Ok(()),
        (Some(certificate), Some(key)) => {
            Authority::load(CertifiedKey { certificate, key }, OffsetDateTime::now_utc())
                .map(drop)
                .map_err(|error| files.unusable(error))
        }
        (Some(_), None) if !are_imported(dir) => {
            Err(PkiError::AuthorityWithoutKey { certificate: files.certificate, key: files.key })
        }
        _ => Ok(()),
    }
}

/// True if the certificate or the key of the CA for datastore members exists. A cluster that never ran on raft has neither.
pub fn has_datastore_authority(dir: &Path) -> bool {
    let PairFiles { certificate, key } = PairFiles::new(dir, DATASTORE_CA.name);
    certificate.exists() || key.exists()
}

/// Returns true if the directory is marked to use the CAs of another controller. Those CAs may not have arrived yet.
pub fn are_imported(dir: &Path) -> bool {
    dir.join(IMPORTED).exists()
}

/// Marks the directory to use the CAs and the service-account key of another controller. From then on, k0s creates none of them here.
pub fn mark_imported(dir: &Path) -> Result<(), FileError> {
    files::ensure_directory(dir, Access::new(DIRECTORY_MODE))?;
    // Leave a directory with its own CA unmarked, so that the import of another cluster's CA is refused later.
    match dir.join(CLUSTER_CA.name).with_extension("key").exists() {
        true => Ok(()),
        false => files::ensure(&dir.join(IMPORTED), b"", Access::new(CERTIFICATE_MODE)),
    }
}

impl Bundle {
    /// Reads the authorities of this controller, to send them to a controller that joins.
    pub fn read(dir: &Path) -> Result<Bundle, PkiError> {
        let pair = |certificate: PathBuf, key: PathBuf| match (read(&certificate)?, read(&key)?) {
            (Some(certificate), Some(key)) => Ok(CertifiedKey { certificate, key }),
            _ => Err(PkiError::NoAuthority { certificate, key }),
        };
        let authority = |name| {
            let PairFiles { certificate, key } = PairFiles::new(dir, name);
            pair(certificate, key)
        };
        Ok(Bundle {
            ca: authority(CLUSTER_CA.name)?,
            front_proxy_ca: authority(FRONT_PROXY_CA.name)?,
            service_account: pair(dir.join(SERVICE_ACCOUNT_PUBLIC_KEY), dir.join(SERVICE_ACCOUNT_KEY))?,
            datastore_ca: match dir.join(DATASTORE_DIRECTORY).exists() {
                true => Some(authority(DATASTORE_CA.name)?),
                false => None,
            },
        })
    }

    /// Writes the marker file first, so that a start after an interrupted import does not create the missing authorities.
    ///
    /// # Errors
    /// If the directory has the CA of another cluster that this machine founded.
    fn write(&self, dir: &Path) -> Result<(), PkiError> {
        let PairFiles { certificate, .. } = PairFiles::new(dir, CLUSTER_CA.name);
        let is_other = read(&certificate)?.is_some_and(|found| found != self.ca.certificate);
        if is_other && !dir.join(IMPORTED).exists() {
            return Err(PkiError::OtherAuthority { path: certificate });
        }
        files::ensure(&dir.join(IMPORTED), b"", Access::new(CERTIFICATE_MODE))?;
        let of_datastore = self.datastore_ca.as_ref().map(|pair| (DATASTORE_CA.name, pair));
        let own = [(CLUSTER_CA.name, &self.ca), (FRONT_PROXY_CA.name, &self.front_proxy_ca)];
        for (name, pair) in own.into_iter().chain(of_datastore) {
            let files = PairFiles::new(dir, name);
            files::replace(&files.key, pair.key.as_bytes(), Access::new(SECRET_MODE))?;
            files::replace(&files.certificate, pair.certificate.as_bytes(), Access::new(CERTIFICATE_MODE))?;
        }
        let CertifiedKey { certificate, key } = &self.service_account;
        files::replace(&dir.join(SERVICE_ACCOUNT_KEY), key.as_bytes(), Access::new(SECRET_MODE))?;
        let public = dir.join(SERVICE_ACCOUNT_PUBLIC_KEY);
        Ok(files::replace(&public, certificate.as_bytes(), Access::new(CERTIFICATE_MODE))?)
    }
}
