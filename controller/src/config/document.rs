//! Converts between bytes and one untyped value: YAML as Go's tools read and write it, or JSON, which is also YAML.
//!
//! Kubernetes configuration is YAML 1.1 in practice (`yes`, `on`, `0777`), so that is what is accepted. Invariant:
//! the constants below bound time and memory for any input; a document beyond them is an error.

use std::borrow::Cow;

use serde::de::IgnoredAny;
use serde_json::{Map, Value};
use serde_saphyr::{DuplicateKeyPolicy, Error, Options, budget, options};
use worker::host::text::{self, NotText};

/// The largest file that is read. The configuration may be stored in etcd, whose limit is 1.5 MiB.
pub const BYTES_MAX: usize = 1024 * 1024;
/// Limits for a configuration, whose deepest real field is nested nine levels deep.
const SIZE_MAX: Size = Size { levels: 48, values: 100_000, aliases: 1_000 };
/// Limit for a file of manifests: definitions of custom resources are long and deep.
pub const MANIFESTS_BYTES_MAX: usize = 32 * 1024 * 1024;
const MANIFESTS_SIZE_MAX: Size = Size { levels: 120, values: 4_000_000, aliases: 100_000 };

/// Limits of a document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    /// The nesting depth of collections.
    levels: usize,
    /// The number of values, including those that aliases repeat.
    values: usize,
    aliases: usize,
}

/// The first document of the input.
#[derive(Debug)]
pub struct Document {
    /// `null` for an empty input.
    pub root: Value,
    /// True if more documents follow. They are not read.
    pub is_followed: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum DocumentError {
    #[error("is larger than {0} bytes")]
    TooLarge(usize),
    #[error("is not UTF-8 at byte {0}")]
    NotUtf8(usize),
    #[error(
        "is too complex: the limits are {levels} levels, {values} values and {aliases} YAML aliases",
        levels = .0.levels, values = .0.values, aliases = .0.aliases
    )]
    TooComplex(Size),
    #[error("line {line}, column {column}: field {key:?} is given twice")]
    DuplicateKey { line: u64, column: u64, key: String },
    #[error("line {line}, column {column}: number out of range")]
    NumberOutOfRange { line: u64, column: u64 },
    #[error("is not valid YAML: {0}")]
    Syntax(String),
}

/// Reads the first document.
///
/// # Errors
/// If it is not valid or exceeds the limits. The rest of the input is only inspected enough to see
/// that a second document follows.
pub fn parse(bytes: &[u8]) -> Result<Document, DocumentError> {
    let (text, damage) = decode(bytes, BYTES_MAX)?;
    let mut reader = text.as_bytes();
    let options = limits(SIZE_MAX, DuplicateKeyPolicy::Error);
    let mut documents = serde_saphyr::read_with_options::<_, Value>(&mut reader, options);
    let root = documents.next().transpose().map_err(|error| reworded(&error, SIZE_MAX));
    let root = undamaged(root.map(Option::unwrap_or_default), damage)?;
    let is_followed = documents.next().is_some();
    Ok(Document { root, is_followed })
}

/// Reads all documents of a file of manifests as kubectl does: the last of two equal keys counts, and JSON objects need no `---`.
///
/// # Errors
/// If one of them is not valid, or if together they exceed the limits.
pub fn parse_all(bytes: &[u8]) -> Result<Vec<Value>, DocumentError> {
    let (text, damage) = decode(bytes, MANIFESTS_BYTES_MAX)?;
    // Files that were joined with `cat` have their byte order marks in the middle.
    let text = text.replace("\n\u{feff}", "\n");
    let mut values = 0;
    let mut checked = |document| {
        let document = undamaged(document, damage)?;
        values += count(&document);
        let is_small = values <= MANIFESTS_SIZE_MAX.values;
        is_small.then_some(document).ok_or(DocumentError::TooComplex(MANIFESTS_SIZE_MAX))
    };
    let json = || serde_json::Deserializer::from_str(&text);
    if text.trim_start().starts_with('{') && json().into_iter::<IgnoredAny>().all(|value| value.is_ok()) {
        let syntax = |error: serde_json::Error| DocumentError::Syntax(error.to_string());
        return json().into_iter().map(|document| checked(document.map_err(syntax))).collect();
    }
    let mut reader = text.as_bytes();
    let options = limits(MANIFESTS_SIZE_MAX, DuplicateKeyPolicy::LastWins);
    serde_saphyr::read_with_options(&mut reader, options)
        .map(|document| checked(document.map_err(|error| reworded(&error, MANIFESTS_SIZE_MAX))))
        .collect()
}

