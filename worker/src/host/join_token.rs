//! Join tokens: everything that a machine needs to join a cluster, in one line of text.
//!
//! ```text
//! Base64( gzip( kubeconfig: URL and CA of the API to join through, and a bootstrap token for the user of the role ) )
//! ```
//! Invariant: the format is upstream's, so upstream's tools can read our tokens and make tokens for us. A token is a secret: neither
//! `Debug` nor an error shows it. The cluster stores the bootstrap token in a Secret, which the crate `controller` manages.

use std::fmt;
use std::io::{Read, Write};
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use rand::Rng;
use serde::Serialize;

use crate::host::kubeconfig::yaml;

/// How long a machine keeps retrying a token that the cluster rejects. Retries are needed because the Secret of a pre-shared
/// token is created only after the API server has started.
#[doc(hidden)]
pub const KNOWN_WITHIN: std::time::Duration = std::time::Duration::from_secs(150);

/// A kubeconfig with one CA has about 2 KiB; a user may have put a chain of CAs into it.
const KUBECONFIG_BYTES_MAX: usize = 256 * 1024;

/// The first three bytes of gzip data, in Base64.
const GZIP_START: &str = "H4sI";

const ID_CHARS: usize = 6;
const SECRET_CHARS: usize = 16;
const ALPHABET: &[u8; 36] = b"abcdefghijklmnopqrstuvwxyz0123456789";

/// Name of the cluster and the context in the kubeconfig.
const NAME: &str = "k0s";

/// The role in which the machine joins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Worker,
    Controller,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("unsupported role {0:?}; supported roles are \"controller\" and \"worker\"")]
pub struct UnknownRole(String);

#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    #[error("the join token is damaged ({0}): copy the whole line that `k0s token create` printed")]
    Damaged(&'static str),
    #[error("the join token does not contain a usable kubeconfig ({0})")]
    Kubeconfig(String),
    #[error(
        "wrong token type {found}, expected type: {expected}: make one with `k0s token create --role={role}`"
    )]
    WrongRole { found: String, expected: &'static str, role: Role },
}

/// The secret that a machine identifies itself with: `<id>.<secret>`.
#[derive(Clone, PartialEq, Eq)]
pub struct BootstrapToken {
    id: String,
    secret: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinToken {
    pub role: Role,
    /// The Kubernetes API for a worker, the join API for a controller.
    pub server: String,
    /// PEM text of the CA that signs the server's certificate.
    pub ca_certificate: String,
    pub bootstrap: BootstrapToken,
}

impl Role {
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Worker => "worker",
            Role::Controller => "controller",
        }
    }

    /// The user name in the token's kubeconfig, which identifies the token's role.
    fn user(self) -> &'static str {
        match self {
            Role::Worker => "kubelet-bootstrap",
            Role::Controller => "controller-bootstrap",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Role {
    type Err = UnknownRole;

    fn from_str(name: &str) -> Result<Role, UnknownRole> {
        let role = [Role::Worker, Role::Controller].into_iter().find(|role| role.as_str() == name);
        role.ok_or_else(|| UnknownRole(name.to_owned()))
    }
}

impl BootstrapToken {
    pub fn generate() -> BootstrapToken {
        let mut random = rand::rng();
        let mut text = |chars: usize| -> String {
            (0..chars).map(|_| char::from(ALPHABET[random.random_range(0..ALPHABET.len())])).collect()
        };
        BootstrapToken { id: text(ID_CHARS), secret: text(SECRET_CHARS) }
    }

    /// Returns `None` unless the text has the form `<id>.<secret>`, with only the characters that a bootstrap token may contain.
    pub fn parse(text: &str) -> Option<BootstrapToken> {
        let (id, secret) = text.split_once('.')?;
        let is_valid = is_id(id) && is_word(secret, SECRET_CHARS);
        is_valid.then(|| BootstrapToken { id: id.to_owned(), secret: secret.to_owned() })
    }

    /// The token's id, which identifies it in lists and logs. It is not secret.
    pub fn id(&self) -> &str {
        &self.id
    }

    pub fn secret(&self) -> &str {
        &self.secret
    }

    /// The full `<id>.<secret>` text, for use as the bearer token of a request.
    pub fn reveal(&self) -> String {
        format!("{}.{}", self.id, self.secret)
    }
}

/// Returns true for text that can be the id of a bootstrap token.
pub fn is_id(text: &str) -> bool {
    is_word(text, ID_CHARS)
}

fn is_word(text: &str, chars: usize) -> bool {
    text.len() == chars && text.bytes().all(|byte| ALPHABET.contains(&byte))
}

impl fmt::Debug for BootstrapToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BootstrapToken({}.…)", self.id)
    }
}

impl JoinToken {
    /// The line that `k0s token create` prints.
    pub fn encode(&self) -> String {
        let mut gzip = GzEncoder::new(Vec::new(), Compression::best());
        let compressed = gzip.write_all(self.to_kubeconfig().as_bytes()).and_then(|()| gzip.finish());
        STANDARD.encode(compressed.expect("writing to memory does not fail"))
    }

