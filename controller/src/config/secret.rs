//! Text that must not appear in a log or an error message: passwords, and data sources that contain them.
//!
//! Invariant: a secret appears in no `Debug` output, problem report or `k0s status`. It is written only where the whole
//! configuration is written. Its schema has OpenAPI's format `password`, by which [`hide`] finds it in a document.

use std::borrow::Cow;
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kine_rs::backend::SqlAddress;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use reqwest::Url;
use serde_json::{Value, json};

use super::field::Field;
use super::problem::{FieldPath, Report};

/// Replaces a secret in a message.
pub const HIDDEN: &str = "<hidden>";
const FORMAT: &str = "password";
/// The value of a flag, a variable or a URL parameter is secret if its name ends with one of these strings.
const SECRET_NAMES: [&str; 8] =
    ["authorization", "password", "passwords", "secret", "secret-key", "secret_key", "secretkey", "token"];
/// The endings of the parameters that authorize a signed URL.
const OF_SIGNED_URLS: [&str; 3] = ["credential", "sig", "signature"];
const ESCAPED_IN_URLS: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

fn has_ending(name: &str, endings: &[&str]) -> bool {
    let name = name.to_ascii_lowercase();
    endings.iter().any(|ending| name.ends_with(ending))
}

fn is_secret_name(name: &str) -> bool {
    has_ending(name, &SECRET_NAMES)
}

/// Returns a data source, a URL, an argument or a text with URLs, without its passwords.
pub fn hidden_in(text: &str) -> String {
    let masked = SqlAddress::masked(text, HIDDEN);
    let text = hidden_in_urls(masked.as_deref().unwrap_or(text));
    text.split_inclusive('\n').map(hidden_in_arguments).collect()
}

/// Hides the value of the first argument with a secret name. It hides the rest of the line too, because the value may have spaces.
fn hidden_in_arguments(line: &str) -> String {
    match line.match_indices('=').find(|(end, _)| is_secret_name(&line[..*end])) {
        Some((end, _)) => format!("{}={HIDDEN}{}", &line[..end], &line[line.trim_end().len()..]),
        None => line.to_owned(),
    }
}

fn hidden_in_urls(text: &str) -> String {
    let starts = url_starts(text);
    let is_value = starts.first() == Some(&0);
    let ends = starts.iter().skip(1).copied().chain([text.len()]);
    let mut shown = text[..starts.first().copied().unwrap_or(text.len())].to_owned();
    for (start, end) in starts.iter().zip(ends) {
        let piece = &text[*start..end];
        // In a value that consists of URLs, a password may have spaces. In a sentence, a space ends the URL.
        let host = piece.rfind('@').filter(|_| is_value).unwrap_or(0);
        let length = piece[host..].find(char::is_whitespace).map_or(piece.len(), |space| host + space);
        let url = piece[..length].trim_end_matches(['"', '\'', ':', ',', ';', ')']);
        shown += &hidden_in_url(url);
        shown += &piece[url.len()..];
    }
    shown
}

/// Returns the position of each URL's scheme. A further URL counts only after a separator, because a password may contain `://` too.
fn url_starts(text: &str) -> Vec<usize> {
    let is_separator = |c: char| c.is_whitespace() || ",;=\"'([<".contains(c);
    let before_schemes = text
        .match_indices("://")
        .map(|(at, _)| text[..at].trim_end_matches(|c: char| c.is_ascii_alphanumeric()));
    before_schemes
        .enumerate()
        .filter(|(number, before)| *number == 0 || before.ends_with(is_separator))
        .map(|(_, before)| before.len())
        .collect()
}

