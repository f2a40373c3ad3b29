//! A temporary kube-apiserver with its own datastore. It reads a restored cluster, decodes single values, or serves a sandbox.
//!
//! The server listens on loopback, and accepts only credentials that this process has generated. When it serves a real
//! cluster's data, it cannot connect to any webhook or node.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kine_rs::backend::Endpoint;
use kine_rs::config::{Config, Connections, Listen};
use kine_rs::embed;
use kube::Client;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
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
/// kube-apiserver opens one datastore connection for each version of each resource.
const CONNECTIONS_MAX: usize = 3_000;
const ASK_EVERY: Duration = Duration::from_millis(100);
/// To decode a value, it is stored as an object with this name. The API server's own controllers do not touch this name. The
/// reply still has the object's real name, which is part of the value.
const PLACE: &str = "k0s-history";
/// Maximum number of ports to try. Another process can take a free port before the server binds it.
const PORTS_TRIED_MAX: usize = 3;

/// Files in the server's directory.
pub const KUBECONFIG: &str = "kubeconfig";
pub const CA_CERTIFICATE: &str = "client-ca-file";
pub const CA_KEY: &str = "ca.key";
pub const ACCOUNTS_KEY: &str = "service-account-signing-key-file";

/// The kind of data in a server's store.
#[derive(Clone, Copy)]
pub enum Content<'a> {
    /// Data of a real cluster. The server must not connect to any address in this data, such as a webhook.
    Copy(&'a Keyring),
    /// An empty store. The server behaves like that of a real cluster.
    New,
}

/// A child process that is killed when this value is dropped, or when this process exits.
pub struct Program {
    child: Child,
    log: PathBuf,
}

pub struct Store {
    running: Option<embed::Datastore>,
    pub values: client::Client,
    pub runtime: Runtime,
    directory: Scratch,
}

pub struct ApiServer {
    pub program: Program,
    pub client: Client,
    pub served: Served,
    pub store: Store,
}

impl Store {
    /// Starts a datastore on the given SQLite file, or an empty datastore.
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

/// Returns an egress configuration that sends all connections, except those to the datastore, to a socket that does not exist.
fn closed_egress() -> String {
    let connection = json!({"proxyProtocol": "HTTPConnect", "transport": {"uds": {"udsName": "closed"}}});
    let selections = ["controlplane", "cluster"].map(|name| json!({"name": name, "connection": connection}));
    json!({"apiVersion": "apiserver.k8s.io/v1beta1", "kind": "EgressSelectorConfiguration", "egressSelections": selections}).to_string()
}

impl Program {
    /// `directory` is the program's working directory, and gets its log.
    pub fn start(file: &Path, arguments: &[String], directory: &Path) -> anyhow::Result<Program> {
        let log = directory.join(file.file_name().unwrap_or_default()).with_extension("log");
        let mut command = Command::new(file);
        command.args(arguments).current_dir(directory).env_clear();
        // Give the child its own process group, so that it does not get the terminal's Ctrl-C.
        command.process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&log)?);
        // SAFETY: the closure makes one system call, and allocates nothing.
        unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
        Ok(Program { child: command.spawn().with_context(|| format!("cannot run {}", file.display()))?, log })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Fails if the program has exited. The error has the last line of its log.
    pub fn check(&mut self) -> anyhow::Result<()> {
        let Some(status) = self.child.try_wait()? else { return Ok(()) };
        let name = self.log.file_stem().unwrap_or_default().display();
        bail!("{name} has exited ({status}): {}", self.last_line())
    }

    fn last_line(&self) -> String {
        let log = fs::read(&self.log).unwrap_or_default();
        String::from_utf8_lossy(&log).lines().last().unwrap_or_default().to_owned()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.child.kill().and_then(|()| self.child.wait()).ok();
    }
}

/// The keys and the token of one server.
struct Credentials {
    ca: rcgen::Certificate,
    token: String,
}

impl Credentials {
    /// Writes the files, and returns the arguments that name them.
    fn write(directory: &Path, content: Content<'_>) -> anyhow::Result<(Credentials, Vec<String>)> {
        let token = format!("{:032x}", rand::random::<u128>());
        let ca_key = KeyPair::generate()?;
        let mut ca_parameters = CertificateParams::default();
        ca_parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        ca_parameters.distinguished_name.push(DnType::CommonName, "k0s temporary CA");
        let ca = ca_parameters.self_signed(&ca_key)?;
        let write = |name: &str, text: &str| {
            files::replace(&directory.join(name), text.as_bytes(), Access::new(0o600))
        };
        write(CA_KEY, &ca_key.serialize_pem())?;
        let key = KeyPair::generate()?;
        let certificate = CertificateParams::new(["127.0.0.1".to_owned()])?
            .signed_by(&key, &Issuer::new(ca_parameters, ca_key))?;
        let mut inputs = vec![
            ("token-auth-file", format!("{token},k0s,k0s,system:masters")),
            (CA_CERTIFICATE, ca.pem()),
            ("tls-cert-file", certificate.pem()),
            ("tls-private-key-file", key.serialize_pem()),
            (ACCOUNTS_KEY, key.serialize_pem()),
            ("service-account-key-file", key.public_key_pem()),
        ];
        if let Content::Copy(keyring) = content {
            inputs.push(("egress-selector-config-file", closed_egress()));
            inputs.extend(
                (!keyring.keys.is_empty()).then(|| ("encryption-provider-config", keyring.configuration())),
            );
        }
        inputs.iter().try_for_each(|(flag, text)| write(flag, text))?;
        Ok((Credentials { ca, token }, inputs.iter().map(|(flag, _)| format!("--{flag}={flag}")).collect()))
    }

