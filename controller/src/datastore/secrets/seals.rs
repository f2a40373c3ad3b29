//! The seals: the keys that may decrypt the keyring.
//!
//! `pki/keyring.key` holds the seal that last opened the keyring, so that `sa.key` can be replaced. A new seal is always derived
//! from `sa.key`, as `+k0s.100` expects, so a controller can roll back to that release both before and after a rotation.
//! `pki/keyring.former` holds the previous seal, for a datastore that is set back to before the rotation.

use std::path::{Path, PathBuf};
use std::{fs, io};

use worker::host::files::{self, Access};

use super::keyring::Keyring;
use crate::pki::seal::Seal;

pub const SEAL_FILE: &str = "keyring.key";
const FORMER_FILE: &str = "keyring.former";
const FORMAT: &[u8] = b"k0s-keyring-1:";

pub struct Seals {
    pub derived: Seal,
    kept: Option<Seal>,
    former: Option<Seal>,
    pki_dir: PathBuf,
}

impl Seals {
    pub fn of(pki_dir: &Path) -> io::Result<Seals> {
        let read = |name: &str| {
            let text = fs::read(pki_dir.join(name)).ok()?;
            Some(Seal { format: FORMAT, secret: hex::decode(text.trim_ascii()).ok()?.try_into().ok()? })
        };
        let derived = Seal::derived(FORMAT, &[pki_dir.join("sa.key")])?;
        Ok(Seals { derived, kept: read(SEAL_FILE), former: read(FORMER_FILE), pki_dir: pki_dir.to_owned() })
    }

    /// Decrypts the keyring, and returns it together with the seal that has decrypted it.
    pub fn open(&self, sealed: &[u8]) -> io::Result<(Keyring, &Seal)> {
        let opened = self
            .kept
            .iter()
            .chain([&self.derived])
            .chain(&self.former)
            .find_map(|seal| Some((seal.open(sealed)?, seal)));
        let message = "pki/sa.key does not open the encryption keys of the Secrets, nor does pki/keyring.key: restore these files \
            as they were when the encryption keys were created";
        opened.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, message))
    }

    pub fn keep(&self, seal: &Seal) -> io::Result<()> {
        let write = |name: &str, seal: &Seal| {
            files::ensure(&self.pki_dir.join(name), hex::encode(seal.secret).as_bytes(), Access::new(0o600))
                .map_err(|error| error.source)
        };
        if let Some(kept) = self.kept.as_ref().filter(|kept| kept.secret != seal.secret) {
            write(FORMER_FILE, kept)?;
        }
        write(SEAL_FILE, seal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kept_seal_opens_the_keyring_after_sa_key_was_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let with_new_key = || {
            fs::write(dir.path().join("sa.key"), rcgen::KeyPair::generate().unwrap().serialize_pem())
                .unwrap();
            Seals::of(dir.path()).unwrap()
        };
        let first = with_new_key();
        let sealed = first.derived.close(&Keyring::default()).unwrap();
        assert!(with_new_key().open(&sealed).is_err());
        first.keep(&first.derived).unwrap();
        let second = with_new_key();
        assert!(second.open(&sealed).is_ok());
        second.keep(&second.derived).unwrap();
        assert!(with_new_key().open(&sealed).is_ok(), "the datastore may go back to it");
    }
}
