//! `k0s ctr`: containerd's own client, connected to the containerd of the node on this machine.
//!
//! Invariant: ctr gets its arguments as they were typed, except for `--data-dir` and `--run-dir`, which are flags of k0s. The k0s
//! process is replaced by ctr. Running k0s through a link named `ctr` has the same effect.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, bail};
use worker::host::executables::{LAUNCHED_FROM, SearchPath};
use worker::role::containerd::client::NAMESPACE;

use super::{instance, kubectl, needs};

/// Returns the arguments for ctr, if the command is `k0s ctr` or if k0s was started under ctr's name.
pub fn own_arguments(arguments: &[OsString]) -> Option<&[OsString]> {
    let name = arguments.first().and_then(|program| Path::new(program).file_name())?;
    if name == "ctr" || name == "k0s-ctr" {
        return Some(&arguments[1..]);
    }
    (arguments.get(1)? == "ctr").then(|| &arguments[2..])
}

pub fn run(arguments: &[OsString]) -> anyhow::Result<()> {
    let (choices, arguments) = kubectl::split(arguments)?;
    let located = instance::locate(choices)?;
    let socket = located.paths.containerd_socket();
    let is_help =
        arguments.is_empty() || arguments.iter().any(|argument| argument == "--help" || argument == "-h");
    if !is_help && !socket.exists() {
        bail!(needs::obstacle_to_ctr(&located).unwrap_or_else(|| format!(
            "k0s runs no containerd on this machine ({} does not exist): run this command on a worker, or on a controller \
             with --enable-worker, that does not use --cri-socket",
            socket.display()
        )));
    }
    let ctr = SearchPath::of(&located.paths).find("ctr")?;
    // Pass the settings as environment variables, so that the user's own flags override them.
    let error = Command::new(&ctr)
        .env("CONTAINERD_ADDRESS", socket)
        .env("CONTAINERD_NAMESPACE", NAMESPACE)
        .env_remove(LAUNCHED_FROM)
        .args(arguments)
        .exec();
    Err(error).with_context(|| format!("cannot run {}", ctr.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ctr_is_recognised_by_command_and_by_name() {
        let own = |text: &str| {
            let words: Vec<OsString> = text.split_whitespace().map(OsString::from).collect();
            own_arguments(&words).map(<[OsString]>::to_vec)
        };
        assert_eq!(own("k0s ctr images ls").unwrap(), ["images", "ls"]);
        assert_eq!(own("/usr/bin/ctr images").unwrap(), ["images"]);
        assert_eq!(own("k0s kubectl ctr"), None);
    }
}
