//! Gives the command line the rules and error messages of upstream's parser (cobra). A switch takes a value (`--debug=true`, as
//! `k0s install` writes it), a value may begin with a dash, and if a flag is given twice, the last value counts.
//!
//! Pure. Called by `cli`.

use std::ffi::OsString;
use std::str::FromStr;

use clap::builder::ValueParser;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, Command};

use super::help;
use crate::config::GoDuration;

/// Command names of other programs, and the k0s commands to suggest for them.
const SYNONYMS: [(&str, &str); 2] = [("uninstall", "reset"), ("agent", "worker")];

/// Applies upstream's parsing rules to the command and all its subcommands.
pub fn as_upstream(command: Command) -> Command {
    command.args_override_self(true).mut_args(any_value).mut_args(switch).mut_subcommands(as_upstream)
}

/// The word after a flag is its value, whatever it looks like: `--kubelet-extra-args --node-ip=10.0.0.2`.
fn any_value(arg: Arg) -> Arg {
    let takes_next_word =
        !arg.is_positional() && arg.get_action().takes_values() && !arg.is_require_equals_set();
    let may_stand_alone = arg.get_num_args().is_some_and(|values| values.min_values() == 0);
    arg.allow_hyphen_values(takes_next_word && !may_stand_alone)
}

/// Moves the command before the flags that precede it: `k0s --data-dir d status` becomes `k0s status --data-dir d`. Each of those
/// flags is assumed to take a value, except for the logging switches.
pub fn command_first(mut arguments: Vec<OsString>) -> Vec<OsString> {
    const SWITCHES: [&str; 4] = ["-d", "--debug", "-v", "--verbose"];
    let mut at = 1;
    while let Some(word) = arguments.get(at).map(|word| word.to_string_lossy()) {
        if !word.starts_with('-') {
            arguments[1..=at].rotate_right(1);
            break;
        }
        at += if word.contains('=') || SWITCHES.contains(&&*word) { 1 } else { 2 };
    }
    arguments
}

/// Removes each of `flags` that has an empty value: `--flag=` or `--flag ""`. Words after `--` belong to another program.
pub fn without_empty(flags: &[&str], arguments: Vec<OsString>) -> Vec<OsString> {
    let mut kept = Vec::new();
    let mut arguments = arguments.into_iter().peekable();
    while let Some(argument) = arguments.next() {
        if argument == "--" {
            kept.push(argument);
            kept.extend(arguments);
            break;
        }
        let word = argument.to_str().unwrap_or_default();
        let is_empty = match word.strip_suffix('=') {
            Some(flag) => flags.contains(&flag),
            None => flags.contains(&word) && arguments.next_if(|value| value.is_empty()).is_some(),
        };
        if !is_empty {
            kept.push(argument);
        }
    }
    kept
}

fn switch(arg: Arg) -> Arg {
    if !matches!(arg.get_action(), ArgAction::SetTrue) {
        return arg;
    }
    arg.action(ArgAction::Set)
        .num_args(0..=1)
        .require_equals(true)
        .default_value("false")
        .default_missing_value("true")
        .hide_default_value(true)
        .value_name("BOOL")
        .value_parser(ValueParser::new(parse_bool))
}

/// A duration as Go writes it, or whole days as in `7d`.
pub fn parse_lifetime(text: &str) -> Result<GoDuration, <GoDuration as FromStr>::Err> {
    match text.strip_suffix('d').map(str::parse::<u32>) {
        Some(Ok(days)) => format!("{}h", u64::from(days) * 24).parse(),
        _ => text.parse(),
    }
}

/// Parses a boolean in any of the spellings that Go accepts.
pub fn parse_bool(text: &str) -> Result<bool, &'static str> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err("must be true or false"),
    }
}

/// True if the last occurrence of a switch in `arguments` turns it on.
pub fn is_on(arguments: &[String], switch: &str) -> bool {
    let state = |argument: &String| match argument.strip_prefix(switch)? {
        "" => Some(true),
        rest => Some(parse_bool(rest.strip_prefix('=')?) == Ok(true)),
    };
    arguments.iter().rev().find_map(state).unwrap_or(false)
}

/// Suggests the commands or flags that the user may have meant: those that begin with `name`, or differ in at most two letters.
fn suggestions(known: impl Iterator<Item = String>, name: &str) -> String {
    let name = name.to_lowercase();
    let name = SYNONYMS.iter().find(|(word, _)| *word == name).map_or(&*name, |(_, ours)| ours);
    let is_similar = |known: &String| strsim::levenshtein(known, name) <= 2 || known.starts_with(name);
    let lines: String = known.filter(is_similar).map(|known| format!("\t{known}\n")).collect();
    if lines.is_empty() { lines } else { format!("\n\nDid you mean this?\n{lines}") }
}

