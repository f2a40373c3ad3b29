//! The `go` command.

use std::process::Command;

/// `go` with the toolchain on PATH (it downloads no other) and without settings that change its output.
pub fn go_command() -> Command {
    let mut go = Command::new("go");
    go.env("GOTOOLCHAIN", "local").env("GOWORK", "off").env("GOFLAGS", "");
    for platform in ["GOOS", "GOARCH", "GOAMD64", "GOARM", "GOARM64", "GOEXPERIMENT"] {
        go.env_remove(platform);
    }
    go
}
