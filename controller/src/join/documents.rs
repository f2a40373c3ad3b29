//! The JSON documents of the join API. They have upstream's format, with additional fields that upstream's clients ignore.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::config::DatastoreKind;
use crate::config::common::CommonSettings;
use crate::datastore::members::Place;
use crate::datastore::secrets;
use crate::pki::certificate::CertifiedKey;
use crate::pki::{Bundle, journal};

pub const CA_PATH: &str = "/v1beta1/ca";
pub const MEMBERS_PATH: &str = "/v1beta1/etcd/members";
/// Files in `pki` that a controller needs besides the CAs.
pub(super) const FURTHER_FILES: [&str; 3] = [journal::FILE, journal::FORMER, secrets::SEAL_FILE];

/// File contents by file name.
pub(super) type Files = BTreeMap<String, String>;

/// A PEM text, which is encoded as Base64 in JSON.
pub struct Pem(String);

impl Serialize for Pem {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Pem {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Pem, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(deserializer)?).ok();
        let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
        text.map(Pem).ok_or_else(|| serde::de::Error::custom("a PEM text in Base64 was expected"))
    }
}

#[derive(Serialize, Deserialize)]
pub struct Pair {
    key: Pem,
    cert: Pem,
}

impl From<CertifiedKey> for Pair {
    fn from(pair: CertifiedKey) -> Pair {
        Pair { key: Pem(pair.key), cert: Pem(pair.certificate) }
    }
}

impl From<Pair> for CertifiedKey {
    fn from(pair: Pair) -> CertifiedKey {
        CertifiedKey { certificate: pair.cert.0, key: pair.key.0 }
    }
}

/// Answer to `GET /v1beta1/ca`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Authorities {
    #[serde(flatten)]
    ca: Pair,
    sa_key: Pem,
    sa_pub: Pem,
    /// Not in upstream, where every controller has its own front-proxy CA and does not trust the other controllers' CAs.
    front_proxy: Pair,
    /// Not in upstream: the kind of the cluster's datastore. A controller with another kind would create a second cluster.
    pub storage: String,
    /// Not in upstream: the controller's clock, in seconds since 1970.
    pub time: i64,
    /// Not in upstream: the contents of each file in [`FURTHER_FILES`] that exists.
    #[serde(default)]
    pub(super) files: Files,
    /// The settings that a joining controller must share with the cluster. Neither upstream nor releases before `+k0s.102` send them.
    #[serde(default)]
    pub(super) settings: Option<CommonSettings>,
}

impl Authorities {
    pub fn new(bundle: Bundle, storage: DatastoreKind, time: i64) -> Authorities {
        let Bundle { ca, front_proxy_ca, service_account, datastore_ca: _ } = bundle;
        Authorities {
            ca: ca.into(),
            sa_key: Pem(service_account.key),
            sa_pub: Pem(service_account.certificate),
            front_proxy: front_proxy_ca.into(),
            storage: storage.to_string(),
            time,
            files: Files::new(),
            settings: None,
        }
    }

    pub fn into_bundle(self, datastore_ca: Option<CertifiedKey>) -> Bundle {
        Bundle {
            ca: self.ca.into(),
            front_proxy_ca: self.front_proxy.into(),
            service_account: CertifiedKey { certificate: self.sa_pub.0, key: self.sa_key.0 },
            datastore_ca,
        }
    }
}

/// Body of `POST /v1beta1/etcd/members`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberRequest {
    /// Host name.
    pub node: String,
    /// Host at which the other members will reach the new one.
    pub peer_address: String,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberAnswer {
    pub ca: Pair,
    /// `name=URL` of each member, the new one included.
    pub initial_cluster: Vec<String>,
    /// Not in upstream: the ids and the member list, which the new member would otherwise have to ask the others for.
    pub place: Place,
}