/// The error message for these arguments: one line, and suggestions below it.
pub fn message(error: &clap::Error, root: &Command, arguments: &[OsString]) -> String {
    let invalid = first(error, ContextKind::InvalidArg);
    let (path, command) = called(root, arguments);
    match error.kind() {
        ErrorKind::InvalidSubcommand => {
            let name = first(error, ContextKind::InvalidSubcommand);
            let known = command.get_subcommands().filter(|known| !known.is_hide_set());
            let suggestions = suggestions(known.map(|known| known.get_name().to_owned()), &name);
            format!("unknown command {name:?} for {path:?}{suggestions}")
        }
        ErrorKind::UnknownArgument => match invalid.strip_prefix('-') {
            Some(long) if long.starts_with('-') => {
                let known =
                    command.get_arguments().filter(|known| !known.is_hide_set()).filter_map(Arg::get_long);
                format!(
                    "unknown flag: {invalid}{}",
                    suggestions(known.map(|long| format!("--{long}")), &invalid)
                )
            }
            Some(short) => {
                let letter = short.chars().next().unwrap_or_default();
                format!("unknown shorthand flag: {letter:?} in {invalid}")
            }
            None => format!("unknown command {invalid:?} for {path:?}"),
        },
        ErrorKind::MissingRequiredArgument => match long_name(&invalid) {
            Some(name) => format!("required flag(s) {name:?} not set"),
            None if invalid.starts_with("<--") => {
                let names =
                    invalid[1..].split('|').filter_map(long_name).map(|name| name.trim_end_matches('>'));
                format!(
                    "at least one of the flags in the group [{}] is required",
                    Vec::from_iter(names).join(" ")
                )
            }
            None => format!("accepts 1 arg(s), received 0{}", missing(command, &path)),
        },
        ErrorKind::InvalidValue | ErrorKind::ValueValidation => {
            let value = first(error, ContextKind::InvalidValue);
            match long_name(&invalid) {
                Some(name) if value.is_empty() && error.kind() == ErrorKind::InvalidValue => {
                    format!("flag needs an argument: --{name}")
                }
                Some(name) => {
                    let flag = with_shorthand(name, command);
                    format!("invalid argument {value:?} for {flag:?} flag: {}", detail(error))
                }
                None => format!("invalid argument {value:?} for {path:?}: {}", detail(error)),
            }
        }
        _ => clap_message(error),
    }
}

/// The lines that name and explain the missing argument of a command, and show an example.
fn missing(command: &Command, path: &str) -> String {
    let Some(argument) = command.get_positionals().next() else { return String::new() };
    let name = argument.get_value_names().and_then(<[_]>::first);
    let name = name.map_or_else(|| argument.get_id().as_str().to_uppercase(), ToString::to_string);
    let meaning = argument.get_help().map(|help| format!(": {help}")).unwrap_or_default();
    let example = help::examples(path).first().map(|example| format!("\nExample: {}", example.line));
    format!("\nMissing argument {name}{meaning}{}", example.unwrap_or_default())
}

fn detail(error: &clap::Error) -> String {
    match std::error::Error::source(error) {
        Some(source) => source.to_string(),
        None => format!("must be one of {}", all(error, ContextKind::ValidValue).join(", ")),
    }
}

fn all(error: &clap::Error, kind: ContextKind) -> Vec<String> {
    match error.get(kind) {
        Some(ContextValue::String(text)) => vec![text.clone()],
        Some(ContextValue::Strings(texts)) => texts.clone(),
        _ => Vec::new(),
    }
}

fn first(error: &clap::Error, kind: ContextKind) -> String {
    all(error, kind).into_iter().next().unwrap_or_default()
}

/// Extracts `config` from `--config <FILE>`. Returns `None` for a positional argument.
fn long_name(arg: &str) -> Option<&str> {
    arg.strip_prefix("--")?.split([' ', '=', '[']).next()
}

/// The subcommand that was called, and its path: `k0s config validate`.
pub fn called<'a>(root: &'a Command, arguments: &[OsString]) -> (String, &'a Command) {
    let mut path = root.get_name().to_owned();
    let mut command = root;
    let mut words = arguments.iter().skip(1);
    while let Some(word) = words.next() {
        let flag = word.to_str().and_then(|word| word.strip_prefix("--"));
        let takes_word = |known: &Arg| known.get_action().takes_values() && !known.is_require_equals_set();
        if command
            .get_arguments()
            .any(|known| flag.is_some() && known.get_long() == flag && takes_word(known))
        {
            words.next();
        } else if let Some(sub) = command.find_subcommand(word) {
            path = format!("{path} {}", sub.get_name());
            command = sub;
        }
    }
    (path, command)
}

/// Formats a flag with its short form, if it has one, as in `-c, --config`.
fn with_shorthand(long: &str, command: &Command) -> String {
    let short = command.get_arguments().find(|arg| arg.get_long() == Some(long)).and_then(Arg::get_short);
    short.map_or_else(|| format!("--{long}"), |short| format!("-{short}, --{long}"))
}

/// Returns clap's own message without the usage text. Upstream k0s does not print the usage with an error either.
fn clap_message(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let text = text.strip_prefix("error: ").unwrap_or(&text);
    let message = text.split("\n\nUsage:").next().unwrap_or(text);
    message.split("\n\nFor more information").next().unwrap_or(message).trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_occurrence_of_a_switch_counts_in_any_spelling() {
        let has = |line: &str| is_on(&Vec::from_iter(line.split(' ').map(str::to_owned)), "--single");
        assert!(has("controller --single --debug") && has("controller --single=1"));
        assert!(!has("controller --singles") && !has("controller --single --single=false"));
    }
}
