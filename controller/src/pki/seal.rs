//! Encrypts a document for the datastore, with a key that only the controllers' disks have.
//!
//! A sealed document is the name of its format, a nonce, and its JSON under AES-256-GCM.

use std::io;
use std::path::PathBuf;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub struct Seal {
    pub format: &'static [u8],
    pub secret: [u8; 32],
}

impl Seal {
    /// Derives the encryption key as the HMAC of `format`, with the private keys in `files` as the HMAC key.
    pub fn derived(format: &'static [u8], files: &[PathBuf]) -> io::Result<Seal> {
        let mut keys = Vec::new();
        for file in files {
            let unreadable = |_| io::Error::other(format!("cannot read the key in {}", file.display()));
            keys.extend(PrivateKeyDer::from_pem_file(file).map_err(unreadable)?.secret_der());
        }
        let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &keys), format);
        Ok(Seal { format, secret: derived.as_ref().try_into().expect("SHA-256 has 32 bytes") })
    }

    pub fn close(&self, document: &impl Serialize) -> io::Result<Vec<u8>> {
        let nonce = rand::random::<[u8; NONCE_LEN]>();
        let mut text = serde_json::to_vec(document)?;
        self.key()
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut text)
            .map_err(io::Error::other)?;
        Ok([self.format, &nonce, &text].concat())
    }

    /// Decrypts a document. Returns `None` if it was sealed with another key, or was changed.
    pub fn open<T: DeserializeOwned>(&self, sealed: &[u8]) -> Option<T> {
        let (nonce, text) = sealed.strip_prefix(self.format)?.split_first_chunk()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let mut text = text.to_vec();
        serde_json::from_slice(self.key().open_in_place(nonce, Aad::empty(), &mut text).ok()?).ok()
    }

    fn key(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &self.secret).expect("both have 32 bytes"))
    }
}
