//! Writes the help pages: commands grouped by task, flags grouped by subject, and examples.
//!
//! Invariant: every command belongs to a group and has an example that the parser accepts, which the tests check. The examples
//! are in `help/examples.txt`. `cli` prints the pages, and `usage` and `reference` quote the examples.

use clap::{Arg, Command};

use super::screen::{Page, Row, Screen, Tone};

/// Longer lines are hard to read, even if the terminal has room for them.
const COLUMNS_MAX: usize = 100;
const EXAMPLES: &str = include_str!("help/examples.txt");

pub const COMMAND_GROUPS: [(&str, &str); 7] = [
    ("Run k0s", "install start stop restart controller worker sandbox reset"),
    ("Use the cluster", "kubectl kubeconfig token config ctr"),
    ("Find problems", "status check logs sysinfo support-bundle"),
    ("Protect and manage data", "backup restore history datastore etcd"),
    ("Manage keys", "certificate secrets-encrypt"),
    ("Upgrade and download", "upgrade airgap fetch"),
    ("Other commands", "version completion help"),
];

/// The flags that many commands share. All other flags are listed first, under "Options".
const FLAG_GROUPS: [(&str, &str); 4] = [
    (
        "Node options",
        "profile labels taints node-ip node-name kubelet-extra-args enable-cloud-provider cri-socket iptables-mode selinux",
    ),
    (
        "Backup target options",
        "identity allow-unencrypted s3-endpoint s3-region s3-ca-file s3-credentials-file s3-path-style \
         s3-use-metadata-service",
    ),
    ("Directory options", "data-dir run-dir status-socket bin-dir kubelet-root-dir"),
    ("Logging options", "verbose debug logging"),
];

pub struct Example {
    pub purpose: &'static str,
    pub line: &'static str,
}

/// Returns the examples of a command such as `k0s token create`.
pub fn examples(path: &str) -> Vec<Example> {
    let heading = format!("[{path}]");
    let section = EXAMPLES.lines().skip_while(|line| *line != heading).skip(1);
    let lines: Vec<&str> = section.take_while(|line| !line.is_empty()).collect();
    lines
        .as_chunks()
        .0
        .iter()
        .map(|&[purpose, line]| Example { purpose: purpose.trim_start_matches("# "), line })
        .collect()
}

/// Returns the help of the command at `path`, such as `k0s token create`.
pub fn page(mut root: Command, path: &str, screen: Screen) -> Page {
    let screen = screen.at_most(COLUMNS_MAX);
    root.build();
    let find =
        |parent: &'_ Command, name| parent.find_subcommand(name).expect("the path names a command").clone();
    let command = path.split(' ').skip(1).fold(root.clone(), |parent, name| find(&parent, name));
    let mut command = command.term_width(screen.columns);
    let mut page = Page::new(screen);
    add_rendered(
        &mut page,
        command.clone().help_template("{about-with-newline}\n{usage-heading} {usage}"),
        screen,
    );
    if path == root.get_name() {
        add_groups(&mut page, &root);
    } else if command.has_subcommands() {
        add_commands(&mut page, "Commands", command.get_subcommands().filter(|sub| !sub.is_hide_set()), 0);
    }
    command = command.mut_subcommands(|sub| sub.hide(true)).mut_args(grouped).help_template("{all-args}");
    if command.get_arguments().next().is_some() {
        page.blank();
        add_rendered(&mut page, command, screen);
    }
    add_examples(&mut page, &examples(path), screen);
    page
}

fn grouped(argument: Arg) -> Arg {
    let is_member = |names: &str| names.split(' ').any(|name| Some(name) == argument.get_long());
    match FLAG_GROUPS.iter().find(|(_, names)| is_member(names)) {
        Some((heading, _)) => argument.help_heading(*heading),
        None => argument,
    }
}

/// Adds the text that clap writes. clap wraps descriptions, but neither the usage line nor the names of flags.
fn add_rendered(page: &mut Page, mut command: Command, screen: Screen) {
    for line in command.render_help().to_string().trim().lines() {
        let is_heading = line.ends_with(':') && !line.starts_with(' ');
        let span = if is_heading { Tone::Strong.of(line) } else { Tone::Plain.of(line) };
        match line.chars().count() <= screen.columns {
            true => page.line(&[span]),
            false => page.entry(line.len() - line.trim_start().len(), &[span]),
        }
    }
}

fn add_groups(page: &mut Page, root: &Command) {
    let names = |group: &(&str, &'static str)| group.1.split(' ');
    let width = COMMAND_GROUPS.iter().flat_map(names).map(str::len).max().unwrap_or(0);
    for group in &COMMAND_GROUPS {
        add_commands(page, group.0, names(group).filter_map(|name| root.find_subcommand(name)), width);
    }
}

/// `width` is the minimum width of the column of names, so that several lists can be aligned.
fn add_commands<'a>(
    page: &mut Page,
    heading: &str,
    commands: impl Iterator<Item = &'a Command>,
    width: usize,
) {
    let row = |command: &Command| {
        let mut about = command.get_about().map(ToString::to_string).unwrap_or_default();
        about.extend(command.get_visible_aliases().map(|alias| format!(" [alias: {alias}]")));
        about.extend(command.get_long_flag().map(|flag| format!(" [alias: --{flag}]")));
        Row {
            cells: vec![Tone::Plain.of(format!("{:width$}", command.get_name()))],
            notes: vec![Tone::Plain.of(about)],
        }
    };
    add_heading(page, heading);
    page.table(2, &Vec::from_iter(commands.map(row)));
}

