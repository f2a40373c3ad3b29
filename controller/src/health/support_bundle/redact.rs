//! Removes secrets from a text: known secret values, and anything whose form or name suggests a secret. Pure.

use std::sync::LazyLock;

use regex::bytes::Regex;
use serde_json::Value;

use super::known::{Finder, Known};
use crate::config::HIDDEN;

/// Matches the end of the name of a flag, field or variable that holds a secret.
const NAME: &str = r"(?:passw(?:or)?ds?|passphrase|[a-z_]pass|secret|token|(?:secret|access|api|private)[-_]?key(?:_id)?|key-data|auth|authorization|credentials?|signature)";
const VALUE: &str = r#"(?:\\"[^\n]*?\\"|"(?:[^"\\\n]|\\.)*"|'[^'\n]*'|(?:(?:basic|bearer) +)?[^\s"]+)"#;

/// Patterns for text that looks like a secret. The capture group `secret` is the part that is hidden.
static FORMS: LazyLock<[Regex; 7]> = LazyLock::new(|| {
    [
        r"(?<secret>-----BEGIN [A-Z ]*PRIVATE KEY(?s:.*?)(?:-----END [A-Z ]*-----|\z))",
        // Join tokens, PEM in base64, service account tokens, and `age` keys.
        r"(?<secret>(?:H4sI|LS0tLS1CRUdJTi|eyJ|AGE-SECRET-KEY-)[\w+/=.-]{20,})",
        // A bootstrap token.
        r"\b[a-z0-9]{6}\.(?<secret>[a-z0-9]{16})\b",
        r"://[^/:@\s]*:(?<secret>\S+)@",
        r"(?i)\b(?:basic|bearer) +(?<secret>[\w+/=.-]{12,})",
        &format!(r#"(?i){NAME}\\?["']? ?[:=] ?\[?(?<secret>{VALUE})"#),
        &format!(r#"(?i)--[\w-]*{NAME}["']?(?: +|\n *- )(?<secret>{VALUE})"#),
    ]
    // Turn Unicode off, because Unicode word boundaries would make the search slow.
    .map(|form| Regex::new(&format!("(?-u){form}")).expect("it is valid"))
});

pub struct Redactor(Finder);

impl Redactor {
    pub fn new(known: Known) -> Redactor {
        Redactor(known.into_finder())
    }

    pub fn in_text(&self, text: &str) -> String {
        let mut spans = self.0.find(text.as_bytes());
        spans.extend(by_form(text));
        spans.sort_by_key(|span| span.start);
        let mut kept = Vec::new();
        let mut end = None;
        for span in spans {
            if end < Some(span.start) {
                kept.extend_from_slice(&text.as_bytes()[end.unwrap_or(0)..span.start]);
                kept.extend_from_slice(HIDDEN.as_bytes());
            }
            end = end.max(Some(span.end));
        }
        kept.extend_from_slice(&text.as_bytes()[end.unwrap_or(0)..]);
        String::from_utf8_lossy(&kept).into_owned()
    }

    pub fn in_document(&self, document: &mut Value) {
        match document {
            Value::String(text) => *text = self.in_text(text),
            Value::Array(items) => items.iter_mut().for_each(|item| self.in_document(item)),
            Value::Object(fields) => fields.values_mut().for_each(|value| self.in_document(value)),
            _ => {}
        }
    }
}

/// Returns the byte ranges of `text` that look like secrets.
pub fn by_form(text: &str) -> impl Iterator<Item = std::ops::Range<usize>> {
    let found = FORMS
        .iter()
        .flat_map(|form| form.captures_iter(text.as_bytes()))
        .filter_map(|groups| groups.name("secret"));
    found
        .filter(|secret| {
            ![&b"true"[..], b"false", b"\"\"", b"\"true\"", b"\"false\""].contains(&secret.as_bytes())
        })
        .map(|secret| secret.range())
}

/// Returns a containerd TOML file without its comments, and with its tables for logins, headers and environment variables hidden.
/// Those tables are hidden whole, because their keys may have any name.
pub fn toml_without_logins(text: &str) -> String {
    fn hide(table: &mut toml::Table) {
        for (key, value) in table {
            match value {
                _ if ["auth", "auths", "header", "headers", "env"].contains(&key.to_lowercase().as_str()) => {
                    *value = HIDDEN.into()
                }
                toml::Value::Table(inner) => hide(inner),
                _ => {}
            }
        }
    }
    let Ok(mut table) = text.parse() else { return "# left out: it is not valid TOML\n".to_owned() };
    hide(&mut table);
    table.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_go_by_value_form_or_name_and_the_rest_stays() {
        let mut known = Known::new();
        known.insert(b"known hush");
        known.insert(b"hush, too");
        let redactor = Redactor::new(known);
        for text in [
            "a known hush, too",
            "-----BEGIN EC PRIVATE KEY-----\nhush\n-----END EC PRIVATE KEY-----",
            "H4sIAAAAAAAChush5678901234567890+/hush==",
            "eyJhbGciOiJSUzI1NiIsImtpZCI6.hush.hush",
            "abcdef.hush567890123456",
            "mysql://root:hush@/hüsh@tcp(db)/k0s",
            "Authorization: Basic hush",
            "AWS_SECRET_ACCESS_KEY=hush",
            r#"err="{\"password\":\"a hush\"}""#,
            r#"password = "a \" hush""#,
            "- --client-secret\n- hush",
            "authPass: 'a hush'",
        ] {
            let redacted = redactor.in_text(&format!("{text} stays"));
            assert!(!redacted.contains("hush") && redacted.ends_with(" stays"), "{redacted}");
        }
        let plain = "--token-file=/etc/k0s/token --anonymous-auth=false https://10.0.0.1:6443/api secret \"a\" not found";
        assert_eq!(redactor.in_text(plain), plain);
        assert_eq!(
            toml_without_logins("a = 1 # hush\n[headers]\nx = 'hush'"),
            "a = 1\nheaders = \"<hidden>\"\n"
        );
    }
}