    fn kubeconfig(&self, url: &str) -> String {
        let cluster = json!({"server": url, "certificate-authority-data": STANDARD.encode(self.ca.pem())});
        json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "sandbox",
            "clusters": [{"name": "sandbox", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": self.token}}],
            "contexts": [{"name": "sandbox", "context": {"cluster": "sandbox", "user": "admin"}}],
        })
        .to_string()
    }
}

impl Content<'_> {
    fn arguments(self) -> &'static [&'static str] {
        match self {
            Content::Copy(_) => &[
                "--authorization-mode=AlwaysDeny",
                "--watch-cache=false",
                "--enable-priority-and-fairness=false",
                "--disable-admission-plugins=MutatingAdmissionWebhook,ValidatingAdmissionWebhook",
            ],
            Content::New => &["--authorization-mode=Node,RBAC", "--service-cluster-ip-range=10.96.0.0/12"],
        }
    }
}

impl ApiServer {
    pub fn start(
        file: &Path,
        store: Store,
        content: Content<'_>,
        further: &[String],
    ) -> anyhow::Result<ApiServer> {
        let directory = store.directory.path();
        let (credentials, mut arguments) = Credentials::write(directory, content)?;
        arguments.push(format!("--etcd-servers=unix://{}", directory.join("socket").display()));
        let usual = [
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--anonymous-auth=false",
            "--allow-privileged=true",
            "--service-account-issuer=https://kubernetes.default.svc",
        ];
        arguments.extend(usual.iter().chain(content.arguments()).map(|argument| (*argument).to_owned()));
        arguments.extend_from_slice(further);
        let mut attempts = 1;
        loop {
            let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
            let url = format!("https://127.0.0.1:{port}");
            files::replace(
                &directory.join(KUBECONFIG),
                credentials.kubeconfig(&url).as_bytes(),
                Access::new(0o600),
            )?;
            let mut config = kube::Config::new(url.parse()?);
            config.root_cert = Some(vec![credentials.ca.der().to_vec()]);
            config.auth_info.token = Some(credentials.token.clone().into());
            let client =
                store.runtime.block_on(async { kube_client::build(config, Usage::TemporaryServer) })?;
            let mut program = Program::start(
                file,
                &[&arguments[..], &[format!("--secure-port={port}")]].concat(),
                directory,
            )?;
            // Wait for `/livez`, because `/readyz` would also require every stored object to be readable.
            match until_served(&store.runtime, &client, "/livez", &mut program) {
                Ok(()) => {
                    return Ok(ApiServer { program, served: Served::new(client.clone()), client, store });
                }
                Err(_)
                    if attempts < PORTS_TRIED_MAX
                        && program.last_line().contains("address already in use") =>
                {
                    attempts += 1;
                }
                Err(error) => return Err(error.context(format!("{} does not start", file.display()))),
            }
        }
    }

    /// The server's directory. It contains [`KUBECONFIG`] and the other files whose names are constants of this module.
    pub fn directory(&self) -> &Path {
        self.store.directory.path()
    }

    /// Decodes a stored value, or returns `None` if the server cannot read it. The server's error is dropped, because it may
    /// quote the value, which may be a secret.
    pub fn decode(&self, name: &Name, value: &[u8]) -> anyhow::Result<Option<Value>> {
        let key = Name { name: PLACE.to_owned(), ..name.clone() }.key();
        self.store.runtime.block_on(async {
            let Some(kind) = self.served.kind(&name.resource).await? else { return Ok(None) };
            let objects = self.served.api(&kind.resource, &name.namespace);
            let revision = self.store.values.get(&key).await?.map_or(0, |last| last.mod_revision);
            anyhow::ensure!(
                self.store.values.replace(&key, revision, value.to_vec()).await?,
                "kube-apiserver changed {key} at the same moment"
            );
            match objects.get(PLACE).await {
                Err(kube::Error::Api(_)) => Ok(None),
                object => Ok(Some(serde_json::to_value(object?)?)),
            }
        })
    }
}

/// Waits until a request for `path` succeeds. The request depends on the process `program`, so the wait fails if that process
/// exits or takes too long.
pub fn until_served(
    runtime: &Runtime,
    client: &Client,
    path: &str,
    program: &mut Program,
) -> anyhow::Result<()> {
    let begun = Instant::now();
    while let Err(error) = runtime.block_on(client.request_text(hyper::Request::get(path).body(Vec::new())?))
    {
        program.check()?;
        if begun.elapsed() > READY_WITHIN {
            bail!("{} ({error})", program.last_line());
        }
        std::thread::sleep(ASK_EVERY);
    }
    Ok(())
}
