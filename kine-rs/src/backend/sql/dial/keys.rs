//! Reading certificates and the client's key from their files.

use crate::backend::sql::address::settings::Identity;
use crate::backend::sql::failure::Cause;
use aws_lc_rs::cipher::{
    AES_128, AES_192, AES_256, DecryptionContext, PaddedBlockDecryptingKey, UnboundCipherKey,
};
use base64::{Engine, prelude::BASE64_STANDARD};
use md5::{Digest, Md5};
use rustls::crypto::CryptoProvider;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use std::path::Path;

/// PEM header of a key that is encrypted in OpenSSL's traditional format. pgx reads no other format of encrypted keys.
const CIPHER_HEADER: &str = "DEK-Info:";
const DECRYPT: &str = "decrypt it with `openssl pkey`";

fn unusable(file: &Path, reason: impl std::fmt::Display) -> Cause {
    Cause::refused(format!("cannot use {} for TLS: {reason}", file.display()))
}

/// Reads the certificates in a PEM file. Fails if the file has none.
pub fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, Cause> {
    let text = std::fs::read(file).map_err(|error| unusable(file, error))?;
    let found: Vec<_> = CertificateDer::pem_slice_iter(&text).flatten().collect();
    if found.is_empty() { Err(unusable(file, "it has no certificate in PEM format")) } else { Ok(found) }
}

/// Loads the client's certificate and key. This function itself checks that they match, because rustls's check would refuse
/// an X.509 version 1 certificate.
pub fn identity(identity: &Identity, provider: &CryptoProvider) -> Result<CertifiedKey, Cause> {
    let (chain, file) = (certificates(&identity.certificate)?, &identity.key);
    let bytes = std::fs::read(file).map_err(|error| unusable(file, error))?;
    let text = String::from_utf8_lossy(&bytes);
    let key = match (text.split_once(CIPHER_HEADER), &identity.key_password) {
        (Some((_, rest)), Some(password)) => decrypt(rest, password).ok_or_else(|| {
            unusable(file, format!("sslpassword is wrong, or the key's cipher is not AES; {DECRYPT}"))
        })?,
        _ if text.contains("ENCRYPTED") => {
            return Err(unusable(file, format!("the key is encrypted; {DECRYPT}")));
        }
        // The parser's error is left out, because it could show a line of the key.
        _ => PrivateKeyDer::from_pem_slice(&bytes)
            .map_err(|_| unusable(file, "it has no key in PEM format"))?,
    };
    let key = provider.key_provider.load_private_key(key).map_err(|error| unusable(file, error))?;
    let (_, parsed) = x509_parser::parse_x509_certificate(&chain[0])
        .map_err(|error| unusable(&identity.certificate, error))?;
    if key.public_key().is_some_and(|public| *public != *parsed.public_key().raw) {
        return Err(unusable(
            file,
            format!("the key does not match the certificate {}", identity.certificate.display()),
        ));
    }
    Ok(CertifiedKey::new(chain, key))
}

/// Decrypts what follows the header: `CIPHER,IV`, and lines of base64.
fn decrypt(text: &str, password: &str) -> Option<PrivateKeyDer<'static>> {
    let mut lines = text.lines().map(str::trim);
    let (cipher, iv) = lines.next()?.split_once(',')?;
    let (algorithm, key_bytes) = match cipher {
        "AES-128-CBC" => (&AES_128, 16),
        "AES-192-CBC" => (&AES_192, 24),
        "AES-256-CBC" => (&AES_256, 32),
        _ => return None,
    };
    let iv = u128::from_str_radix(iv, 16).ok()?.to_be_bytes();
    let mut body =
        BASE64_STANDARD.decode(lines.take_while(|line| !line.starts_with('-')).collect::<String>()).ok()?;
    // OpenSSL's EVP_BytesToKey, with MD5 and one round.
    let salted = [password.as_bytes(), &iv[..8]].concat();
    let first = Md5::digest(&salted);
    let key = [first, Md5::digest([&first[..], &salted].concat())].concat();
    let key = PaddedBlockDecryptingKey::cbc_pkcs7(UnboundCipherKey::new(algorithm, &key[..key_bytes]).ok()?)
        .ok()?;
    PrivateKeyDer::try_from(key.decrypt(&mut body, DecryptionContext::Iv128(iv.into())).ok()?.to_vec()).ok()
}
