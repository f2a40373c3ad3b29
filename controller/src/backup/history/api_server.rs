//! A kube-apiserver and its datastore for the time of a command: it reads a restored cluster, or decodes and converts single values.
//!
//! The server listens on loopback, and takes only a token that this process has made. It reaches no webhook and no node.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use kine_rs::backend::Endpoint;
use kine_rs::config::{Config, Connections, Listen};
use kine_rs::embed;
use kube::Client;
use rustix::process::{Signal, set_parent_process_death_signal};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use worker::host::files::{self, Access};
use worker::host::kube_client::{self, Usage};

use super::Name;
use super::scratch::{self, Scratch};
use super::served::Served;
use crate::datastore::client;
use crate::datastore::secrets::Keyring;

const READY_WITHIN: Duration = Duration::from_secs(120);
/// kube-apiserver opens one for each version of each resource.
const CONNECTIONS_MAX: usize = 3_000;
const ASK_EVERY: Duration = Duration::from_millis(100);
/// Every value is stored under this name, which the server's own controllers leave alone. The reply has the name in the value.
const PLACE: &str = "k0s-history";

pub struct Store {
    running: Option<embed::Datastore>,
    pub values: client::Client,
    pub runtime: Runtime,
    directory: Scratch,
}

pub struct ApiServer {
    child: Child,
    pub client: Client,
    pub served: Served,
    pub store: Store,
}

impl Store {
    /// On a SQLite file, or empty.
    pub fn open(database: Option<PathBuf>) -> anyhow::Result<Store> {
        let directory = scratch::directory()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let socket = directory.path().join("socket");
        let values = runtime.block_on(async { client::Client::of(&socket) })?;
        let config = Config {
            endpoint: Endpoint::sqlite(database.unwrap_or_else(|| directory.path().join("state.db"))),
            listen: vec![Listen::Unix(socket)],
            serving_nice: 0,
            connections: Connections { total_max: CONNECTIONS_MAX, ..Connections::default() },
            ..Config::default()
        };
        Ok(Store { running: Some(embed::Datastore::start(config)?), values, runtime, directory })
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        if let Some(running) = self.running.take() {
            running.stop(Duration::ZERO);
        }
    }
}

/// Sends every connection but that to the datastore to a socket that does not exist.
fn closed_egress() -> String {
    let connection = json!({"proxyProtocol": "HTTPConnect", "transport": {"uds": {"udsName": "closed"}}});
    let selections = ["controlplane", "cluster"].map(|name| json!({"name": name, "connection": connection}));
    json!({"apiVersion": "apiserver.k8s.io/v1beta1", "kind": "EgressSelectorConfiguration", "egressSelections": selections}).to_string()
}

impl ApiServer {
    pub fn start(
        program: &Path,
        store: Store,
        keyring: &Keyring,
        arguments: &[String],
    ) -> anyhow::Result<ApiServer> {
        let at = |name: &str| store.directory.path().join(name);
        let token = format!("{:032x}", rand::random::<u128>());
        let tls = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
        let mut command = Command::new(program);
        let inputs = [
            ("token-auth-file", format!("{token},k0s,k0s,system:masters")),
            ("egress-selector-config-file", closed_egress()),
            ("tls-cert-file", tls.cert.pem()),
            ("tls-private-key-file", tls.signing_key.serialize_pem()),
            ("service-account-signing-key-file", tls.signing_key.serialize_pem()),
            ("service-account-key-file", tls.signing_key.public_key_pem()),
        ];
        let encryption =
            (!keyring.keys.is_empty()).then(|| ("encryption-provider-config", keyring.configuration()));
        for (flag, content) in inputs.into_iter().chain(encryption) {
            files::replace(&at(flag), content.as_bytes(), Access::new(0o600))?;
            command.arg(format!("--{flag}={flag}"));
        }
        let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
        command.args([
            format!("--secure-port={port}"),
            format!("--etcd-servers=unix://{}", at("socket").display()),
        ]);
        command.args([
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
        ]);
        command.args([
            "--anonymous-auth=false",
            "--authorization-mode=AlwaysDeny",
            "--service-account-issuer=k0s",
            "--watch-cache=false",
            "--enable-priority-and-fairness=false",
            "--disable-admission-plugins=MutatingAdmissionWebhook,ValidatingAdmissionWebhook",
        ]);
        command
            .args(arguments)
            .current_dir(store.directory.path())
            .env_clear()
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(at("log"))?);
        // SAFETY: the closure makes one system call, and allocates nothing.
        unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };

        let mut config = kube::Config::new(format!("https://127.0.0.1:{port}").parse()?);
        (config.root_cert, config.auth_info.token) =
            (Some(vec![tls.cert.der().to_vec()]), Some(token.into()));
        let client = store.runtime.block_on(async { kube_client::build(config, Usage::TemporaryServer) })?;
        let child = command.spawn().with_context(|| format!("cannot run {}", program.display()))?;
        let mut server = ApiServer { child, served: Served::new(client.clone()), client, store };
        server.until_up().with_context(|| {
            format!("{} is needed to decode objects, and does not start", program.display())
        })?;
        Ok(server)
    }

    /// Readiness would also need every object to be readable.
    fn until_up(&mut self) -> anyhow::Result<()> {
        let begun = Instant::now();
        let request = || hyper::Request::get("/livez").body(Vec::new());
        while let Err(error) = self.store.runtime.block_on(self.client.request_text(request()?)) {
            if self.child.try_wait()?.is_some() || begun.elapsed() > READY_WITHIN {
                let log = fs::read_to_string(self.store.directory.path().join("log"))?;
                bail!("{} ({error})", log.lines().last().unwrap_or_default());
            }
            std::thread::sleep(ASK_EVERY);
        }
        Ok(())
    }

    /// `None` if the server cannot read the value. Its error may quote the value, which may be a secret.
    pub fn decode(&self, name: &Name, value: &[u8]) -> anyhow::Result<Option<Value>> {
        let key = Name { name: PLACE.to_owned(), ..name.clone() }.key();
        self.store.runtime.block_on(async {
            let Some(kind) = self.served.kind(&name.resource).await? else { return Ok(None) };
            let objects = self.served.api(&kind.resource, &name.namespace);
            let revision = self.store.values.get(&key).await?.map_or(0, |last| last.mod_revision);
            anyhow::ensure!(
                self.store.values.replace(&key, revision, value.to_vec()).await?,
                "kube-apiserver has changed {key}"
            );
            match objects.get(PLACE).await {
                Err(kube::Error::Api(_)) => Ok(None),
                object => Ok(Some(serde_json::to_value(object?)?)),
            }
        })
    }
}

impl Drop for ApiServer {
    fn drop(&mut self) {
        self.child.kill().and_then(|()| self.child.wait()).ok();
    }
}
