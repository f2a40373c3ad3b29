//! The `go` command.

use std::process::Command;

/// A command for `go` that uses the toolchain on PATH, downloads no other toolchain, and ignores settings that change its output.
pub fn go_command() -> Command {
    let mut go = Command::new("go");
    go.env("GOTOOLCHAIN", "local").env("GOWORK", "off").env("GOFLAGS", "");
    for platform in ["GOOS", "GOARCH", "GOAMD64", "GOARM", "GOARM64", "GOEXPERIMENT"] {
        go.env_remove(platform);
    }
    go
}
