//! Checks that a value has the type of its flag, with the error texts of Go and etcd.

use super::gates::Switches;
use super::table::Kind;
use crate::cli::flags::{parse_bool, parse_duration};

/// The error text of Go's flag package for an invalid number, duration or boolean.
const PARSE_ERROR: &str = "parse error";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum NumberError {
    #[error("{PARSE_ERROR}")]
    Syntax,
    #[error("value out of range")]
    Range,
}

/// # Errors
/// Returns the reason why the value is refused.
pub fn check(kind: Kind, value: &str) -> Result<(), String> {
    match kind {
        Kind::Text | Kind::Anything => Ok(()),
        Kind::Bool => parse_bool(value).map(drop).map_err(|_| PARSE_ERROR.to_owned()),
        Kind::Int => number(value).and_then(fits::<i64>).map(drop).map_err(|error| error.to_string()),
        Kind::Uint => number(value).and_then(fits::<u64>).map(drop).map_err(|error| error.to_string()),
        Kind::Uint32 => number(value).and_then(fits::<u32>).map(drop).map_err(|error| {
            let error = if error == NumberError::Syntax { "invalid syntax" } else { &error.to_string() };
            format!("strconv.ParseUint: parsing {value:?}: {error}")
        }),
        Kind::Duration => parse_duration(value.strip_prefix('-').unwrap_or(value))
            .map(drop)
            .map_err(|_| PARSE_ERROR.to_owned()),
        Kind::Urls if value.is_empty() => Ok(()),
        Kind::Origins if value == "*" => Ok(()),
        Kind::Urls | Kind::Origins => value.split(',').try_for_each(|url| check_url(url.trim())),
        Kind::Gates => Switches::parse(value).map(drop),
        Kind::OneOf(values) if values.contains(&value) => Ok(()),
        Kind::OneOf(_) => Err("invalid value".to_owned()),
        Kind::SomeOf(values) => match value.split(',').find(|value| !values.contains(value)) {
            None => Ok(()),
            Some(value) => Err(format!("invalid value {value:?}")),
        },
    }
}

/// A whole number in one of Go's notations: `10`, `1_000`, `0x1f`, `0o17`, `017`, `0b1`.
///
/// # Errors
/// Fails if the text is not a number, or does not fit into an `i128`.
pub fn number(text: &str) -> Result<i128, NumberError> {
    let (negative, digits) = match text.strip_prefix(['-', '+']) {
        Some(digits) => (text.starts_with('-'), digits),
        None => (false, text),
    };
    if digits.split('_').any(str::is_empty) {
        return Err(NumberError::Syntax);
    }
    let lower = digits.replace('_', "").to_ascii_lowercase();
    let (radix, digits) = match lower.as_bytes() {
        [b'0', b'x', ..] => (16, &lower[2..]),
        [b'0', b'o', ..] => (8, &lower[2..]),
        [b'0', b'b', ..] => (2, &lower[2..]),
        [b'0', _, ..] => (8, &lower[1..]),
        _ => (10, lower.as_str()),
    };
    if digits.is_empty() || !digits.chars().all(|digit| digit.is_digit(radix)) {
        return Err(NumberError::Syntax);
    }
    let number = i128::from_str_radix(digits, radix).map_err(|_| NumberError::Range)?;
    Ok(if negative { -number } else { number })
}

fn fits<T: TryFrom<i128>>(number: i128) -> Result<T, NumberError> {
    // Go reports a negative number for an unsigned type as a syntax error.
    let problem =
        if number < 0 && T::try_from(-1).is_err() { NumberError::Syntax } else { NumberError::Range };
    T::try_from(number).map_err(|_| problem)
}

fn check_url(url: &str) -> Result<(), String> {
    let (scheme, rest) = url.split_once(':').unwrap_or(("", url));
    match scheme {
        "http" | "https" => {
            let rest = rest.strip_prefix("//").unwrap_or("");
            let (host, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
            if !is_host_and_port(host) {
                return Err(format!("URL address does not have the form \"host:port\": {url}"));
            }
            if path.starts_with('/') {
                return Err(format!("URL must not contain a path: {url}"));
            }
            Ok(())
        }
        "unix" | "unixs" => Ok(()),
        scheme if scheme.starts_with(|first: char| first.is_ascii_digit()) => {
            Err(format!("parse {url:?}: first path segment in URL cannot contain colon"))
        }
        _ => Err(format!("URL scheme must be http, https, unix, or unixs: {url}")),
    }
}

/// True if Go can split the text into host and port. For that, the text must have exactly one colon, or a colon after the
/// brackets of an IPv6 address.
fn is_host_and_port(text: &str) -> bool {
    match text.strip_prefix('[').map(|rest| rest.split_once(']')) {
        Some(after) => after.is_some_and(|(_, port)| port.starts_with(':')),
        None => text.matches(':').count() == 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_parsed_as_in_go() {
        assert_eq!(["1_0", "0x1F", "017", "0b11", "-5"].map(number), [10, 31, 15, 3, -5].map(Ok));
        let error = |kind, value| check(kind, value).unwrap_err();
        let bad = [(Kind::Uint, "x"), (Kind::Uint, "-1"), (Kind::Int, ""), (Kind::Int, "1__0")];
        assert_eq!(bad.map(|(kind, text)| error(kind, text)), [PARSE_ERROR; 4]);
        assert_eq!(error(Kind::Uint, "99999999999999999999"), "value out of range");
        assert_eq!(error(Kind::Uint32, "-1"), "strconv.ParseUint: parsing \"-1\": invalid syntax");
        let text = "strconv.ParseUint: parsing \"4294967296\": value out of range";
        assert_eq!(error(Kind::Uint32, "4294967296"), text);
    }

    #[test]
    fn urls_are_hosts_with_ports_or_sockets() {
        for good in [
            "http://h:1",
            "https://[::1]:2",
            "unix://a:1",
            "unix:/run/a",
            "unixs://a",
            "",
            "http://a:1, http://b:2",
        ] {
            assert_eq!(check(Kind::Urls, good), Ok(()), "{good}");
        }
        let error = |url| check(Kind::Urls, url).unwrap_err();
        assert_eq!(error("http://h"), "URL address does not have the form \"host:port\": http://h");
        assert_eq!(error("http://h:1/x"), "URL must not contain a path: http://h:1/x");
        assert_eq!(error("h:1"), "URL scheme must be http, https, unix, or unixs: h:1");
        let text = "parse \"127.0.0.1:1\": first path segment in URL cannot contain colon";
        assert_eq!(error("127.0.0.1:1"), text);
        assert_eq!(check(Kind::Origins, "*"), Ok(()));
        assert!(check(Kind::Origins, "nowhere").is_err());
    }
}
