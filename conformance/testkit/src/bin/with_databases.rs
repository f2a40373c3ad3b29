//! `with-databases COMMAND...` runs a command while one PostgreSQL and one MariaDB server run for all tests that it starts.
//!
//! The runner gives every test a process of its own. Without this program each of them would spend seconds on a new server.

use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use testkit::database::{Database, Durable, Engine};

fn main() -> Result<ExitCode> {
    let mut words = std::env::args_os().skip(1);
    let mut command = Command::new(words.next().context("usage: with-databases COMMAND...")?);
    command.args(words);
    let postgres = Database::start(Engine::Postgres, Durable::No)?;
    let mariadb = Database::start(Engine::Mariadb, Durable::No)?;
    postgres.share_with(&mut command);
    mariadb.share_with(&mut command);
    let status = command.status().with_context(|| format!("run {}", command.get_program().display()))?;
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
