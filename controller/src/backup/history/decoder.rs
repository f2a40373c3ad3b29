//! Decodes stored values into objects with Kubernetes' own code, which runs in a child process: `k0s-decode`
//! (`upstream/kubernetes/decode`), or else a temporary kube-apiserver (`api_server`).

use std::collections::btree_map::{BTreeMap, Entry};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use worker::host::executables::SearchPath;

use super::Name;
use super::api_server::{ApiServer, Content, Store};
use super::names::is_custom;
use crate::datastore::secrets::Keyring;
use crate::plan::KUBE_APISERVER;

const PROGRAM: &str = "k0s-decode";

pub struct Decoder {
    own: Option<OwnProgram>,
    /// The kube-apiserver binary. The next field maps an encryption configuration to the server that was started with it.
    server: Option<PathBuf>,
    servers: BTreeMap<String, ApiServer>,
}

struct OwnProgram {
    child: Child,
    answers: BufReader<ChildStdout>,
}

impl Decoder {
    /// Uses `k0s-decode`, unless the cluster's kube-apiserver is in another directory: a decoder of another release would not
    /// know all fields.
    pub fn start(search: &SearchPath) -> anyhow::Result<Decoder> {
        let (own, server) = match (search.find(PROGRAM), search.find(KUBE_APISERVER)) {
            (Ok(own), server) if server.iter().all(|server| server.parent() == own.parent()) => {
                (Some(OwnProgram::start(&own)?), server.ok())
            }
            (_, server) => (None, Some(server?)),
        };
        Ok(Decoder { own, server, servers: BTreeMap::new() })
    }

    /// Returns the object, or the reason why the value cannot be decoded. An object of a built-in kind is returned in an API version
    /// that this release serves.
    pub fn decode(
        &mut self,
        name: &Name,
        value: &[u8],
        keyring: &Keyring,
    ) -> anyhow::Result<Result<Value, String>> {
        let encrypted = keyring.key_of(value);
        if encrypted.is_none() && value.starts_with(b"k8s:enc:") {
            return Ok(Err("it is encrypted with a key that k0s has not made".to_owned()));
        }
        let stored = match (serde_json::from_slice(value), &mut self.own) {
            (Ok(object @ Value::Object(_)), _) => Ok(object),
            (_, Some(own)) => own.decode(encrypted.unwrap_or(("", value)))?,
            _ => Err("it is not an object that this release of Kubernetes serves by default".to_owned()),
        };
        // CustomResourceDefinitions and APIServices are still stored as v1beta1.
        let is_served = |object: &Value| {
            let version = object["apiVersion"].as_str().unwrap_or_default();
            is_custom(&name.resource) || !version.contains("alpha") && !version.contains("beta")
        };
        let Some(program) = self.server.as_ref().filter(|_| !stored.as_ref().is_ok_and(is_served)) else {
            return Ok(stored);
        };
        let server = match self.servers.entry(keyring.configuration()) {
            Entry::Occupied(running) => running.into_mut(),
            Entry::Vacant(place) => place.insert(
                ApiServer::start(program, Store::open(None)?, Content::Copy(keyring), &[])
                    .context("kube-apiserver is needed to decode objects")?,
            ),
        };
        Ok(server.decode(name, value)?.map_or(stored, Ok))
    }
}

impl OwnProgram {
    fn start(program: &Path) -> anyhow::Result<OwnProgram> {
        let started = Command::new(program).env_clear().stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = started.with_context(|| format!("cannot run {}", program.display()))?;
        Ok(OwnProgram { answers: BufReader::new(child.stdout.take().expect("it is a pipe")), child })
    }

    fn decode(&mut self, (key, value): (&str, &[u8])) -> anyhow::Result<Result<Value, String>> {
        let request = json!({"key": key, "value": STANDARD.encode(value)});
        let mut line = String::new();
        let asked =
            self.child.stdin.as_mut().expect("it is a pipe").write_all(format!("{request}\n").as_bytes());
        asked
            .and_then(|()| self.answers.read_line(&mut line))
            .with_context(|| format!("{PROGRAM} has exited"))?;
        let mut answer: Value =
            serde_json::from_str(&line).with_context(|| format!("{PROGRAM} gave no answer"))?;
        Ok(answer["error"].as_str().map(str::to_owned).map_or_else(|| Ok(answer["object"].take()), Err))
    }
}

impl Drop for OwnProgram {
    fn drop(&mut self) {
        // `wait` first closes the child's standard input, which makes the child exit.
        self.child.wait().ok();
    }
}
