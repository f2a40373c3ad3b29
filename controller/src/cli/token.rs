//! `k0s token`: the tokens that machines join the cluster with.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use time::OffsetDateTime;
use worker::host::files::{self, Access};
use worker::host::join_token::{self, BootstrapToken, JoinToken, Role};
use worker::status::{self, client};

use super::instance::{self, Located};
use super::{LogFlags, PathFlags, witness};
use crate::config::{DatastoreKind, GoDuration, K0sConfig, Source};
use crate::join::token;
use crate::kubernetes::api_client;

/// The number of attempts with `--wait`, and the pause between attempts.
const WAIT: (u32, Duration) = (120, Duration::from_secs(1));
/// Time for kube-apiserver to answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// Both files that `pre-shared` writes contain the secret.
const SECRET_MODE: u32 = 0o600;

#[derive(Debug, Args)]
pub struct Token {
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    logs: LogFlags,
    #[command(subcommand)]
    command: TokenCommand,
}

#[derive(Debug, Subcommand)]
enum TokenCommand {
    /// Create a token and print it
    Create(Create),
    /// List the tokens
    List {
        /// Show only tokens for this role: worker or controller
        #[arg(long, default_value = "", hide_default_value = true)]
        role: String,
    },
    /// Invalidate tokens
    Invalidate {
        /// IDs as `k0s token list` prints them
        #[arg(required = true, value_name = "ID")]
        ids: Vec<String>,
    },
    /// Create a token without a running cluster, and write the token and the manifest of its Secret to files
    PreShared(PreShared),
}

#[derive(Debug, Args)]
struct Create {
    /// Role of the joining machine: worker or controller
    #[arg(long, default_value = "worker")]
    role: Role,
    /// Lifetime of the token, such as 100h or 7d; 0s means that it never expires [default: 0s]
    #[arg(long, value_name = "DURATION", value_parser = super::usage::parse_lifetime)]
    expiry: Option<GoDuration>,
    /// Wait up to two minutes for the Kubernetes API
    #[arg(long)]
    wait: bool,
}

#[derive(Debug, Args)]
struct PreShared {
    /// The cluster's CA certificate
    #[arg(long, value_name = "FILE")]
    cert: PathBuf,
    /// URL to join: the Kubernetes API for a worker, or the join API (port 9443) for a controller
    #[arg(long)]
    url: String,
    /// Role of the joining machine: worker or controller
    #[arg(long, default_value = "worker")]
    role: Role,
    /// Directory for the files
    #[arg(long, value_name = "DIR", default_value = ".")]
    out: PathBuf,
    /// Lifetime of the token; 0s means that it never expires
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = super::usage::parse_lifetime)]
    valid: GoDuration,
}

impl Token {
    pub fn run(self) -> anyhow::Result<()> {
        self.logs.install();
        match self.command {
            TokenCommand::Create(create) => super::runtime()?.block_on(create.run(&self.paths)),
            TokenCommand::List { role } => list(self.paths, &role),
            TokenCommand::Invalidate { ids } => invalidate(self.paths, &ids),
            TokenCommand::PreShared(pre_shared) => pre_shared.run(),
        }
    }
}

impl Create {
    async fn run(self, paths: &PathFlags) -> anyhow::Result<()> {
        let lifetime = self.expiry.map_or(Ok(None), |expiry| lifetime(expiry, "--expiry"))?;
        let (mut attempts, pause) = WAIT;
        loop {
            match self.attempt(paths, lifetime).await {
                Ok(token) => {
                    if self.expiry.is_none() {
                        eprintln!(
                            "This token never expires. You can revoke it with `k0s token invalidate`, and create a token that \
                             expires with --expiry=1h."
                        );
                    }
                    return super::print(&format!("{token}\n"));
                }
                Err(Failure::NotReady(_)) if self.wait && attempts > 1 => {
                    attempts -= 1;
                    tokio::time::sleep(pause).await;
                }
                Err(Failure::NotReady(error) | Failure::Final(error)) => return Err(error),
            }
        }
    }

    async fn attempt(&self, paths: &PathFlags, lifetime: Option<Duration>) -> Result<String, Failure> {
        let located = instance::locate(paths.clone().choices()).map_err(Failure::Final)?;
        let answer = client::get(&located.paths.status_socket, "/status").await;
        let answer = answer.map_err(|error| Failure::NotReady(error.into()))?;
        let status: status::Status = serde_json::from_slice(&answer)
            .context("k0s sent a reply that could not be parsed")
            .map_err(Failure::Final)?;
        let config = located.config(&Source::Default).map_err(Failure::Final)?;
        let datastore =
            config.spec.datastore(&located.paths.data_dir).map_err(|error| Failure::Final(error.into()))?;
        self.check(datastore.kind(), status.single_node).map_err(Failure::Final)?;
        if self.role == Role::Controller && crate::datastore::existing::runs_etcd(&datastore, &located.paths)
        {
            return Err(Failure::Final(anyhow::anyhow!(
                "refusing to create token: first run `k0s datastore move --to raft`"
            )));
        }
        if self.role == Role::Controller && super::usage::is_on(&status.args, "--sole-controller") {
            return Err(Failure::Final(anyhow::anyhow!(
                "refusing to create token: restart this controller without --sole-controller first"
            )));
        }
        self.create(&located, &config, lifetime).await.map_err(Failure::NotReady)
    }

