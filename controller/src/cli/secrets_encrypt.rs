//! `k0s secrets-encrypt`. The commands only record the request in the datastore. The controllers do the work.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::{Args, Subcommand};
use tokio::time::{Instant, sleep};
use worker::host::paths::Paths;

use super::{LogFlags, PathFlags, instance, print, status};
use crate::datastore::secrets::{Keyring, KeyringStore, SUBJECT};

const LOOK_EVERY: Duration = Duration::from_secs(1);
const DONE_WITHIN: Duration = Duration::from_secs(1800);
const TURN_ON: &str = "set spec.api.encryptSecrets on the controllers, and restart them one after the other";

#[derive(Debug, Args)]
pub struct SecretsEncrypt {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    logs: LogFlags,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Subcommand)]
enum Command {
    /// Show the keys, and how many Secrets are stored with each
    Status,
    /// Encrypt all Secrets with a new key, or wait for the rotation that is in progress
    Rotate,
    /// Store all Secrets in clear text again
    Disable,
}

impl SecretsEncrypt {
    pub fn run(self) -> anyhow::Result<()> {
        self.logs.install();
        let located = instance::locate(self.paths.choices())?;
        // Fail at once if k0s is not running.
        status::of(&located)?;
        super::runtime()?.block_on(async {
            let store = KeyringStore::of(&located.paths)?;
            if self.command != Command::Status {
                change(&store, self.command).await?;
                wait(&store, &located.paths).await?;
            }
            print(&describe(&store).await?)
        })
    }
}

async fn change(store: &KeyringStore, command: Command) -> anyhow::Result<()> {
    let (mut keyring, revision) = store
        .read()
        .await?
        .with_context(|| format!("Secrets are not encrypted; to encrypt them, {TURN_ON}"))?;
    match command {
        Command::Rotate if keyring.wanted.is_some() && !keyring.is_settled() => {
            eprintln!("a rotation is already in progress, so no additional key is created");
            return Ok(());
        }
        Command::Disable if keyring.wanted.is_none() => {
            eprintln!("encryption was already disabled, so this command has changed nothing");
            return Ok(());
        }
        Command::Rotate => keyring.rotate(),
        _ => keyring.wanted = None,
    }
    ensure!(
        store.replace(revision, &keyring).await?,
        "another process changed the keys at the same moment: repeat the command"
    );
    Ok(())
}

async fn wait(store: &KeyringStore, paths: &Paths) -> anyhow::Result<()> {
    let deadline = Instant::now() + DONE_WITHIN;
    let mut last = "";
    while Instant::now() < deadline {
        let (keyring, _) = store.read().await?.context("the datastore has lost the keyring")?;
        if keyring.is_settled() {
            return Ok(());
        }
        if std::mem::replace(&mut last, stage(&keyring)) != last {
            eprintln!("{last}; this takes about a minute, and continues even if you interrupt this command");
        }
        let problems = crate::upgrade::status(paths).await.into_iter().flat_map(|status| status.problems);
        if let Some(problem) = problems.into_iter().find(|problem| problem.subject == SUBJECT) {
            bail!("{}; the controllers will continue when this problem is fixed", problem.message);
        }
        sleep(LOOK_EVERY).await;
    }
    bail!("the controllers are not done yet: see `k0s secrets-encrypt status`")
}

fn stage(keyring: &Keyring) -> &'static str {
    match keyring {
        _ if keyring.is_settled() => "done",
        _ if keyring.writer == keyring.wanted => "rewriting the Secrets",
        _ => "giving the keys to all controllers",
    }
}

async fn describe(store: &KeyringStore) -> anyhow::Result<String> {
    let Some((keyring, _)) = store.read().await? else {
        return Ok(format!("Encryption: disabled\nTo enable it, {TURN_ON}\n"));
    };
    let mut counts: BTreeMap<Option<String>, u64> =
        keyring.keys.iter().map(|key| (Some(key.name.clone()), 0)).collect();
    counts.insert(None, 0);
    store.secrets(|_, key| *counts.entry(key.map(str::to_owned)).or_default() += 1).await?;
    let state = if keyring.writer.is_some() { "enabled" } else { "disabled" };
    let mut text = format!(
        "Encryption: {state}\nStage: {}\nActive key: {}\n",
        stage(&keyring),
        keyring.writer.as_deref().unwrap_or("none")
    );
    for (key, count) in counts {
        text += &format!(
            "Secrets {}: {count}\n",
            key.map_or("in clear text".to_owned(), |key| format!("with {key}"))
        );
    }
    Ok(text)
}