fn hidden_in_url(text: &str) -> String {
    if let Some(masked) = SqlAddress::masked(text, HIDDEN) {
        return masked;
    }
    let Ok(url) = Url::parse(text) else {
        // An unescaped character in a password is the usual reason why a URL does not parse.
        let (scheme, rest) = text.split_once("://").unwrap_or_default();
        return rest
            .rsplit_once('@')
            .map_or(text.to_owned(), |(_, host)| format!("{scheme}://{HIDDEN}@{host}"));
    };
    let login = match (url.username(), url.password()) {
        ("", None) => String::new(),
        (user, Some(_)) => format!("{user}:{HIDDEN}@"),
        // A user name without a password is usually a token.
        (_, None) => format!("{HIDDEN}@"),
    };
    let is_secret = |name: &str| is_secret_name(name) || has_ending(name, &OF_SIGNED_URLS);
    if login.is_empty() && !url.query_pairs().any(|(name, _)| is_secret(&name)) {
        return text.to_owned();
    }
    let host = url.authority().rsplit('@').next().unwrap_or_default();
    let query = url.query().map_or(String::new(), |_| format!("?{HIDDEN}"));
    format!("{}://{login}{host}{}{query}", url.scheme(), url.path())
}

/// The forms in which another program may print a secret: as it is, escaped in JSON, in base64, and with or without URL escapes.
pub fn spellings(secret: &str) -> Vec<Cow<'_, str>> {
    let quoted = Value::from(secret).to_string();
    let mut all = vec![
        secret.into(),
        quoted[1..quoted.len() - 1].to_owned().into(),
        STANDARD.encode(secret).into(),
        utf8_percent_encode(secret, ESCAPED_IN_URLS).into(),
        percent_decode_str(secret).decode_utf8_lossy(),
    ];
    all.sort();
    all.dedup();
    all
}

/// Replaces every secret in a document with this schema.
pub fn hide(document: &mut Value, schema: &Value) {
    match document {
        Value::String(text) if schema["format"] == FORMAT && !text.is_empty() => *text = HIDDEN.to_owned(),
        Value::String(text) => *text = hidden_in(text),
        Value::Array(items) => {
            let mut flag = String::new();
            for item in items {
                let next = item
                    .as_str()
                    .filter(|text| text.starts_with('-') && !text.contains('='))
                    .unwrap_or_default()
                    .to_owned();
                hide_named(&std::mem::replace(&mut flag, next), item, &schema["items"]);
            }
        }
        Value::Object(fields) => {
            fields.iter_mut().for_each(|(name, value)| hide_named(name, value, &schema["properties"][name]))
        }
        _ => {}
    }
}

/// Hides the secrets in a named value. A chart's `values` are hidden entirely, and so is an argument whose name suggests a secret.
fn hide_named(name: &str, value: &mut Value, schema: &Value) {
    match value {
        Value::String(text) if !text.is_empty() && (name == "values" || is_secret_name(name)) => {
            *text = HIDDEN.to_owned()
        }
        Value::Array(items) if is_secret_name(name) => items.fill(HIDDEN.into()),
        value => hide(value, schema),
    }
}

#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    pub fn reveal(&self) -> &str {
        &self.0
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// For `#[serde(with)]` in stored records that are protected as strictly as the configuration. `Secret` itself cannot be serialized.
pub mod stored {
    use serde::{Deserialize, Deserializer, Serializer};

    use super::Secret;

    pub fn serialize<S: Serializer>(secret: &Secret, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(secret.reveal())
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Secret, D::Error> {
        String::deserialize(deserializer).map(Secret)
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_empty() { "\"\"" } else { HIDDEN })
    }
}

impl Field for Secret {
    fn read(&mut self, node: Value, at: &FieldPath, report: &mut Report) {
        match node {
            Value::String(text) => self.0 = text,
            _ => report.invalid(at, HIDDEN, "must be a string: write it in quotes"),
        }
    }

    fn write(&self) -> Value {
        Value::from(self.0.as_str())
    }

    fn schema() -> Value {
        json!({"type": "string", "format": FORMAT})
    }