    fn check(&self, datastore: DatastoreKind, is_single_node: bool) -> anyhow::Result<()> {
        if is_single_node {
            bail!("refusing to create token: cannot join into a single node cluster");
        }
        if self.role == Role::Controller && !datastore.is_shared() {
            bail!("refusing to create token: cannot join controller into current storage");
        }
        Ok(())
    }

    async fn create(
        &self,
        located: &Located,
        config: &K0sConfig,
        lifetime: Option<Duration>,
    ) -> anyhow::Result<String> {
        let api = &config.spec.api;
        let ca = located.paths.pki("ca.crt");
        let ca_certificate =
            fs::read_to_string(&ca).with_context(|| format!("cannot read {}", ca.display()))?;
        let client = api_client::admin(&located.paths, api)?;
        let port = if self.role == Role::Worker { api.port } else { api.k0s_api_port };
        let api = witness::api_for_others(located, api, port.get()).await?;
        let bootstrap = answered(token::create(&client, self.role, lifetime)).await?;
        let server = match self.role {
            Role::Worker => api.url(),
            Role::Controller => api.join_url(),
        };
        Ok(JoinToken { role: self.role, server, ca_certificate, bootstrap }.encode())
    }
}

/// Reason why no token was made.
enum Failure {
    /// The cluster may still be starting.
    NotReady(anyhow::Error),
    Final(anyhow::Error),
}

fn list(paths: PathFlags, role: &str) -> anyhow::Result<()> {
    let role: Option<Role> = if role.is_empty() { None } else { Some(role.parse()?) };
    let mut tokens = with_client(paths, async |client| token::list(&client).await)?;
    tokens.retain(|token| role.is_none_or(|role| token.role == role));
    if tokens.is_empty() {
        return super::print("No k0s join tokens found\n");
    }
    let mut table = format!("{:<8}\t{:<10}\t{}\n", "ID", "ROLE", "EXPIRES AT");
    for token in tokens {
        let row = format!("{:<8}\t{:<10}\t{}", token.id, token.role.as_str(), token.expires_at);
        table.push_str(row.trim_end());
        table.push('\n');
    }
    super::print(&table)
}

fn invalidate(paths: PathFlags, ids: &[String]) -> anyhow::Result<()> {
    if let Some(wrong) = ids.iter().find(|id| !join_token::is_id(id)) {
        // Show only the beginning, because the argument may be a whole token with its secret.
        let shown: String = wrong.chars().take(6).collect();
        bail!("\"{shown}…\" is not a token ID: `k0s token list` shows the IDs");
    }
    with_client(paths, async |client| {
        for id in ids {
            match token::delete(&client, id).await? {
                true => println!("token {id} deleted successfully"),
                // The exit status stays 0, so that a script can be run twice.
                false => eprintln!(
                    "Warning: token {id} does not exist, so it was not deleted: `k0s token list` shows the valid tokens"
                ),
            }
        }
        Ok(())
    })
}

/// Runs a request to the cluster on this machine.
fn with_client<T>(
    paths: PathFlags,
    request: impl AsyncFnOnce(kube::Client) -> Result<T, kube::Error>,
) -> anyhow::Result<T> {
    let located = instance::locate(paths.choices())?;
    let config = located.config(&Source::Default)?;
    super::runtime()?.block_on(async {
        let client = api_client::admin(&located.paths, &config.spec.api)?;
        answered(request(client)).await
    })
}

async fn answered<T>(request: impl Future<Output = Result<T, kube::Error>>) -> anyhow::Result<T> {
    let answer = tokio::time::timeout(ANSWER_WITHIN, request).await;
    answer.context("the Kubernetes API does not answer")?.context("the Kubernetes API")
}

impl PreShared {
    fn run(self) -> anyhow::Result<()> {
        let lifetime = lifetime(self.valid, "--valid")?;
        let ca_certificate =
            fs::read_to_string(&self.cert).with_context(|| format!("cannot read {}", self.cert.display()))?;
        if !self.url.starts_with("https://") {
            bail!("--url must start with https://");
        }
        let bootstrap = BootstrapToken::generate();
        let end = lifetime.map(|lifetime| OffsetDateTime::now_utc() + lifetime);
        let manifest = serde_saphyr::to_string(&token::secret(&bootstrap, self.role, end))?;
        let id = bootstrap.id().to_owned();
        let join_token = JoinToken { role: self.role, server: self.url, ca_certificate, bootstrap };
        let access = Access::new(SECRET_MODE);
        let secret_file = self.out.join(format!("{}.yaml", token::secret_name(&id)));
        files::replace(&secret_file, manifest.as_bytes(), access)?;
        files::replace(&self.out.join(format!("token_{id}")), join_token.encode().as_bytes(), access)?;
        Ok(())
    }
}

fn lifetime(duration: GoDuration, flag: &str) -> anyhow::Result<Option<Duration>> {
    let lifetime = duration.to_std().with_context(|| format!("{flag} must not be negative"))?;
    Ok((!lifetime.is_zero()).then_some(lifetime))
}
