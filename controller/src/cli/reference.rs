//! Tests only: generates the manual's reference of commands from the command lines of `k0s` and `kine`.

use clap::{Arg, Command, CommandFactory};

use super::{Cli, help};
use crate::config::generated_page::{self, inline};

const INTRODUCTION: &str = "# Commands

Every command prints its help with `--help`. A flag that is listed for a command also applies to its subcommands. `k0s` exits with status 0
after success, and with 1 after an error. A switch also takes a value, as in `--debug=false`.
";

/// Groups of flags that several commands share, which the page lists only once. Each entry has the group's subject, a command
/// that has the flags, and their names.
const SHARED: [(&str, &str, &str); 6] = [
    ("directories", "stop", "data-dir run-dir status-socket"),
    ("logging", "stop", "verbose debug"),
    (
        "nodes",
        "worker",
        "join-token token-file verbose debug ignore-pre-flight-checks kubelet-root-dir profile labels taints \
         kubelet-extra-args enable-cloud-provider cri-socket iptables-mode",
    ),
    (
        "targets",
        "restore",
        "config identity allow-unencrypted s3-endpoint s3-region s3-ca-file s3-credentials-file s3-path-style \
         s3-use-metadata-service",
    ),
    ("objects", "history list", "KIND[/NAME] namespace target archive series"),
    ("times", "restore", "at at-revision"),
];

/// An entry of [`SHARED`] as rows of a table. A command links to the group only if it has all of these rows, word for word.
struct Group {
    subject: &'static str,
    rows: Vec<String>,
}

#[test]
fn the_reference_of_commands_is_up_to_date() {
    let k0s = Cli::command();
    let groups = SHARED.map(|(subject, path, names)| {
        let command = path.split(' ').fold(&k0s, |parent, name| parent.find_subcommand(name).expect(name));
        let is_named = |argument: &&Arg| {
            let own = argument.get_long().map_or_else(|| value_name(argument), str::to_owned);
            names.split(' ').any(|name| name == own)
        };
        let rows: Vec<String> = command.get_arguments().filter(is_named).map(row).collect();
        assert_eq!(rows.len(), names.split(' ').count(), "k0s {path} lacks one of: {names}");
        Group { subject, rows }
    });
    let mut page = INTRODUCTION.to_owned();
    describe(&k0s, "k0s", &groups, &mut page);
    describe(&kine_rs::flags::kine::Args::command(), "kine", &groups, &mut page);
    page += "\n[Flags of kine and etcd](kine-flags.md) has the subcommands, and the flags without effect.\n";
    page += "\n## Shared flags\n";
    for Group { subject, rows } in &groups {
        page += &format!("\n### Flags for {subject}\n{}", table(rows));
    }
    generated_page::check("commands.md", &page);
}

/// Adds the section of a command, and those of its subcommands.
fn describe(command: &Command, name: &str, groups: &[Group], page: &mut String) {
    let level = if name.split(' ').count() > 2 { "###" } else { "##" };
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    *page += &format!("\n{level} {name}\n\n{}.", inline(about.trim_end_matches('.')));
    for alias in command.get_visible_aliases() {
        *page += &format!(" Also called `{alias}`.");
    }
    // `k0s install` repeats all flags of the role, and its help says so.
    let arguments = command.get_arguments().filter(|_| !name.starts_with("k0s install "));
    let has_effect =
        |argument: &&Arg| !argument.get_help_heading().is_some_and(|text| text.contains("without effect"));
    let mut rows: Vec<String> =
        arguments.filter(|argument| !argument.is_hide_set()).filter(has_effect).map(row).collect();
    let mut links = Vec::new();
    for Group { subject, rows: shared } in groups {
        if shared.iter().all(|row| rows.contains(row)) {
            rows.retain(|row| !shared.contains(row));
            links.push(format!("[{subject}](#flags-for-{subject})"));
        }
    }
    if !links.is_empty() {
        *page += &format!(" Shared flags: {}.", links.join(", "));
    }
    page.push('\n');
    if !rows.is_empty() {
        *page += &table(&rows);
    }
    let examples = help::examples(name);
    if !examples.is_empty() {
        let lines = examples.iter().map(|example| format!("# {}\n{}\n", example.purpose, example.line));
        *page += &format!("\n```sh\n{}```\n", lines.collect::<String>());
    }
    let subcommands: Vec<&Command> = command.get_subcommands().filter(|sub| !sub.is_hide_set()).collect();
    let name_of = |sub: &Command| format!("{name} {}", sub.get_name());
    if name == "k0s" {
        page.push('\n');
        for (task, names) in help::COMMAND_GROUPS {
            let known = names.split(' ').filter(|name| command.find_subcommand(name).is_some());
            let links: Vec<String> = known.map(|name| format!("[{name}](#k0s-{name})")).collect();
            *page += &format!("- {task}: {}.\n", links.join(", "));
        }
    }
    for sub in subcommands {
        describe(sub, &name_of(sub), groups, page);
    }
}

fn table(rows: &[String]) -> String {
    format!("\n| argument | meaning |\n|---|---|\n{}", rows.concat())
}

fn value_name(argument: &Arg) -> String {
    match argument.get_value_names() {
        Some([name, ..]) => name.to_string(),
        _ => argument.get_id().as_str().to_uppercase(),
    }
}

fn row(argument: &Arg) -> String {
    let takes_value = argument.get_action().takes_values();
    let value = value_name(argument);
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
