//! This controller's copy of the keyring: kube-apiserver's encryption configuration file, and `pki/encryption.revision`, which
//! holds the revision that the file was written from.
//!
//! Invariant: the file is never overwritten while it holds the last copy of a key that is needed. If the datastore was set back
//! to an earlier state, the file's keys are first added to the keyring.

use std::collections::BTreeSet;
use std::{fs, io};

use worker::host::causes::with_causes;
use worker::host::files::{self, Access, Owner};

use super::{Keyring, KeyringStore};
use crate::plan::encryption_file;

const REVISION_FILE: &str = "encryption.revision";

/// The state of this controller's kube-apiserver.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ApiServer {
    /// The API server may encrypt with the file's write key at any moment.
    Running,
    Stopped,
}

impl KeyringStore {
    /// Writes the keyring to the file and returns the keyring, or `None` if the cluster has no keyring.
    pub async fn update_file(&self, server: ApiServer, owner: Option<Owner>) -> io::Result<Option<Keyring>> {
        loop {
            let (mut keyring, revision) = self.read().await?.unwrap_or_default();
            if self.regain_keys(&mut keyring, revision, server).await? {
                if self.replace(revision, &keyring).await? {
                    tracing::warn!(
                        "the datastore had lost encryption keys of Secrets, and has recovered them from this controller's file"
                    );
                }
            } else if revision == 0 {
                return Ok(None);
            } else {
                return self.write_file(&keyring, revision, owner).map(|()| Some(keyring));
            }
        }
    }

    /// Adds the keys that only the file has, unless a rotation has dropped them. Returns true if the keyring has changed.
    async fn regain_keys(&self, keyring: &mut Keyring, revision: i64, server: ApiServer) -> io::Result<bool> {
        let text = match fs::read_to_string(encryption_file(&self.paths)) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData) => {
                String::new()
            }
            read => read?,
        };
        let Some(own) = Keyring::of_configuration(&text) else { return Ok(false) };
        let noted =
            fs::read_to_string(self.paths.pki(REVISION_FILE)).ok().and_then(|text| text.parse::<i64>().ok());
        if revision == 0 || noted > Some(revision) {
            // A new cluster takes no keys from the file, because the cluster may have been given the `pki` of an old cluster.
            return Ok(!self.is_new_cluster().await? && keyring.catch_up_with(&own));
        }
        // The keyring may have been reverted to an earlier state and then changed again. So only the Secrets show whether a key is needed.
        let mut missing = own.keys;
        missing.retain(|key| !keyring.has(&key.name));
        if !missing.is_empty() {
            let mut needed = BTreeSet::from_iter(own.writer.filter(|_| server == ApiServer::Running));
            self.secrets(|_, key| needed.extend(key.map(str::to_owned))).await?;
            missing.retain(|key| needed.contains(&key.name));
        }
        Ok(keyring.lend(missing))
    }

    fn write_file(&self, keyring: &Keyring, revision: i64, owner: Option<Owner>) -> io::Result<()> {
        let access = Access::owned_by(0o600, owner);
        files::ensure(&encryption_file(&self.paths), keyring.configuration().as_bytes(), access)
            .map_err(|error| io::Error::other(with_causes(&error)))?;
        // A failure here is only a warning, because the API server must start even on a full disk.
        let note = revision.to_string();
        if let Err(error) = files::ensure(&self.paths.pki(REVISION_FILE), note.as_bytes(), Access::new(0o600))
        {
            tracing::warn!("{}", with_causes(&error));
        }
        Ok(())
    }
}
