//! Verifies a signature of a file's SHA-256, in the formats of `cosign sign-blob` and `openssl dgst -sha256 -sign`.

use aws_lc_rs::digest::{Digest, SHA256};
use aws_lc_rs::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls_pki_types::SubjectPublicKeyInfoDer;
use rustls_pki_types::pem::PemObject;

const ALGORITHMS: [&dyn VerificationAlgorithm; 3] = [
    &signature::ECDSA_P256_SHA256_ASN1,
    &signature::ECDSA_P384_SHA256_ASN1,
    &signature::RSA_PKCS1_2048_8192_SHA256,
];

/// The trusted public keys. A signature by any one of them is accepted. During a key rotation, the list has two keys.
pub struct Keys(Vec<SubjectPublicKeyInfoDer<'static>>);

impl Keys {
    /// `None` if the text has no PEM public key.
    pub fn parse(text: &[u8]) -> Option<Keys> {
        let text = worker::host::text::decode(text).ok()?;
        let keys: Vec<_> = SubjectPublicKeyInfoDer::pem_slice_iter(text.as_bytes()).flatten().collect();
        (!keys.is_empty()).then_some(Keys(keys))
    }

    /// `signature` is binary or Base64.
    pub fn have_signed(&self, sha256: &[u8], signature: &[u8]) -> bool {
        let text: Vec<u8> = signature.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect();
        let signature = STANDARD.decode(text).unwrap_or_else(|_| signature.to_vec());
        let Ok(digest) = Digest::import_less_safe(sha256, &SHA256) else { return false };
        let verifies = |key: &[u8], algorithm| {
            UnparsedPublicKey::new(algorithm, key).verify_digest(&digest, &signature).is_ok()
        };
        self.0.iter().any(|key| ALGORITHMS.into_iter().any(|algorithm| verifies(key, algorithm)))
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{KeyPair, SigningKey};
    use sha2::{Digest, Sha256};

    use super::*;

    #[test]
    fn only_a_signature_of_these_bytes_by_one_of_the_keys_counts() {
        let [old, new, other] = [(); 3].map(|()| KeyPair::generate().unwrap());
        let keys = Keys::parse((old.public_key_pem() + &new.public_key_pem()).as_bytes()).unwrap();
        let digest = Sha256::digest(b"k0s");
        let signature = new.sign(b"k0s").unwrap();
        assert!(keys.have_signed(&digest, &signature));
        assert!(keys.have_signed(&digest, format!("{}\n", STANDARD.encode(&signature)).as_bytes()));
        assert!(!keys.have_signed(&Sha256::digest(b"k3s"), &signature));
        assert!(!keys.have_signed(&digest, &other.sign(b"k0s").unwrap()));
        assert!(!keys.have_signed(&digest, b""));
        assert!(Keys::parse(new.serialize_pem().as_bytes()).is_none());
    }
}
