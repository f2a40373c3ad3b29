//! Tests only: generates the manual's reference of commands from the command lines of `k0s` and `kine`.

use clap::{Arg, Command, CommandFactory};

use super::Cli;
use crate::generated_page::{self, inline};

const INTRODUCTION: &str = "# Commands

Every command prints its help with `--help`. A flag that is listed for a command also applies to its subcommands. `k0s` exits with status 0
after success, and with 1 after an error. A switch also takes a value, as in `--debug=false`.
";

#[test]
fn the_reference_of_commands_is_up_to_date() {
    let mut page = INTRODUCTION.to_owned();
    describe(&Cli::command(), "k0s", &mut page);
    describe(&kine_rs::flags::kine::Args::command(), "kine", &mut page);
    generated_page::check("commands.md", &page);
}

/// Adds the section of a command, and those of its subcommands.
fn describe(command: &Command, name: &str, page: &mut String) {
    let level = if name.split(' ').count() > 2 { "###" } else { "##" };
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    *page += &format!("\n{level} {name}\n\n{}.", inline(about.trim_end_matches('.')));
    for alias in command.get_visible_aliases() {
        *page += &format!(" Also called `{alias}`.");
    }
    page.push('\n');
    // `k0s install` repeats all flags of the role, and its help says so.
    let arguments = command.get_arguments().filter(|_| !name.starts_with("k0s install "));
    let rows: String = arguments.filter(|argument| !argument.is_hide_set()).map(row).collect();
    if !rows.is_empty() {
        *page += &format!("\n| argument | meaning |\n|---|---|\n{rows}");
    }
    let subcommands: Vec<&Command> = command.get_subcommands().filter(|sub| !sub.is_hide_set()).collect();
    let name_of = |sub: &Command| format!("{name} {}", sub.get_name());
    let link = |sub: &&Command| format!("[{}](#{})", sub.get_name(), name_of(sub).replace(' ', "-"));
    if !subcommands.is_empty() {
        *page += &format!("\nCommands: {}.\n", subcommands.iter().map(link).collect::<Vec<_>>().join(", "));
    }
    if let Some(text) = command.get_after_help() {
        *page += &format!("\n```text\n{}\n```\n", text.to_string().trim_end());
    }
    for sub in subcommands {
        describe(sub, &name_of(sub), page);
    }
}

fn row(argument: &Arg) -> String {
    let takes_value = argument.get_action().takes_values();
    let value = match argument.get_value_names() {
        Some([name, ..]) => name.to_string(),
        _ => argument.get_id().as_str().to_uppercase(),
    };
    let short = argument.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    let usage = match argument.get_long() {
        Some(long) if !takes_value => format!("{short}--{long}"),
        Some(long) if argument.is_require_equals_set() => format!("{short}--{long}[={value}]"),
        Some(long) => format!("{short}--{long} {value}"),
        None => value,
    };

    let help = argument.get_help().map(ToString::to_string);
    let mut parts: Vec<String> =
        argument.get_help_heading().map(str::to_owned).into_iter().chain(help).collect();
    if argument.is_required_set() {
        parts.push("Required".to_owned());
    }
    let values = argument.get_possible_values();
    let values: Vec<&str> =
        values.iter().filter(|value| !value.is_hide_set()).map(|value| value.get_name()).collect();
    if takes_value && !values.is_empty() {
        parts.push(format!("One of `{}`", values.join("`, `")));
    }
    if let Some(default) = argument.get_default_values().first().filter(|default| !default.is_empty()) {
        parts.push(format!("Default: `{}`", default.to_string_lossy()));
    }
    if let Some(variable) = argument.get_env() {
        parts.push(format!("Variable: `{}`", variable.to_string_lossy()));
    }
    format!("| {} | {} |\n", inline(&format!("`{usage}`")), inline(&parts.join(". ")))
}
