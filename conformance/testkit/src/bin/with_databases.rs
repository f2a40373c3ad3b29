//! `with-databases COMMAND...` starts one server of each installed database, and runs a command. All tests that the command
//! starts share these servers.
//!
//! The test runner starts every test in its own process. Without this program, each test would spend seconds starting a server.

use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use testkit::database::{Database, Durable, Engine};

fn main() -> Result<ExitCode> {
    let mut words = std::env::args_os().skip(1);
    let mut command = Command::new(words.next().context("usage: with-databases COMMAND...")?);
    command.args(words);
    let installed = Engine::ALL.into_iter().filter(|engine| engine.is_installed());
    let starting: Vec<_> =
        installed.map(|engine| std::thread::spawn(move || Database::start(engine, Durable::No))).collect();
    let started = starting.into_iter().map(|thread| thread.join().expect("a start does not panic"));
    let databases = started.collect::<Result<Vec<_>>>()?;
    databases.iter().for_each(|database| database.share_with(&mut command));
    let status = command.status().with_context(|| format!("run {}", command.get_program().display()))?;
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
