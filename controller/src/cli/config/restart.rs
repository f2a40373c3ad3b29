//! Finds the command line with which an upgrade restarts k0s, so that the new release's `k0s config validate` can check it.
//!
//! An upgrade repeats the arguments of the running process. They may differ from those of an installed service, and there may be
//! no service.

use std::ffi::OsString;
use std::path::Path;
use std::time::Instant;

use anyhow::Context;
use clap::{Args, Command, FromArgMatches};
use worker::status::Status;

use crate::cli::controller::{Controller, refuse};
use crate::cli::worker::Worker;
use crate::cli::{MAY_BE_EMPTY, PathFlags, instance, usage};
use crate::config::HIDDEN;
use crate::run::check;
use crate::upgrade;
use crate::upgrade::artifacts::examine::FOR_RESTART;

pub struct Restart(Status);

impl Restart {
    /// Returns the command line of the restart. Returns `None` unless an upgrade has called this command and the running k0s answers.
    pub fn requested(given: &PathFlags) -> anyhow::Result<Option<Restart>> {
        if std::env::var_os(FOR_RESTART).is_none() {
            return Ok(None);
        }
        let paths = instance::locate(given.clone().choices())?.paths;
        Ok(crate::cli::runtime()?.block_on(upgrade::status(&paths)).map(Restart))
    }

    pub fn is_of_worker(&self) -> bool {
        self.0.role == "worker"
    }

    pub fn check_worker(&self) -> anyhow::Result<()> {
        let options = self.parse::<Worker>(None)?.options(Instant::now())?;
        let objection = crate::cli::runtime()?.block_on(check::programs::of_worker(&options.role));
        refuse(objection.as_slice())
    }

    pub fn controller_with(&self, config: &Path) -> anyhow::Result<Controller> {
        self.parse(Some(config))
    }

    fn parse<C: Args + FromArgMatches>(&self, config: Option<&Path>) -> anyhow::Result<C> {
        // Drop the placeholder that the status shows for a join token. A restart does not read the token.
        let words = self.0.args.iter().filter(|word| *word != HIDDEN).map(OsString::from).collect();
        let mut words = usage::without_empty(&MAY_BE_EMPTY, usage::command_first(words));
        // Use the resolved paths, because the running process may have been given paths relative to its working directory.
        let paths = self.0.k0s_vars.paths();
        for (flag, path) in [
            ("--config", config),
            ("--data-dir", Some(paths.data_dir.as_path())),
            ("--run-dir", Some(paths.run_dir.as_path())),
            ("--bin-dir", paths.bin_dir.as_deref()),
        ] {
            words.extend(path.into_iter().flat_map(|path| [flag.into(), path.into()]));
        }
        let command = usage::as_upstream(C::augment_args(Command::new("k0s")));
        let matches = command
            .try_get_matches_from(words.into_iter().skip(1))
            .context("cannot use the flags of the running k0s")?;
        Ok(C::from_arg_matches(&matches)?)
    }
}
