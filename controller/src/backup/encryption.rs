//! Encrypts backups to public keys, in the format of `age`.

use std::io::{self, Read, Write};
use std::path::PathBuf;

use age::{DecryptError, Decryptor, Identity, IdentityFile};

use crate::config::recipients::encryptor;

const MAGIC: &[u8] = b"age-encryption.org/";

/// Calls `write` with a writer that encrypts to `keys` and writes to `out`. Without keys, the output is not encrypted.
pub fn write<T>(
    out: &mut dyn Write,
    keys: &[String],
    write: impl FnOnce(&mut dyn Write) -> io::Result<T>,
) -> io::Result<T> {
    if keys.is_empty() {
        return write(out);
    }
    let encryptor = encryptor(keys).map_err(io::Error::other)?;
    let mut encrypted = encryptor.wrap_output(out)?;
    let written = write(&mut encrypted)?;
    encrypted.finish().map(|_| written)
}

/// The private keys that decrypt backups.
pub struct Identities {
    keys: Vec<Box<dyn Identity + Send + Sync>>,
    /// Accepting unencrypted files is a risk: anyone who can write to the target could add an archive with their own CA and manifests.
    accepts_clear_text: bool,
}

impl Identities {
    pub fn read(files: &[PathBuf], accepts_clear_text: bool) -> io::Result<Identities> {
        let mut all = Vec::new();
        for file in files {
            let failed = |reason: String| {
                io::Error::other(format!("--identity: cannot use {}: {reason}", file.display()))
            };
            if file.to_string_lossy().starts_with("AGE-SECRET-KEY") {
                return Err(io::Error::other("--identity takes the path of a key file, not the key itself"));
            }
            let bytes = std::fs::read(file).map_err(|error| failed(error.to_string()))?;
            let text = worker::host::text::decode(&bytes).unwrap_or_default();
            let keys =
                IdentityFile::from_buffer(text.as_bytes()).ok().and_then(|keys| keys.into_identities().ok());
            all.extend(
                keys.filter(|keys| !keys.is_empty())
                    .ok_or_else(|| failed("it is not a key file from age-keygen".to_owned()))?,
            );
        }
        Ok(Identities { accepts_clear_text: accepts_clear_text || all.is_empty(), keys: all })
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Returns a reader of the file's content, which decrypts it if it is encrypted.
    pub fn open<'a>(&self, mut file: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
        let mut head = Vec::new();
        file.by_ref().take(MAGIC.len() as u64).read_to_end(&mut head)?;
        let is_encrypted = head == MAGIC;
        let file = io::Cursor::new(head).chain(file);
        let refused = |reason: &str| Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
        if !is_encrypted {
            return match self.accepts_clear_text {
                true => Ok(Box::new(file)),
                false => refused(
                    "the file is not encrypted, although --identity is given: if you trust the file, add --allow-unencrypted",
                ),
            };
        }
        match Decryptor::new(file)
            .and_then(|file| file.decrypt(self.keys.iter().map(|key| &**key as &dyn Identity)))
        {
            Ok(content) => Ok(Box::new(content)),
            Err(DecryptError::NoMatchingKeys) if self.keys.is_empty() => refused(
                "the backup is encrypted: use --identity to name the file that contains the private key",
            ),
            Err(DecryptError::NoMatchingKeys) => refused(
                "none of the keys in --identity can decrypt the backup. Add the private key that matches spec.backup.encryptTo, as it \
                 was set at the time of the backup",
            ),
            Err(DecryptError::Io(error)) => Err(error),
            Err(_) => Err(io::Error::new(io::ErrorKind::InvalidData, "its encryption is damaged")),
        }
    }
}
