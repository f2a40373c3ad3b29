//! The keys of a cluster's Secrets, and the stage of their rotation.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::json;

/// An encrypted value begins with this prefix, followed by the name of its key and a colon.
const PREFIX: &[u8] = b"k8s:enc:secretbox:v1:";

#[derive(Clone, Serialize, Deserialize)]
pub struct Key {
    pub name: String,
    /// The key material, in Base64.
    pub secret: String,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Keyring {
    /// The keys, oldest first.
    pub keys: Vec<Key>,
    /// Name of the key that API servers must encrypt with now, or `None` for no encryption.
    pub writer: Option<String>,
    /// Name of the key that API servers must encrypt with once the rotation is complete.
    pub wanted: Option<String>,
    /// True if every Secret was written with `writer`.
    pub is_rewritten: bool,
}

/// The key that a stored value is encrypted with, and `None` for clear text.
pub fn key_name(value: &[u8]) -> Option<&str> {
    std::str::from_utf8(value.strip_prefix(PREFIX)?.split(|byte| *byte == b':').next()?).ok()
}

impl Keyring {
    pub fn is_settled(&self) -> bool {
        self.writer == self.wanted && self.is_rewritten
    }

    /// Begins a rotation: adds a new key, which is used only for reading until `switch` is called.
    pub fn rotate(&mut self) {
        let name = format!("key-{}-{:04x}", jiff::Timestamp::now().strftime("%Y%m%d"), rand::random::<u16>());
        if self.has(&name) {
            return self.rotate();
        }
        self.wanted = Some(name.clone());
        self.keys.push(Key { name, secret: STANDARD.encode(rand::random::<[u8; 32]>()) });
    }

    /// Begins to write with the wanted key.
    pub fn switch(&mut self) {
        (self.writer, self.is_rewritten) = (self.wanted.clone(), false);
    }

    /// Completes a rotation by dropping the old keys. The previous key is kept until the next rotation, because a write with that
    /// key may still be in flight in an API server.
    pub fn settle(&mut self) {
        let is_writer = |key: &Key| Some(&key.name) == self.writer.as_ref();
        let previous = self.keys.iter().rfind(|key| !is_writer(key)).map(|key| key.name.clone());
        self.keys.retain(|key| is_writer(key) || Some(&key.name) == previous.as_ref());
        self.is_rewritten = true;
    }

    pub fn has(&self, name: &str) -> bool {
        self.keys.iter().any(|key| key.name == name)
    }

    /// Takes over the keys and the write key (`writer`) from a later state of this keyring. Returns true if that changes anything.
    pub fn catch_up_with(&mut self, later: &Keyring) -> bool {
        let mut missing: Vec<Key> = later.keys.iter().filter(|key| !self.has(&key.name)).cloned().collect();
        if missing.is_empty() && self.writer == later.writer {
            return false;
        }
        missing.sort_by_key(|key| Some(&key.name) == later.writer.as_ref());
        self.keys.append(&mut missing);
        if self.writer != later.writer {
            self.wanted.clone_from(&later.writer);
            self.switch();
        }
        self.is_rewritten = false;
        true
    }

    /// Adds keys that are used only for reading, until their Secrets have been rewritten. Returns true if `keys` is not empty.
    pub fn lend(&mut self, keys: Vec<Key>) -> bool {
        let has_any = !keys.is_empty();
        self.is_rewritten &= !has_any;
        self.keys.splice(..0, keys);
        has_any
    }

    /// Parses the output of [`Keyring::configuration`], which holds only the keys and the writer. Any other text gives `None`.
    pub fn of_configuration(text: &str) -> Option<Keyring> {
        let file: serde_json::Value = serde_json::from_str(text).ok()?;
        let providers = file["resources"][0]["providers"].as_array()?;
        let place = providers.iter().position(|provider| provider.get("secretbox").is_some())?;
        let keys: Vec<Key> = serde_json::from_value(providers[place]["secretbox"]["keys"].clone()).ok()?;
        let writer = keys.first().filter(|_| place == 0).map(|key| key.name.clone());
        Some(Keyring { keys, writer, ..Keyring::default() }).filter(|keyring| keyring.configuration() == text)
    }

    /// Returns kube-apiserver's encryption configuration. The first provider's first key encrypts, and all keys can decrypt.
    pub fn configuration(&self) -> String {
        let mut keys = self.keys.clone();
        keys.sort_by_key(|key| Some(&key.name) != self.writer.as_ref());
        let mut providers = [json!({"secretbox": {"keys": keys}}), json!({"identity": {}})];
        providers.rotate_left(self.writer.is_none().into());
        let resources = json!([{"resources": ["secrets"], "providers": providers}]);
        json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration", "resources": resources}).to_string()
    }

    /// Returns the secret of the key that a value is encrypted with, and the value without its prefix.
    pub fn key_of<'a>(&self, value: &'a [u8]) -> Option<(&str, &'a [u8])> {
        let key = self.keys.iter().find(|key| Some(key.name.as_str()) == key_name(value))?;
        Some((&key.secret, value.get(PREFIX.len() + key.name.len() + 1..)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn providers(keyring: &Keyring) -> Vec<String> {
        let file: serde_json::Value = serde_json::from_str(&keyring.configuration()).unwrap();
        let names = |provider: &serde_json::Value| match provider["secretbox"]["keys"].as_array() {
            Some(keys) => keys.iter().map(|key| key["name"].as_str().unwrap().to_owned()).collect(),
            None => vec!["clear".to_owned()],
        };
        file["resources"][0]["providers"].as_array().unwrap().iter().flat_map(names).collect()
    }

    #[test]
    fn a_key_decrypts_before_it_encrypts_and_stays_for_one_more_rotation() {
        let mut keyring = Keyring::default();
        let mut writer = "clear".to_owned();
        for round in 1..=3 {
            keyring.rotate();
            let new = keyring.wanted.clone().unwrap();
            assert!(providers(&keyring)[0] == writer && providers(&keyring).contains(&new));
            keyring.switch();
            assert!(providers(&keyring)[0] == new && !keyring.is_settled());
            keyring.settle();
            assert!(providers(&keyring).contains(&writer) && keyring.keys.len() == round.min(2));
            writer = new;
        }
        keyring.wanted = None;
        keyring.switch();
        keyring.settle();
        assert_eq!(providers(&keyring), ["clear", &writer]);
    }
}