/// Returns the text, and the offset of the first byte that is not UTF-8. Such bytes are replaced, as they do no harm in comments.
fn decode(bytes: &[u8], bytes_max: usize) -> Result<(Cow<'_, str>, Option<usize>), DocumentError> {
    if bytes.len() > bytes_max {
        return Err(DocumentError::TooLarge(bytes_max));
    }
    Ok(match text::decode(bytes) {
        Ok(text) => (text, None),
        Err(NotText(place)) => (String::from_utf8_lossy(bytes), Some(place)),
    })
}

/// Refuses a document that has an invalid UTF-8 byte outside of its comments.
fn undamaged(document: Result<Value, DocumentError>, damage: Option<usize>) -> Result<Value, DocumentError> {
    let is_whole = |value: &Value| !value.to_string().contains(char::REPLACEMENT_CHARACTER);
    match damage {
        Some(place) if !document.as_ref().is_ok_and(is_whole) => Err(DocumentError::NotUtf8(place)),
        _ => document,
    }
}

fn count(value: &Value) -> usize {
    1 + match value {
        Value::Array(items) => items.iter().map(count).sum(),
        Value::Object(map) => map.values().map(count).sum(),
        _ => 0,
    }
}

fn limits(size: Size, duplicate_keys: DuplicateKeyPolicy) -> Options {
    options! {
        budget: budget! {
            max_depth: size.levels,
            max_nodes: size.values,
            // The parser emits two events for a collection: its start and its end.
            max_events: 2 * size.values,
            max_documents: size.values,
            max_aliases: size.aliases,
            max_anchors: size.aliases,
            max_merge_keys: size.aliases,
            enforce_alias_anchor_ratio: false,
        },
        duplicate_keys: duplicate_keys,
        legacy_octal_numbers: true,
        // A snippet could contain a password, and errors are logged.
        with_snippet: false,
    }
}

fn reworded(error: &Error, limit: Size) -> DocumentError {
    match error {
        Error::Budget { .. }
        | Error::AliasReplayLimitExceeded { .. }
        | Error::AliasReplayStackDepthExceeded { .. } => DocumentError::TooComplex(limit),
        Error::DuplicateMappingKey { key: Some(key), location } => {
            DocumentError::DuplicateKey { line: location.line(), column: location.column(), key: key.clone() }
        }
        Error::NonFiniteFloat { location, .. } => {
            DocumentError::NumberOutOfRange { line: location.line(), column: location.column() }
        }
        Error::AliasError { error, .. } => reworded(error, limit),
        _ => DocumentError::Syntax(error.to_string()),
    }
}

/// Writes a mapping as Go's tools do: keys are sorted, lists are not indented, and strings are quoted only where necessary.
/// serde-saphyr's writer puts addresses in quotes, which upstream's output does not have.
pub fn write(root: &Map<String, Value>) -> String {
    let mut text = String::new();
    write_mapping(root, 0, &mut text);
    text
}

fn write_mapping(map: &Map<String, Value>, indent: usize, text: &mut String) {
    /// A YAML parser looks at most 1,024 characters ahead for the colon after a key.
    const IMPLICIT_KEY_BYTES_MAX: usize = 1000;
    let mut entries: Vec<_> = map.iter().collect();
    entries.sort_by_key(|(key, _)| *key);
    for (n, (key, value)) in entries.into_iter().enumerate() {
        if n > 0 {
            text.extend(std::iter::repeat_n(' ', indent));
        }
        match scalar(&Value::from(key.as_str())) {
            key if key.len() > IMPLICIT_KEY_BYTES_MAX => text.push_str(&format!("? {key}\n{:indent$}", "")),
            key => text.push_str(&key),
        }
        text.push(':');
        write_value(value, indent, text);
    }
}

/// Writes the value after `key:` or `-`, with the end of its line. `indent` is that of the key.
fn write_value(value: &Value, indent: usize, text: &mut String) {
    const STEP: usize = 2;
    match value {
        Value::Object(map) if !map.is_empty() => {
            text.push('\n');
            text.extend(std::iter::repeat_n(' ', indent + STEP));
            write_mapping(map, indent + STEP, text);
        }
        Value::Array(items) if !items.is_empty() => {
            text.push('\n');
            for item in items {
                text.extend(std::iter::repeat_n(' ', indent));
                text.push('-');
                match item {
                    Value::Object(map) if !map.is_empty() => {
                        text.push(' ');
                        write_mapping(map, indent + STEP, text);
                    }
                    item => write_value(item, indent + STEP, text),
                }
            }
        }
        Value::String(lines) if is_block(lines) => {
            text.push_str(if lines.ends_with('\n') { " |\n" } else { " |-\n" });
            for line in lines.lines() {
                if !line.is_empty() {
                    text.extend(std::iter::repeat_n(' ', indent + STEP));
                    text.push_str(line);
                }
                text.push('\n');
            }
        }
        scalar_or_empty => {
            text.push(' ');
            text.push_str(&scalar(scalar_or_empty));
            text.push('\n');
        }
    }
}

