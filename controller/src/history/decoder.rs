//! Turns stored values into objects with Kubernetes' own code, which runs as a child (`upstream/kubernetes/decode`).

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use worker::host::executables::SearchPath;

use crate::secrets::Keyring;

const PROGRAM: &str = "k0s-decode";

pub struct Decoder {
    child: Child,
    answers: BufReader<ChildStdout>,
}

impl Decoder {
    pub fn start(search: &SearchPath) -> anyhow::Result<Decoder> {
        let program = search.find(PROGRAM)?;
        let started = Command::new(&program).env_clear().stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = started.with_context(|| format!("cannot run {}", program.display()))?;
        Ok(Decoder { answers: BufReader::new(child.stdout.take().expect("it is a pipe")), child })
    }

    /// The object, or the reason why the value is none.
    pub fn decode(&mut self, value: &[u8], keyring: &Keyring) -> anyhow::Result<Result<Value, String>> {
        let (key, value) = match keyring.key_of(value) {
            Some(encrypted) => encrypted,
            None if value.starts_with(b"k8s:enc:") => {
                return Ok(Err("it is encrypted with a key that k0s has not made".to_owned()));
            }
            None => ("", value),
        };
        let (request, mut line) = (json!({"key": key, "value": STANDARD.encode(value)}), String::new());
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

impl Drop for Decoder {
    fn drop(&mut self) {
        // This closes its input first, at which it exits.
        self.child.wait().ok();
    }
}
