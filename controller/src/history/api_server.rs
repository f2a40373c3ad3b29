//! Decodes stored values where `k0s-decode` is missing, as among official programs: a kube-apiserver reads them from an empty datastore.
//!
//! Both exist for one command, in a private directory. The server listens on loopback, and takes only a token that this process has made.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use kine_rs::backend::Endpoint;
use kine_rs::config::{Config, Listen};
use kine_rs::embed;
use kube::api::DynamicObject;
use kube::discovery::{ApiResource, Discovery};
use kube::{Api, Client};
use rustix::process::{Signal, set_parent_process_death_signal};
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use worker::host::files::{self, Access};
use worker::host::kube_client::{self, Usage};

use super::Name;
use crate::datastore::client;
use crate::secrets::Keyring;

const READY_WITHIN: Duration = Duration::from_secs(120);
const ASK_EVERY: Duration = Duration::from_millis(100);
/// Every value is stored under this name, which the server's own controllers leave alone. The reply has the name in the value.
const PLACE: &str = "k0s-history";

pub struct ApiServer {
    child: Child,
    store: Option<embed::Datastore>,
    values: client::Client,
    client: Client,
    /// By their plural.
    resources: BTreeMap<String, ApiResource>,
    runtime: Runtime,
    directory: TempDir,
}

impl ApiServer {
    pub fn start(program: &Path, keyring: &Keyring) -> anyhow::Result<ApiServer> {
        let directory = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir();
        let directory = directory.context("cannot create a temporary directory")?;
        let at = |name: &str| directory.path().join(name);
        let (token, tls) = (
            format!("{:032x}", rand::random::<u128>()),
            rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?,
        );
        let mut command = Command::new(program);
        let inputs = [
            ("token-auth-file", format!("{token},k0s,k0s,system:masters")),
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
        ]);
        command
            .current_dir(&directory)
            .env_clear()
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(at("log"))?);
        // SAFETY: the closure makes one system call, and allocates nothing.
        unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };

        let mut config = kube::Config::new(format!("https://127.0.0.1:{port}").parse()?);
        (config.root_cert, config.auth_info.token) =
            (Some(vec![tls.cert.der().to_vec()]), Some(token.into()));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (client, values) = runtime.block_on(async {
            anyhow::Ok((
                kube_client::build(config, Usage::TemporaryServer)?,
                client::Client::of(&at("socket"))?,
            ))
        })?;
        let store = Config {
            endpoint: Endpoint::sqlite(at("state.db")),
            listen: vec![Listen::Unix(at("socket"))],
            serving_nice: 0,
            ..Config::default()
        };
        let store = Some(embed::Datastore::start(store)?);
        let child = command.spawn().with_context(|| format!("cannot run {}", program.display()))?;
        let mut server =
            ApiServer { child, store, values, client, resources: BTreeMap::new(), runtime, directory };
        server.discover().with_context(|| {
            format!("{} is needed to decode objects, and does not start", program.display())
        })?;
        Ok(server)
    }

    fn discover(&mut self) -> anyhow::Result<()> {
        let begun = Instant::now();
        while let Err(error) =
            self.runtime.block_on(self.client.request_text(hyper::Request::get("/readyz").body(Vec::new())?))
        {
            if self.child.try_wait()?.is_some() || begun.elapsed() > READY_WITHIN {
                let log = fs::read_to_string(self.directory.path().join("log"))?;
                bail!("{} ({error})", log.lines().last().unwrap_or_default());
            }
            std::thread::sleep(ASK_EVERY);
        }
        // Events are in two groups, and stored as those of the first.
        for group in self.runtime.block_on(Discovery::new(self.client.clone()).run())?.groups_alphabetical() {
            for (resource, _) in group.resources_by_stability() {
                self.resources.entry(resource.plural.clone()).or_insert(resource);
            }
        }
        Ok(())
    }

    /// `None` if the server cannot read the value. Its error may quote the value, which may be a secret.
    pub fn decode(&self, name: &Name, value: &[u8]) -> anyhow::Result<Option<Value>> {
        let Some(resource) = self.resources.get(name.plural()) else { return Ok(None) };
        let objects: Api<DynamicObject> = match name.namespace.as_str() {
            "" => Api::all_with(self.client.clone(), resource),
            namespace => Api::namespaced_with(self.client.clone(), namespace, resource),
        };
        let key = Name { name: PLACE.to_owned(), ..name.clone() }.key();
        self.runtime.block_on(async {
            let revision = self.values.get(&key).await?.map_or(0, |last| last.mod_revision);
            anyhow::ensure!(
                self.values.replace(&key, revision, value.to_vec()).await?,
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
        if let Some(store) = self.store.take() {
            store.stop(Duration::ZERO);
        }
    }
}
