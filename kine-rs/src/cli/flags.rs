//! Turns arguments and environment variables into a `Config`. No file or socket is opened here.
//!
//! The flags of kine and of etcd have a file each. Spellings that Go's flag packages accept but clap does not are first
//! translated to clap's spelling. Called by `main`. Flags without effect are accepted, and listed in one warning.

pub mod duration;
pub mod etcd;
pub mod kine;
pub mod snapshot;

pub use duration::{parse_duration, parse_positive_duration};

/// Rewrites `-name` as `--name`. Go's flag parsers treat both alike, and do not combine short flags as in `-abc`.
pub fn double_dashes(arguments: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut verbatim = false;
    arguments
        .into_iter()
        .map(|argument| {
            verbatim |= argument == "--";
            let single = argument.strip_prefix('-').is_some_and(|name| {
                name.len() > 1 && name.starts_with(|first: char| first.is_ascii_alphabetic())
            });
            if single && !verbatim { format!("-{argument}") } else { argument }
        })
        .collect()
}

/// Parses a boolean in any spelling that Go accepts.
pub fn parse_bool(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(format!("{text:?} is neither true nor false")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_dashes_become_double_ones_but_values_stay() {
        let given = ["-endpoint=x", "--debug", "-v", "-1", "--", "-endpoint"].map(String::from);
        assert_eq!(double_dashes(given), ["--endpoint=x", "--debug", "-v", "-1", "--", "-endpoint"]);
    }
}
