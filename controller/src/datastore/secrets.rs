//! Encryption of Secrets in the datastore.
//!
//! The cluster's [`Keyring`] is stored in the datastore, encrypted with a key (the *seal*) that every controller and every backup
//! has. So a controller that joins, restarts or is restored to any point in time finds the keys that match its data. Each
//! controller writes the keys to a file that its API server reloads, and records in the datastore when that has happened.
//!
//! Invariant: no API server writes with a key before all running API servers can read with it, and no key is dropped while a
//! Secret needs it. Any controller may take the next step of a rotation. A step replaces the keyring only if nobody else has
//! changed it in the meantime.

mod file;
mod keyring;
mod seals;
#[cfg(test)]
mod tests;

use std::io;
use std::time::Duration;

use worker::host::files::Owner;
use worker::host::paths::Paths;
use worker::status::problems::{Reporter, Severity};

use crate::datastore::client::Client;
use crate::pki::seal::Seal;
use crate::plan::encryption_file;
pub use file::ApiServer;
pub use keyring::{Keyring, key_name};
pub use seals::{SEAL_FILE, Seals};

/// Key of the keyring in the datastore.
pub const KEYRING: &str = "/k0s/secrets-encryption";
pub const SUBJECT: &str = "encryption of Secrets";
const SECRETS: &str = "/registry/secrets/";
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Access to the keyring in the datastore of this machine's controller.
pub struct KeyringStore {
    pub datastore: Client,
    paths: Paths,
}

impl KeyringStore {
    pub fn of(paths: &Paths) -> io::Result<KeyringStore> {
        Ok(KeyringStore { datastore: Client::of(&paths.datastore_socket())?, paths: paths.clone() })
    }

    /// Returns the keyring, if there is one, with the revision of its last change.
    pub async fn read(&self) -> io::Result<Option<(Keyring, i64)>> {
        let Some(stored) = self.datastore.get(KEYRING).await? else { return Ok(None) };
        Ok(Some((self.seals()?.open(&stored.value)?.0, stored.mod_revision)))
    }

    /// Stores the keyring. Returns false, and stores nothing, if the stored keyring was changed after `revision`.
    pub async fn replace(&self, revision: i64, keyring: &Keyring) -> io::Result<bool> {
        let sealed = self.seal_in_use(&self.seals()?).await?.close(keyring)?;
        self.datastore.replace(KEYRING, revision, sealed).await
    }

    /// Saves the seal (the key that encrypts the keyring) to a file, so that this controller can decrypt the keyring even after
    /// `sa.key` is replaced.
    pub async fn keep_seal(&self) -> io::Result<()> {
        let seals = self.seals()?;
        seals.keep(self.seal_in_use(&seals).await?)
    }

    /// Re-encrypts the keyring with a key (seal) that is derived from the current `sa.key`. Every running controller must have
    /// that `sa.key`.
    pub async fn seal_anew(&self) -> io::Result<()> {
        let Some((keyring, revision)) = self.read().await? else { return Ok(()) };
        let is_written =
            self.datastore.replace(KEYRING, revision, self.seals()?.derived.close(&keyring)?).await?;
        is_written.then_some(()).ok_or_else(|| {
            io::Error::other("another process changed the encryption keys of the Secrets at the same moment")
        })
    }

    async fn seal_in_use<'a>(&self, seals: &'a Seals) -> io::Result<&'a Seal> {
        match self.datastore.get(KEYRING).await? {
            Some(stored) => Ok(seals.open(&stored.value)?.1),
            None => Ok(&seals.derived),
        }
    }

    /// Calls `visit` with `namespace/name` of each Secret, and the key that it is encrypted with.
    pub async fn secrets(&self, mut visit: impl FnMut(&str, Option<&str>)) -> io::Result<()> {
        let mut page = self.datastore.page(SECRETS, None).await?;
        while let Some(last) = page.last() {
            for secret in &page {
                visit(&String::from_utf8_lossy(&secret.key[SECRETS.len()..]), key_name(&secret.value));
            }
            page = self.datastore.page(SECRETS, Some(last)).await?;
        }
        Ok(())
    }

    fn seals(&self) -> io::Result<Seals> {
        Seals::of(&self.paths.pki_dir())
    }

    async fn is_new_cluster(&self) -> io::Result<bool> {
        Ok(self.datastore.page("/registry/", None).await?.is_empty())
    }

    async fn try_prepare(&self, is_wanted: bool, is_alone: bool, owner: Option<Owner>) -> io::Result<bool> {
        loop {
            match self.update_file(ApiServer::Stopped, owner).await {
                Ok(Some(keyring)) => {
                    if is_wanted && keyring.wanted.is_none() {
                        tracing::warn!(
                            "spec.api.encryptSecrets has no effect after `k0s secrets-encrypt disable`: run `k0s secrets-encrypt rotate`, \
                             or remove the setting"
                        );
                    }
                    // Only warn, because the API server must start even on a full disk.
                    if let Err(error) = self.keep_seal().await {
                        tracing::warn!("cannot write pki/{SEAL_FILE}: {error}");
                    }
                    return Ok(true);
                }
                Ok(None) if !is_wanted => return Ok(false),
                Ok(None) => {
                    let mut keyring = Keyring::default();
                    keyring.rotate();
                    let is_new = self.is_new_cluster().await?;
                    if is_alone || is_new {
                        // Encrypt with the new key at once, because no other API server is running that would need the key first.
                        keyring.switch();
                        keyring.is_rewritten = is_new;
                    }
                    self.replace(0, &keyring).await?;
                }
                // The keyring cannot be opened, so start with the existing file. `rotation::secrets_keys` reports the error.
                Err(error)
                    if error.kind() == io::ErrorKind::InvalidData
                        && encryption_file(&self.paths).exists() =>
                {
                    return Ok(true);
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// Writes the encryption configuration for an API server that is about to start. Returns false if the cluster has no keyring and
/// `is_wanted` is false. `is_alone` means that no other controller can share the datastore.
pub async fn prepare(paths: &Paths, is_wanted: bool, is_alone: bool, owner: Option<Owner>) -> bool {
    let problem = Reporter::new(crate::plan::KUBE_APISERVER);
    loop {
        match async { KeyringStore::of(paths)?.try_prepare(is_wanted, is_alone, owner).await }.await {
            Ok(has_keyring) => return has_keyring,
            Err(error) => problem.report(Severity::NotReady, format!("cannot start yet: {error}"), ""),
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}