    fn is_zero(&self) -> bool {
        self.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::K0sConfig;

    #[test]
    fn a_secret_is_not_shown() {
        let mut secret = Secret::default();
        let mut report = Report::default();
        secret.read(Value::from("hunter2"), &FieldPath::root(), &mut report);
        assert_eq!(secret.reveal(), "hunter2");
        assert_eq!(format!("{secret:?}"), "<hidden>");
        secret.read(Value::from(12345), &FieldPath::from("password"), &mut report);
        let problems = report.into_warnings().unwrap_err().to_string();
        assert!(!problems.contains("12345"), "{problems}");
    }

    #[test]
    fn every_secret_of_a_configuration_is_hidden_in_the_status() {
        let document = json!({"spec": {
            "storage": {"type": "kine", "kine": {"dataSource": "postgres://k0s:hunter2@db/k0s"}},
            "network": {"controlPlaneLoadBalancing": {"keepalived": {"vrrpInstances": [{"authPass": "hunter2"}]}}},
            "extensions": {"helm": {"repositories": [{"name": "a", "username": "me", "password": "hunter2"}]}},
        }});
        let mut config = K0sConfig::default();
        let mut report = Report::default();
        config.read(document, &FieldPath::root(), &mut report);
        assert_eq!(config.to_document().to_string().matches("hunter2").count(), 3);
        let shown = config.to_shown_document().to_string();
        assert_eq!((shown.matches("hunter2").count(), shown.matches(HIDDEN).count()), (0, 3), "{shown}");
        assert!(shown.contains(r#""username":"me""#), "{shown}");
    }

    #[test]
    fn passwords_in_urls_arguments_and_values_are_hidden() {
        let document = |secret: &str| {
            json!({
                "values": secret, "chartname": format!("https://me:{secret}@host:1/a.tgz"), "url": "https://host:1/a@b",
                "ETCD_PASSWORD": secret, "Authorization": [secret],
                "extraArgs": {"peer-router-passwords": secret, "token-auth-file": "/a"},
                "rawArgs": [format!("--s3-secret-key={secret}"), "--password", secret, "--v", "2"],
            })
        };
        let mut shown = document("p@ss");
        hide(&mut shown, &Value::Null);
        assert_eq!(shown, document(HIDDEN));
    }

    #[test]
    fn a_data_source_loses_its_password_and_nothing_else() {
        for (form, password) in [
            ("mysql://k0s:PW@tcp(db:3306)/k0s", "a/b c@d"),
            ("mysql://k0s@server:PW@unix(/run/mysql.sock)/k0s", "a"),
            ("postgres://k0s@server:PW@db:5432/k0s", "a b"),
            ("postgres://db:5432/k0s?password=PW", "a@b/c"),
            ("mysql://k0s@tcp(db:3306)/k0s?password_file=/etc/k0s/db", ""),
            ("postgres://db:5432/k0s?user=k0s@server", ""),
            ("postgres://k0s:PW@db/k0s?sslmode=require&sslpassword=PW", "a%2Fb"),
            // These cannot be parsed.
            ("postgres://PW", "k0s:a/b@db/k0s"),
            ("mysql://PW", "k0s:a/b@tcp(db)"),
            ("Get \"https://me:PW@host:1/a\": refused", "a%2Fb"),
            ("https://PW@host/a", "me:a/b c"),
            ("https://PW@host/a", "token"),
            ("https://host/a?PW", "X-Amz-Signature=a&b=c"),
            ("a=b\n--password=PW\nc", "a b"),
            ("https://PW@host/a", "me:a://b"),
            // Lists of URLs, and arguments after a URL.
            ("https://me:PW@one:1/,https://you:PW@two:2/", "a b"),
            ("--servers=https://one:1,https://you:PW@two:2/;redis://:PW@three/", "a"),
            ("postgres://PW", "k0s:a@db/k0s https://you:b@two/"),
            ("https://host/a --token=PW", "a b"),
            ("--options=url=https://host/a,password=PW", "a"),
            ("--require-signature=true", ""),
        ] {
            assert_eq!(hidden_in(&form.replace("PW", password)), form.replace("PW", HIDDEN));
        }
    }
}
