//! Tests only: keeps the pages of the manual that are generated from the code up to date.

use std::fs;
use std::path::Path;

const UPDATE: &str = "UPDATE_DOCS=1 cargo test -p controller --lib reference";

/// Fails unless the file `name` in `docs/reference` has this content. With `UPDATE_DOCS` set, writes it first.
pub fn check(name: &str, content: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference").join(name);
    let content = format!("<!-- Generated from the code: {UPDATE} -->\n\n{content}");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&path, &content).unwrap();
    }
    let found = fs::read_to_string(&path).unwrap_or_default();
    assert!(found == content, "docs/reference/{name} is out of date: run {UPDATE}");
}

/// Text on one line, with everything escaped that would end a table's cell or be taken for markup.
pub fn inline(text: &str) -> String {
    let mut escaped = String::new();
    let mut is_code = false;
    for character in text.split_whitespace().collect::<Vec<_>>().join(" ").chars() {
        is_code ^= character == '`';
        if character == '|' || !is_code && "<*[".contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}