/// True for a multi-line string that can be written as a YAML block scalar, and is read back unchanged.
fn is_block(text: &str) -> bool {
    let is_plain = |c: char| c == '\n' || c == ' ' || c.is_ascii_graphic();
    text.trim_end_matches('\n').contains('\n')
        && !text.starts_with([' ', '\n'])
        && !text.ends_with("\n\n")
        && text.chars().all(is_plain)
        && text.lines().all(|line| !line.ends_with(' '))
}

/// Writes a scalar on one line: as plain text if every YAML parser reads that as the same text, else in double quotes.
fn scalar(value: &Value) -> String {
    let Value::String(text) = value else { return value.to_string() };
    let word = |c: char| c.is_ascii_alphanumeric() || "./_~-+@:".contains(c);
    let is_plain = text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '/')
        && !text.ends_with(':')
        && text.chars().all(word)
        // YAML 1.1 reads 1:30 as a number in base 60.
        && !(text.contains(':') && text.chars().all(|c| c.is_ascii_digit() || c == ':'))
        && parse(text.as_bytes()).is_ok_and(|document| document.root == *value);
    if is_plain { text.clone() } else { double_quoted(text) }
}

fn double_quoted(text: &str) -> String {
    let mut quoted = String::with_capacity(text.len() + 2);
    quoted.push('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            '\n' => quoted.push_str("\\n"),
            ' '..='~' | '\u{a0}'..='\u{2027}' | '\u{202a}'..='\u{d7ff}' | '\u{e000}'..='\u{fefe}' => {
                quoted.push(c)
            }
            _ => quoted.push_str(&format!("\\U{:08x}", u32::from(c))),
        }
    }
    quoted.push('"');
    quoted
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn root(text: &str) -> Value {
        parse(text.as_bytes()).unwrap().root
    }

    fn error(text: &str) -> String {
        parse(text.as_bytes()).unwrap_err().to_string()
    }

    #[test]
    fn scalars_mean_what_go_takes_them_for() {
        assert_eq!(
            root("[yes, on, y, True, no, off, n, FALSE]"),
            json!([true, true, true, true, false, false, false, false])
        );
        assert_eq!(
            root("[0777, 0x1f, 0b11, 1_000, +5, 1e3, 6443.0]"),
            json!([511, 31, 3, 1000, 5, 1e3, 6443.0])
        );
        assert_eq!(root("[~, null, Null, NULL, '']"), json!([null, null, null, null, ""]));
        assert_eq!(
            root("['yes', \"0777\", 1:30, 2001-01-01, 10.0.0.0/8]"),
            json!(["yes", "0777", "1:30", "2001-01-01", "10.0.0.0/8"])
        );
    }

    #[test]
    fn json_crlf_bom_and_merge_keys_are_fine() {
        assert_eq!(root("{\"a\": {\"b\": [1, \"x\"]}}"), json!({"a": {"b": [1, "x"]}}));
        assert_eq!(root("\u{feff}a: 1\r\nb: |\r\n  x\r\n  y\r\n"), json!({"a": 1, "b": "x\ny\n"}));
        assert_eq!(
            root("a: &x {p: 1, q: 2}\nb: {<<: *x, q: 3}"),
            json!({"a": {"p": 1, "q": 2}, "b": {"p": 1, "q": 3}})
        );
    }

    #[test]
    fn utf16_and_latin1_in_comments_are_fine() {
        let utf16: Vec<u8> = "\u{feff}a: é\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [&utf16[..], b"# Andr\xe9\na: \xc3\xa9"] {
            assert_eq!(parse(bytes).unwrap().root, json!({"a": "é"}));
            assert_eq!(parse_all(bytes).unwrap(), [json!({"a": "é"})]);
        }
        assert!(matches!(parse_all(b"a: Andr\xe9"), Err(DocumentError::NotUtf8(7))));
    }

    #[test]
    fn manifests_are_read_as_kubectl_reads_them() {
        for text in [
            "a: 0\na: 1\n---\nb: 2",
            "\u{feff}a: 1\n---\n\u{feff}b: 2",
            "a: 1\n\u{feff}---\nb: 2",
            "{\n\t\"a\": 1\n}\n{\"b\": 2}",
            "{\"a\": 1}\n---\n{b: 2}",
        ] {
            assert_eq!(parse_all(text.as_bytes()).unwrap(), [json!({"a": 1}), json!({"b": 2})], "{text:?}");
        }
        let aliases = format!("- &a {{x: 1}}\n{}", "- {<<: *a}\n".repeat(2000));
        assert_eq!(parse_all(aliases.as_bytes()).unwrap()[0][2000], json!({"x": 1}));
        assert_eq!(parse_all("---\na: 1\n".repeat(2000).as_bytes()).unwrap().len(), 2000);
    }

    #[test]
    fn only_the_first_document_is_read() {
        for (text, is_followed) in
            [("a: 1", false), ("a: 1\n---\n", false), ("---\na: 1\n...\n", false), ("a: 1\n---\nb: 2", true)]
        {
            let document = parse(text.as_bytes()).unwrap();
            assert_eq!((document.root, document.is_followed), (json!({"a": 1}), is_followed), "{text:?}");
        }
        for empty in ["", "# nothing\n", "---\n", "null", "---\n---\n", "\u{feff}"] {
            assert_eq!(root(empty), Value::Null, "{empty:?}");
        }
    }

    #[test]
    fn broken_yaml_is_refused_with_its_place() {
        assert_eq!(error("a:\n  b: 1\n  b: 2\n"), "line 3, column 3: field \"b\" is given twice");
        assert!(error("a:\n\tb: 1\n").contains("line 2"), "{}", error("a:\n\tb: 1\n"));
        for bad in [
            "a: [1",
            "a: *nobody",
            "a: &a [*a]",
            "a: .inf",
            "a: 'x",
            "[1, 2]: x",
            "a: b: c",
            "{a: 1",
            "%FOO\n%\n",
            "\u{0}",
        ] {
            assert!(parse(bad.as_bytes()).is_err(), "{bad:?}");
        }
        assert_eq!(parse(b"a: \xff").unwrap_err().to_string(), "is not UTF-8 at byte 3");
    }

    #[test]
    fn written_yaml_looks_like_gos_output() {
        let value = json!({
            "address": "192.0.2.10", "cidr": "10.0.0.0/8", "bind": "0.0.0.0:10249", "ip": "::1", "ipv6": "2001:db8::1", "path": "/a/b~c",
            "empty": "", "yes": "yes", "y": "n", "octal": "0777", "float": "1e3", "base60": "1:30", "null": "null",
            "date": "2001-01-01", "comment": "a # b", "map": "a: b", "lines": "a\nb\n", "star": "*x", "number": 7, "on": true,
            "list": ["a", {"b": 1, "c": {"d": []}}, [1, [2]], {}], "nothing": {},
        });
        let text = write(value.as_object().unwrap());
        assert_eq!(root(&text), value, "{text}");
        for line in [
            "address: 192.0.2.10",
            "bind: 0.0.0.0:10249",
            "cidr: 10.0.0.0/8",
            "\"yes\": \"yes\"",
            "nothing: {}",
        ] {
            assert!(text.lines().any(|written| written == line), "{line} in\n{text}");
        }
        assert!(text.contains("\nlist:\n- a\n- b: 1\n  c:\n    d: []\n"), "{text}");
    }

    #[test]
    fn bombs_are_refused() {
        let mut laughs = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
        for n in 1..30 {
            let aliases = vec![format!("*a{}", n - 1); 10].join(", ");
            laughs += &format!("a{n}: &a{n} [{aliases}]\n");
        }
        assert!(matches!(parse(laughs.as_bytes()), Err(DocumentError::TooComplex(_))));
        let stairs: String = (0..500).map(|n| format!("{}a:\n", " ".repeat(n))).collect();
        assert!(matches!(parse(stairs.as_bytes()), Err(DocumentError::TooComplex(_))));
        assert!(parse("[".repeat(100_000).as_bytes()).is_err());
        assert!(parse("{a: ".repeat(50_000).as_bytes()).is_err());
        assert!(parse("- ".repeat(100_000).as_bytes()).is_err());
        assert!(matches!(parse(&vec![b'#'; BYTES_MAX + 1]), Err(DocumentError::TooLarge(_))));
        assert!(matches!(parse("- x\n".repeat(200_000).as_bytes()), Err(DocumentError::TooComplex(_))));
    }
}