    /// The kubeconfig that the token contains, which a kubelet can bootstrap with.
    pub fn to_kubeconfig(&self) -> String {
        let user = self.role.user();
        let document = Kubeconfig {
            api_version: "v1",
            clusters: [Named {
                cluster: Cluster {
                    certificate_authority_data: STANDARD.encode(&self.ca_certificate),
                    server: self.server.clone(),
                },
                name: NAME,
            }],
            contexts: [NamedContext { context: Context { cluster: NAME, user }, name: NAME }],
            current_context: NAME,
            kind: "Config",
            users: [NamedUser { name: user, user: User { token: self.bootstrap.reveal() } }],
        };
        yaml(&document)
    }

    /// Reads a token that was made for `role`. Line breaks in the token and other text around it, such as quotes, are ignored.
    ///
    /// # Errors
    /// The error names what is wrong without showing any part of the token.
    pub fn decode(text: &str, role: Role) -> Result<JoinToken, TokenError> {
        let compressed = compressed_in(text)?;
        let mut kubeconfig = String::new();
        GzDecoder::new(compressed.as_slice())
            .take(KUBECONFIG_BYTES_MAX as u64 + 1)
            .read_to_string(&mut kubeconfig)
            .map_err(|_| TokenError::Damaged("it is not complete gzip data"))?;
        if kubeconfig.len() > KUBECONFIG_BYTES_MAX {
            return Err(TokenError::Damaged("it is too large"));
        }
        Self::from_kubeconfig(&kubeconfig, role)
    }

    fn from_kubeconfig(text: &str, role: Role) -> Result<JoinToken, TokenError> {
        let unusable = |what: &str| TokenError::Kubeconfig(what.to_owned());
        // Discard the parser's message, because it quotes the secret text.
        let document: serde_json::Value =
            serde_saphyr::from_str(text).map_err(|_| unusable("it is not valid YAML"))?;
        let named = |list: &str, name: &str| {
            let items = document[list].as_array();
            items.and_then(|items| items.iter().find(|item| item["name"] == name)).cloned()
        };
        let context_name = document["current-context"].as_str().unwrap_or_default();
        let context = named("contexts", context_name).ok_or_else(|| unusable("no current context"))?;
        let in_context = |key: &str| context["context"][key].as_str().unwrap_or_default().to_owned();
        let cluster_name = in_context("cluster");
        let user_name = in_context("user");
        if user_name != role.user() {
            return Err(TokenError::WrongRole { found: user_name, expected: role.user(), role });
        }
        let cluster = named("clusters", &cluster_name).ok_or_else(|| unusable("no cluster"))?;
        let user = named("users", &user_name).ok_or_else(|| unusable("no user"))?;
        let cluster = &cluster["cluster"];
        let server = cluster["server"].as_str().filter(|server| server.starts_with("https://"));
        let ca = cluster["certificate-authority-data"].as_str().and_then(|data| STANDARD.decode(data).ok());
        Ok(JoinToken {
            role,
            server: server.ok_or_else(|| unusable("no https:// server"))?.trim_end_matches('/').to_owned(),
            ca_certificate: ca
                .and_then(|pem| String::from_utf8(pem).ok())
                .ok_or_else(|| unusable("no certificate-authority-data"))?,
            bootstrap: user["user"]["token"]
                .as_str()
                .and_then(BootstrapToken::parse)
                .ok_or_else(|| unusable("no bootstrap token"))?,
        })
    }
}

/// Finds the Base64 of gzip data in a text and decodes it. Words after the Base64 may add trailing bytes, which gzip ignores.
fn compressed_in(text: &str) -> Result<Vec<u8>, TokenError> {
    let text: String = text.split_whitespace().collect();
    let Some(start) = text.find(GZIP_START) else {
        return Err(TokenError::Damaged(match text.as_str() {
            "" => "it is empty",
            text if text.contains("apiVersion") => "it is a kubeconfig or another YAML file",
            // The Base64 of GZIP_START.
            text if text.starts_with("SDRzS") => "it was encoded with Base64 a second time",
            text if is_id(text) || BootstrapToken::parse(text).is_some() => {
                "it is only a token's ID or secret"
            }
            _ => "it is not Base64 that begins with H4sI",
        }));
    };
    // Both k0s and upstream write a zero timestamp into the gzip header, so every token starts with this text.
    if text.matches(&format!("{GZIP_START}AAAAAAA")).count() > 1 {
        return Err(TokenError::Damaged("there are several tokens"));
    }
    let is_base64 = |c: &char| c.is_ascii_alphanumeric() || "+/".contains(*c);
    let mut base64: String = text[start..].chars().take_while(is_base64).collect();
    let padding = base64.len().next_multiple_of(4) - base64.len();
    base64.push_str(&"A".repeat(padding));
    Ok(STANDARD.decode(base64).expect("whole groups of Base64 characters can be decoded"))
}

