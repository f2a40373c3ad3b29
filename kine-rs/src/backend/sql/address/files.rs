//! Parsers for PostgreSQL's client files: the service file and the password file.

use super::settings::{AddressError, Host, Settings, invalid};
use std::path::Path;

/// Limit on the size of a service file.
const SERVICES_BYTES_MAX: u64 = 1 << 20;

/// Parameters in the section `[name]` of a service file.
pub(super) fn service(file: &Path, name: &str) -> Result<Vec<(String, String)>, AddressError> {
    let refused = |reason: &str| invalid("service", &format!("the file {} {reason}", file.display()));
    let unreadable = |error: std::io::Error| refused(&format!("cannot be read: {error}"));
    let metadata = file.metadata().map_err(unreadable)?;
    if !metadata.is_file() || metadata.len() > SERVICES_BYTES_MAX {
        return Err(refused("is not a service file"));
    }
    let text = std::fs::read_to_string(file).map_err(unreadable)?;
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let heading = format!("[{name}]");
    lines.find(|line| *line == heading).ok_or_else(|| refused("has no such service"))?;
    let parameter = |line: &str| match line.split_once('=') {
        Some((name, value)) => Ok((name.trim().to_owned(), value.trim().to_owned())),
        None => Err(refused("has a line that is not NAME=VALUE")),
    };
    lines.take_while(|line| !line.starts_with('[')).map(parameter).collect()
}

/// Finds the password for a host in the text of a password file, whose lines are `host:port:database:user:password`. If no
/// line matches the host, the password of the endpoint's first host is used, as in the Go kine's PostgreSQL driver.
pub fn listed_password(text: &str, settings: &Settings, host: &Host) -> Option<String> {
    [host, &settings.hosts[0]].into_iter().find_map(|host| {
        let (name, port) = match host {
            Host::Tcp { name, port, .. } => (name.as_str(), port.to_string()),
            Host::Unix { port, .. } => ("localhost", port.to_string()),
        };
        let wanted = [name, &port, &settings.database, &settings.user];
        let matches = |fields: &Vec<String>| {
            fields.len() > wanted.len()
                && wanted.iter().zip(fields).all(|(wanted, field)| field == "*" || field == wanted)
        };
        let lines = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
        lines.map(fields).find(matches).map(|fields| fields[wanted.len()..].join(":"))
    })
}

/// Splits a line at colons. A backslash makes a colon or a backslash an ordinary character.
fn fields(line: &str) -> Vec<String> {
    let (mut fields, mut field) = (Vec::new(), String::new());
    let mut characters = line.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '\\' => field.push(characters.next_if(|next| matches!(next, ':' | '\\')).unwrap_or('\\')),
            ':' => fields.push(std::mem::take(&mut field)),
            other => field.push(other),
        }
    }
    fields.push(field);
    fields
}
