//! The client's side of the login plugins of MySQL and MariaDB: computes the messages that prove the password. It does no I/O.

use super::wire::unexpected;
use crate::backend::sql::address::settings::Mysql;
use crate::backend::sql::failure::Cause;
use aws_lc_rs::digest::{Algorithm, SHA1_FOR_LEGACY_USE_ONLY, SHA256, SHA512, digest};
use aws_lc_rs::rsa::{OAEP_SHA1_MGF1SHA1, OaepPublicEncryptingKey, PublicEncryptingKey};
use curve25519_dalek::scalar::clamp_integer;
use curve25519_dalek::{EdwardsPoint, Scalar};
use rustls_pki_types::SubjectPublicKeyInfoDer;
use rustls_pki_types::pem::PemObject;

/// Length of the nonce in all plugins except ed25519. A zero byte follows the nonce.
const NONCE_BYTES: usize = 20;
/// Messages of `caching_sha2_password`.
const WANTS_KEY: u8 = 2;
const WAS_CACHED: u8 = 3;
const NEEDS_PASSWORD: u8 = 4;
/// Message of `sha256_password`.
const SHA256_WANTS_KEY: u8 = 1;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Plugin {
    Native,
    CachingSha2,
    Sha256,
    Cleartext,
    Ed25519,
}

impl Plugin {
    pub fn name(self) -> &'static str {
        match self {
            Plugin::Native => "mysql_native_password",
            Plugin::CachingSha2 => "caching_sha2_password",
            Plugin::Sha256 => "sha256_password",
            Plugin::Cleartext => "mysql_clear_password",
            Plugin::Ed25519 => "client_ed25519",
        }
    }

    /// The plugin that a server asks for, if the endpoint allows it.
    pub fn named(name: &[u8], options: &Mysql) -> Result<Plugin, Cause> {
        let all = [Plugin::Native, Plugin::CachingSha2, Plugin::Sha256, Plugin::Cleartext, Plugin::Ed25519];
        let advice = match all.into_iter().find(|plugin| plugin.name().as_bytes() == name) {
            Some(Plugin::Cleartext) if !options.allows_cleartext => {
                "add allowCleartextPasswords=true to the endpoint, and use TLS"
            }
            Some(Plugin::Native) if options.refuses_native => "the endpoint has allowNativePasswords=false",
            Some(plugin) => return Ok(plugin),
            None if name == b"dialog" => "set pam_use_cleartext_plugin on the server",
            None => "that plugin is not supported, so give the database user a different plugin",
        };
        let name = String::from_utf8_lossy(name);
        Err(Cause::refused(format!("the server requires the login plugin {name}; {advice}")))
    }
}

pub struct Exchange<'a> {
    pub plugin: Plugin,
    pub nonce: Vec<u8>,
    pub password: &'a [u8],
    pub is_encrypted: bool,
    /// The connection is a Unix socket.
    pub is_local: bool,
}

impl Exchange<'_> {
    /// The plugin's first message.
    pub fn begin(&self) -> Vec<u8> {
        let (password, nonce) = (self.password, self.short_nonce());
        match self.plugin {
            Plugin::Native | Plugin::CachingSha2 if password.is_empty() => Vec::new(),
            Plugin::Native => {
                let sha1 = |parts: &[&[u8]]| hash(&SHA1_FOR_LEGACY_USE_ONLY, parts);
                let once = sha1(&[password]);
                xor(&once, &sha1(&[nonce, &sha1(&[&once])]))
            }
            Plugin::CachingSha2 => {
                let once = hash(&SHA256, &[password]);
                xor(&once, &hash(&SHA256, &[&hash(&SHA256, &[&once]), nonce]))
            }
            Plugin::Sha256 if !self.is_encrypted && !password.is_empty() => vec![SHA256_WANTS_KEY],
            Plugin::Sha256 | Plugin::Cleartext => self.terminated(),
            Plugin::Ed25519 => sign(password, &self.nonce),
        }
    }

    /// Returns the reply to a further message from the server, or `None` if the message needs no reply.
    pub fn go_on(&self, data: &[u8]) -> Result<Option<Vec<u8>>, Cause> {
        match (self.plugin, data) {
            (Plugin::CachingSha2, [WAS_CACHED]) => Ok(None),
            (Plugin::CachingSha2, [NEEDS_PASSWORD]) if self.is_encrypted || self.is_local => {
                Ok(Some(self.terminated()))
            }
            (Plugin::CachingSha2, [NEEDS_PASSWORD]) => Ok(Some(vec![WANTS_KEY])),
            (Plugin::CachingSha2 | Plugin::Sha256, key) => self.encrypted(key).map(Some).ok_or_else(|| {
                Cause::refused("the password cannot be encrypted with the server's RSA key; use TLS")
            }),
            _ => Err(unexpected()),
        }
    }

    fn short_nonce(&self) -> &[u8] {
        self.nonce.get(..NONCE_BYTES).unwrap_or(&self.nonce)
    }

    fn terminated(&self) -> Vec<u8> {
        [self.password, &[0]].concat()
    }

    fn encrypted(&self, pem: &[u8]) -> Option<Vec<u8>> {
        let key = PublicEncryptingKey::from_der(&SubjectPublicKeyInfoDer::from_pem_slice(pem).ok()?).ok()?;
        let key = OaepPublicEncryptingKey::new(key).ok()?;
        let mut output = vec![0; key.ciphertext_size()];
        let mixed = xor(&self.terminated(), self.short_nonce());
        Some(key.encrypt(&OAEP_SHA1_MGF1SHA1, &mixed, &mut output, None).ok()?.to_vec())
    }
}

fn hash(algorithm: &'static Algorithm, parts: &[&[u8]]) -> Vec<u8> {
    digest(algorithm, &parts.concat()).as_ref().to_vec()
}

/// XORs `bytes` with `mask`, which is repeated as often as needed.
fn xor(bytes: &[u8], mask: &[u8]) -> Vec<u8> {
    bytes.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask).collect()
}

/// Signs with Ed25519 as in RFC 8032, section 5.1.6. MariaDB uses the password as the private key, and aws-lc does not
/// accept keys of arbitrary length.
fn sign(password: &[u8], message: &[u8]) -> Vec<u8> {
    let sha512 = |parts: &[&[u8]]| <[u8; 64]>::try_from(hash(&SHA512, parts)).expect("SHA-512 has 64 bytes");
    let expanded = sha512(&[password]);
    let (low, prefix) = expanded.split_first_chunk().expect("64 bytes have a first half");
    let secret = Scalar::from_bytes_mod_order(clamp_integer(*low));
    let public = EdwardsPoint::mul_base(&secret).compress().to_bytes();
    let nonce = Scalar::from_bytes_mod_order_wide(&sha512(&[prefix, message]));
    let commitment = EdwardsPoint::mul_base(&nonce).compress().to_bytes();
    let challenge = Scalar::from_bytes_mod_order_wide(&sha512(&[&commitment, &public, message]));
    [commitment, (nonce + challenge * secret).to_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use aws_lc_rs::signature::Ed25519KeyPair;

    #[test]
    fn a_password_of_32_bytes_signs_like_a_key_of_ed25519() {
        let key = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap();
        assert_eq!(sign(&[7; 32], b"nonce"), key.sign(b"nonce").as_ref());
    }
}
