//! Sends single requests to kube-apiserver with curl, as the cluster's administrator. No request is retried, so no failure is hidden.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::process::Command;

/// This limit is longer than kube-apiserver's own timeout of one minute, because the server's error reply is more informative.
const REQUEST_MAX: Duration = Duration::from_secs(90);
/// Length of the status code that curl appends to the body.
const STATUS_DIGITS: usize = 3;

#[derive(Debug, Clone)]
pub struct Api {
    pub port: u16,
    /// Directory with the administrator's certificate.
    pub pki: PathBuf,
}

pub struct Reply {
    /// Method and path, for messages.
    request: String,
    pub status: u16,
    body: Vec<u8>,
}

/// A list of objects, or a page of one.
#[derive(Deserialize)]
pub struct List<T> {
    pub metadata: ListMetadata,
    pub items: Vec<T>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListMetadata {
    pub resource_version: String,
    /// The continue token. It is empty on the last page.
    #[serde(rename = "continue")]
    pub token: String,
    pub remaining_item_count: u64,
}

impl Api {
    pub async fn list<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>> {
        Ok(self.get(path).await?.parse::<List<T>>()?.items)
    }

    /// Fails only if no reply arrives: the caller judges the status.
    pub async fn get(&self, path: &str) -> Result<Reply> {
        self.send("GET", path, &[]).await
    }

    pub async fn create(&self, path: &str, object: &Value) -> Result<()> {
        let arguments = ["--header", "Content-Type: application/json", "--data", &object.to_string()];
        self.send("POST", path, &arguments).await?.body().map(drop)
    }

    pub async fn patch(&self, path: &str, patch: &Value) -> Result<()> {
        let arguments =
            ["--header", "Content-Type: application/merge-patch+json", "--data", &patch.to_string()];
        self.send("PATCH", path, &arguments).await?.body().map(drop)
    }

    async fn send(&self, method: &str, path: &str, arguments: &[&str]) -> Result<Reply> {
        let request = format!("{method} {path}");
        let mut curl = Command::new("curl");
        curl.args(["--disable", "--silent", "--show-error", "--noproxy", "*", "--write-out", "%{http_code}"]);
        curl.args(["--max-time", &REQUEST_MAX.as_secs().to_string(), "--request", method]).args(arguments);
        for (flag, file) in [("--cacert", "ca.crt"), ("--cert", "admin.crt"), ("--key", "admin.key")] {
            curl.arg(flag).arg(self.pki.join(file));
        }
        curl.arg(format!("https://127.0.0.1:{}{path}", self.port));
        // curl gets its own process group. Otherwise Ctrl-C would kill curl, which would look like a failed request.
        curl.stdin(Stdio::null()).process_group(0).kill_on_drop(true);
        let output = curl.output().await.context("cannot run curl")?;
        ensure!(output.status.success(), "{request}: {}", String::from_utf8_lossy(&output.stderr).trim());
        let mut body = output.stdout;
        let status = body.split_off(body.len().saturating_sub(STATUS_DIGITS));
        let status = String::from_utf8_lossy(&status).parse().context("curl printed no status code")?;
        Ok(Reply { request, status, body })
    }
}

impl Reply {
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T> {
        let parsed = serde_json::from_slice(self.body()?);
        parsed.with_context(|| format!("{}: the reply could not be parsed", self.request))
    }

    /// Returns the body, or fails if the HTTP status is not a success.
    pub fn body(&self) -> Result<&[u8]> {
        let Self { request, status, body } = self;
        ensure!((200..300).contains(status), "{request}: status {status}: {}", String::from_utf8_lossy(body));
        Ok(body)
    }
}
