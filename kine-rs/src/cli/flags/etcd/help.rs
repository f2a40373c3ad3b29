//! Output of `etcd --help`, in etcd's layout: headings, then each flag with its default and purpose.

use super::table::{Effect, Flag, Kind, SECTIONS};
use std::fmt::Write;

/// Usage lines, printed to standard error with every invalid flag.
pub const USAGE: &str = "Usage:

  etcd [flags]
    Start a server.

  etcd --version
    Show the version.

  etcd -h | --help
    Show all flags.

  etcd --config-file
    Read all settings from the given file, and ignore other flags and environment variables. A duration in the file
    is a whole number of nanoseconds or a text such as \"10m\".
";

/// Lists all flags with their defaults, for standard output.
pub fn help() -> String {
    let mut text = String::new();
    for (heading, flags) in SECTIONS.iter().filter(|(_, flags)| !flags.iter().all(is_in_usage)) {
        write!(text, "\n{heading}:\n").expect("text grows");
        for flag in *flags {
            let default = match flag.name {
                "data-dir" => "${name}.etcd",
                "initial-cluster" => "default=http://localhost:2380",
                _ => flag.default,
            };
            let note = match flag.effect {
                Effect::Some => "",
                Effect::None => " This flag has no effect here.",
                Effect::Refused => " This flag is not supported here, and is refused.",
            };
            writeln!(text, "  --{} '{default}'\n    {}{note}", flag.name, flag.about).expect("text grows");
            if flag.kind == Kind::Gates {
                for gate in super::gates::GATES {
                    let (stage, default) = (gate.stage.name(), gate.default);
                    writeln!(text, "    {}=true|false ({stage} - default={default})", gate.name)
                        .expect("text grows");
                }
            }
        }
    }
    text + "\nWith an unsafe flag, this server no longer guarantees that an acknowledged write is never lost.\n\n\
            The flag --serving-nice does not exist in etcd. It sets the nice value of the threads that serve requests, \
            from -20 to 0. The default is -5.\n"
}

fn is_in_usage(flag: &Flag) -> bool {
    matches!(flag.name, "config-file" | "version" | "serving-nice")
}