/// Keys are in the order in which client-go writes them.
#[derive(Serialize)]
struct Kubeconfig {
    #[serde(rename = "apiVersion")]
    api_version: &'static str,
    clusters: [Named; 1],
    contexts: [NamedContext; 1],
    #[serde(rename = "current-context")]
    current_context: &'static str,
    kind: &'static str,
    users: [NamedUser; 1],
}

#[derive(Serialize)]
struct Named {
    cluster: Cluster,
    name: &'static str,
}

#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct Cluster {
    certificate_authority_data: String,
    server: String,
}

#[derive(Serialize)]
struct NamedContext {
    context: Context,
    name: &'static str,
}

#[derive(Serialize)]
struct Context {
    cluster: &'static str,
    user: &'static str,
}

#[derive(Serialize)]
struct NamedUser {
    name: &'static str,
    user: User,
}

#[derive(Serialize)]
struct User {
    token: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(role: Role) -> JoinToken {
        JoinToken {
            role,
            server: "https://192.0.2.1:6443".into(),
            ca_certificate: "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n".into(),
            bootstrap: BootstrapToken::generate(),
        }
    }

    /// The kubeconfig is that of a token from upstream's `k0s token pre-shared` (which adds gzip and Base64 in Go).
    #[test]
    fn token_of_upstream_is_read() {
        let yaml = "apiVersion: v1\nclusters:\n- cluster:\n    certificate-authority-data: QUJD\n    server: https://h:9443/\n  \
                    name: k0s\ncontexts:\n- context:\n    cluster: k0s\n    user: controller-bootstrap\n  name: k0s\n\
                    current-context: k0s\nkind: Config\npreferences: {}\nusers:\n- name: controller-bootstrap\n  user:\n    \
                    token: abcdef.0123456789abcdef\n";
        let read = JoinToken::from_kubeconfig(yaml, Role::Controller).unwrap();
        assert_eq!((read.server.as_str(), read.ca_certificate.as_str()), ("https://h:9443", "ABC"));
        assert_eq!(read.bootstrap.reveal(), "abcdef.0123456789abcdef");
        assert_eq!(yaml.replace("preferences: {}\n", "").replace("9443/", "9443"), read.to_kubeconfig());
    }

    #[test]
    fn token_survives_encoding_and_the_line_breaks_of_an_email() {
        let made = token(Role::Worker);
        let text = made.encode();
        // Go's gzip with the best compression writes the same first bytes.
        assert!(text.starts_with("H4sIAAAAAAAC/"), "{text}");
        let broken = format!(" {}\n{}\n", &text[..50], &text[50..]);
        assert_eq!(JoinToken::decode(&broken, Role::Worker).unwrap(), made);
        assert!(!format!("{made:?}").contains(made.bootstrap.secret()));
    }

    #[test]
    fn token_is_found_among_what_shells_and_editors_add() {
        // The tokens have different lengths, so their Base64 padding differs.
        for made in (0..12).map(|_| token(Role::Worker)) {
            let text = made.encode();
            for form in ["\u{feff}T\r\n", "\"T\"", "'T'", "T%", "WARN a line\nT\nroot@host", "K0S_TOKEN=T"] {
                for text in [&text, text.trim_end_matches('=')] {
                    let (before, after) = form.rsplit_once('T').unwrap();
                    assert_eq!(
                        JoinToken::decode(&format!("{before}{text}{after}"), Role::Worker).unwrap(),
                        made
                    );
                }
            }
            let error = |text: &str| JoinToken::decode(text, Role::Worker).unwrap_err().to_string();
            assert!(error(&format!("{text}\n{text}")).contains("several tokens"));
            assert!(error(&STANDARD.encode(&text)).contains("a second time"));
            assert!(error(&made.to_kubeconfig()).contains("kubeconfig"));
        }
    }

    #[test]
    fn damaged_and_wrong_tokens_are_refused_without_showing_them() {
        let made = token(Role::Worker);
        let text = made.encode();
        let error = |text: &str, role| JoinToken::decode(text, role).unwrap_err().to_string();
        assert!(error("", Role::Worker).contains("it is empty"));
        assert!(error(&text[..text.len() - 8], Role::Worker).contains("gzip"));
        assert!(error("hello world!", Role::Worker).contains("Base64"));
        assert!(
            error(&text, Role::Controller)
                .starts_with("wrong token type kubelet-bootstrap, expected type: controller-bootstrap")
        );
        let mut bomb = GzEncoder::new(Vec::new(), Compression::best());
        bomb.write_all(&vec![b' '; 100 * KUBECONFIG_BYTES_MAX]).unwrap();
        assert!(error(&STANDARD.encode(bomb.finish().unwrap()), Role::Worker).contains("too large"));
        for bad in [
            "",
            "abcdef",
            "abcdef.",
            "ABCDEF.0123456789abcdef",
            "abcdef.0123456789abcdef0",
            "ab/def.0123456789abcdef",
        ] {
            assert!(BootstrapToken::parse(bad).is_none(), "{bad}");
        }
    }
}