fn add_examples(page: &mut Page, examples: &[Example], screen: Screen) {
    add_heading(page, "Examples");
    for (number, Example { purpose, line }) in examples.iter().enumerate() {
        if number > 0 {
            page.blank();
        }
        for part in filled(purpose, screen.columns - "  # ".len()) {
            page.line(&[Tone::Faint.of(format!("  # {part}"))]);
        }
        // A backslash continues the command, so that it can still be copied from a narrow terminal.
        let parts = filled(line, screen.columns - "     \\".len());
        format!("  {}", parts.join(" \\\n    ")).lines().for_each(|part| page.line(&[Tone::Plain.of(part)]));
    }
}

fn add_heading(page: &mut Page, heading: &str) {
    page.blank();
    page.sentences(&[Tone::Strong.of(format!("{heading}:"))]);
}

/// Splits text into lines of at most `columns` columns.
fn filled(text: &str, columns: usize) -> Vec<String> {
    let mut page = Page::new(Screen::PLAIN.at_most(columns));
    page.sentences(&[Tone::Plain.of(text)]);
    page.as_str().lines().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use clap::CommandFactory;

    use super::super::{Cli, parse, usage};
    use super::*;

    fn paths(command: &Command, path: &str) -> Vec<String> {
        let below =
            command.get_subcommands().flat_map(|sub| paths(sub, &format!("{path} {}", sub.get_name())));
        std::iter::once(path.to_owned()).chain(below).collect()
    }

    /// Parses each call of k0s in a shell command line, and returns the names of the called commands, such as `k0s token create`.
    fn called_in(line: &str) -> Vec<String> {
        let words = shlex::split(line).expect(line);
        let calls = words.split(|word| ["|", ">", "&&"].contains(&word.as_str()));
        let calls = calls.filter_map(|call| Some(&call[call.iter().position(|word| word == "k0s")?..]));
        let parsed = |call: &[String]| {
            // kubectl and ctr parse their own arguments.
            let is_passed_on = ["kubectl", "ctr"].contains(&call[1].as_str());
            let own = if is_passed_on { &call[..2] } else { call };
            let arguments: Vec<OsString> = own.iter().map(OsString::from).collect();
            let (_, matches) = parse(&mut usage::as_upstream(Cli::command()), &arguments)
                .unwrap_or_else(|error| panic!("{line}: {error}"));
            let names = std::iter::successors(matches.subcommand(), |(_, below)| below.subcommand());
            names.fold("k0s".to_owned(), |path, (name, _)| format!("{path} {name}"))
        };
        calls.map(parsed).collect()
    }

    #[test]
    fn every_command_has_an_example_that_the_parser_accepts() {
        let all = paths(&Cli::command(), "k0s");
        for path in &all {
            let called: Vec<String> =
                examples(path).iter().flat_map(|example| called_in(example.line)).collect();
            let is_own = |called: &String| format!("{called} ").starts_with(&format!("{path} "));
            assert!(called.iter().any(is_own), "help/examples.txt has no example of `{path}`");
        }
        for section in EXAMPLES.split("\n\n") {
            let lines: Vec<&str> = section.lines().collect();
            assert!(all.iter().any(|path| lines[0] == format!("[{path}]")), "{section}");
            assert!(
                lines[1..].chunks(2).all(|pair| pair.len() == 2 && pair[0].starts_with("# ")),
                "{section}"
            );
        }
    }

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let mut root = Cli::command();
        root.build();
        let mut shown: Vec<_> =
            root.get_subcommands().filter(|sub| !sub.is_hide_set()).map(Command::get_name).collect();
        let mut grouped: Vec<_> = COMMAND_GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
        shown.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(shown, grouped);
    }

    #[test]
    fn every_page_fits_the_terminal_and_names_every_flag() {
        let root = Cli::command();
        for path in paths(&root, "k0s") {
            let command =
                path.split(' ').skip(1).fold(&root, |parent, name| parent.find_subcommand(name).unwrap());
            for columns in [50, 80] {
                let page = page(root.clone(), &path, Screen::PLAIN.at_most(columns));
                let text = page.as_str();
                let fits = |line: &str| line.chars().count() <= columns || !line.trim().contains(' ');
                assert!(text.lines().all(fits) && text.contains("\nExamples:\n  # "), "{text}");
                for flag in
                    command.get_arguments().filter(|flag| !flag.is_hide_set()).filter_map(Arg::get_long)
                {
                    assert!(text.contains(&format!("--{flag}")), "{flag} in {text}");
                }
            }
        }
    }

    #[test]
    fn a_wrapped_example_is_the_same_command() {
        let path = "k0s token pre-shared";
        let page = page(Cli::command(), path, Screen::PLAIN.at_most(40));
        let (_, shown) = page.as_str().split_once("Examples:").unwrap();
        assert!(shown.contains(" \\\n"), "{shown}");
        assert_eq!(shlex::split(&shown.replace("\\\n", "")), shlex::split(examples(path)[0].line));
    }
}
