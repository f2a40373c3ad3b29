//! `k0s datastore prune`: deletes the old data that moves and takeovers have left on this controller.

use clap::Args;

use super::Controller;
use crate::cli::screen::Tone;
use crate::cli::{countdown, output, print};
use crate::moving::prune::{self, Mode, Outcome};

#[derive(Debug, Args)]
pub struct Prune {
    /// List the old data, and delete nothing
    #[arg(long)]
    dry_run: bool,
    /// Skip the countdown of five seconds on a terminal
    #[arg(short, long)]
    yes: bool,
}

impl Prune {
    pub(super) async fn run(self, controller: &Controller) -> anyhow::Result<()> {
        if self.dry_run {
            return prune(controller, Mode::DryRun).await;
        }
        if !self.yes && countdown::is_watched() {
            announce(controller).await?;
        }
        prune(controller, Mode::Remove).await
    }
}

/// Lists the old data and shows the countdown. Does nothing if there is no old data.
async fn announce(Controller { paths, spec, board }: &Controller) -> anyhow::Result<()> {
    let mut deleted = Vec::new();
    let collect = |outcome| {
        if let Outcome::Removed(name) = outcome {
            deleted.push(name);
        }
        Ok(())
    };
    prune::run(paths, (&spec.storage, board), Mode::DryRun, collect).await?;
    if !deleted.is_empty() {
        let heading =
            "This command deletes the following old data, after which a move cannot be rolled back:";
        output::tell(|page| countdown::list(page, heading, &deleted));
        countdown::wait(countdown::SECONDS);
    }
    Ok(())
}

async fn prune(controller: &Controller, mode: Mode) -> anyhow::Result<()> {
    let Controller { paths, spec, board } = controller;
    let verb = if mode == Mode::DryRun { "would remove" } else { "removed" };
    let mut has_found = false;
    let mut may_remain = false;
    let report = |outcome| {
        match outcome {
            Outcome::Removed(name) => {
                has_found = true;
                print(&format!("{verb} {name}\n"))?;
            }
            Outcome::Kept(name, reason) => eprintln!("Warning: keeping {name}: {reason}"),
            Outcome::Unreachable(error) => {
                may_remain = true;
                eprintln!("Warning: old data may remain: {error}");
            }
        }
        Ok(())
    };
    prune::run(paths, (&spec.storage, board), mode, report).await?;
    // `k0s datastore move` may have been killed before it deleted these objects.
    if mode == Mode::Remove && board.record().await?.is_some() {
        controller.remove_member_objects(&spec.datastore(&paths.data_dir)?).await?;
    }
    match (has_found, may_remain) {
        (true, _) => {}
        (false, true) => output::tell(|page| page.sentences(&[Tone::Plain.of("Nothing was removed.")])),
        (false, false) => print("nothing to remove\n")?,
    }
    Ok(())
}
