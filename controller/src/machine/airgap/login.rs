//! Logins to registries, as `docker login` stores them: in `config.json`, or with a credential helper that the file names.
//!
//! Invariant: no message quotes the file or a helper's reply. Docker's own file is read even if the user has not named it, so an
//! error in that file is only a warning: public images need no login.

use std::env;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use tokio::io::AsyncWriteExt;
use worker::host::causes::with_causes;
use worker::host::text;
use worker::role::images::reference::DEFAULT_REGISTRY;

use crate::config::Secret;

const FILE_BYTES_MAX: u64 = 1024 * 1024;
/// Time limit for a credential helper. It is long, because the helper may ask the user for a passphrase.
const HELPER_WITHIN: Duration = Duration::from_secs(120);
/// The user name that tells a registry that the password is an identity token.
const TOKEN_USER: &str = "00000000-0000-0000-0000-000000000000";

#[derive(Debug, thiserror::Error)]
#[error("cannot read the logins to registries in {path}")]
pub struct LoginError {
    path: PathBuf,
    source: io::Error,
}

/// The parsed login files. The first file that has a login for a registry is used.
#[derive(Default)]
pub struct Logins(Vec<Value>);

impl Logins {
    /// Reads `files`, or Docker's own `config.json` if `files` is empty.
    pub fn read(files: &[PathBuf]) -> Result<Logins, LoginError> {
        let read =
            |path: &PathBuf| read_file(path).map_err(|source| LoginError { path: path.clone(), source });
        if !files.is_empty() {
            return files.iter().map(read).collect::<Result<_, _>>().map(Logins);
        }
        let set = |name| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let directory = set("DOCKER_CONFIG").or_else(|| set("HOME").map(|home| home.join(".docker")));
        let file = directory.map(|directory| directory.join("config.json")).filter(|file| file.exists());
        let config = file
            .and_then(|file| read(&file).inspect_err(|error| tracing::warn!("{}", with_causes(error))).ok());
        Ok(Logins(Vec::from_iter(config)))
    }

    /// The value of the header `Authorization` for a registry.
    pub(super) fn authorization(&self, registry: &str) -> Option<Secret> {
        self.0
            .iter()
            .find_map(|config| of_helper(config, registry).or_else(|| stored(config, registry)))
            .map(Secret::from)
    }
}

fn read_file(path: &Path) -> io::Result<Value> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("it has more than {FILE_BYTES_MAX} bytes")));
    }
    let text = text::decode(&bytes).map_err(|error| io::Error::other(format!("it {error}")))?;
    if text.trim().is_empty() {
        return Ok(Value::Null);
    }
    serde_json::from_str(&text).map_err(|error| io::Error::other(format!("it is not JSON: {error}")))
}

/// The entry for a registry, with its key. Keys may be URLs, and the default registry has several host names.
fn entry<'a>(entries: &'a Value, registry: &str) -> Option<(&'a String, &'a Value)> {
    let is_match = |key: &str| {
        let host = key.split_once("://").map_or(key, |(_, rest)| rest).split('/').next().unwrap_or_default();
        let is_alias = ["index.", "registry-1."]
            .iter()
            .any(|prefix| host.strip_prefix(prefix) == Some(DEFAULT_REGISTRY));
        host == registry || is_alias && registry == DEFAULT_REGISTRY
    };
    let entries = entries.as_object()?;
    entries.get_key_value(registry).or_else(|| entries.iter().find(|(key, _)| is_match(key)))
}

/// Returns the `Authorization` header for a registry, if its login is in the file itself and not in a credential helper.
pub fn stored(config: &Value, registry: &str) -> Option<String> {
    let (_, login) = entry(&config["auths"], registry)?;
    let field = |name: &str| login[name].as_str().map(str::trim).filter(|text| !text.is_empty());
    (field("registrytoken").map(|token| format!("Bearer {token}")))
        .or_else(|| field("identitytoken").map(|token| basic(TOKEN_USER, token)))
        .or_else(|| {
            field("auth").map(|encoded| format!("Basic {}", String::from_iter(encoded.split_whitespace())))
        })
        .or_else(|| Some(basic(field("username")?, login["password"].as_str()?)))
}

fn of_helper(config: &Value, registry: &str) -> Option<String> {
    let helper = entry(&config["credHelpers"], registry).map_or(&config["credsStore"], |(_, helper)| helper);
    let program = format!("docker-credential-{}", helper.as_str().filter(|name| !name.is_empty())?);
    let server = match registry {
        DEFAULT_REGISTRY => format!("https://index.{DEFAULT_REGISTRY}/v1/"),
        registry => registry.to_owned(),
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let reply = runtime.and_then(|runtime| runtime.block_on(ask(&program, &server)));
    let reply = reply
        .inspect_err(|error| {
            tracing::warn!("the credential helper {program} returned no login for {registry}: {error}")
        })
        .ok()?;
    let user = reply["Username"].as_str().map(|user| if user == "<token>" { TOKEN_USER } else { user })?;
    Some(basic(user, reply["Secret"].as_str().filter(|secret| !secret.is_empty())?))
}

/// Runs a credential helper. Returns its reply, or JSON null if it has no login for the server.
async fn ask(program: &str, server: &str) -> io::Result<Value> {
    let mut command = tokio::process::Command::new(program);
    let mut child =
        command.arg("get").stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    // Ignore a write error, because a credential helper may exit without reading its input.
    child.stdin.take().expect("stdin is a pipe").write_all(server.as_bytes()).await.ok();
    let output = tokio::time::timeout(HELPER_WITHIN, child.wait_with_output()).await??;
    if output.status.success() {
        return serde_json::from_slice(&output.stdout).map_err(|_| io::Error::other("its reply is not JSON"));
    }
    match String::from_utf8_lossy(&output.stdout).contains("credentials not found") {
        true => Ok(Value::Null),
        false => Err(io::Error::other(format!("it failed with {}", output.status))),
    }
}

pub fn basic(user: &str, password: &str) -> String {
    format!("Basic {}", STANDARD.encode(format!("{user}:{password}")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_registry_gets_only_its_own_login() {
        let first = json!({"auths": {
            format!("https://index.{DEFAULT_REGISTRY}/v1/"): {"auth": "aHViOng="},
            "https://a.example:5000/v2/": {"username": "me", "password": "p:w"},
            "b.example": {},
        }});
        let second =
            json!({"auths": {"b.example": {"registrytoken": "t"}, "a.example:5000": {"auth": "eDp5"}}});
        let logins = Logins(vec![first, second]);
        let of = |registry| logins.authorization(registry).map(|secret| secret.reveal().to_owned());
        assert_eq!(of(DEFAULT_REGISTRY).unwrap(), "Basic aHViOng=");
        assert_eq!(of("a.example:5000").unwrap(), basic("me", "p:w"));
        assert_eq!(of("b.example").unwrap(), "Bearer t");
        assert_eq!(of("a.example"), None);
    }
}
