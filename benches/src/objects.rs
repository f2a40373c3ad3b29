//! Objects of a cluster, written and read through kube-apiserver by many clients at once (`curl --parallel`).

use std::fmt::Write;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

const CONFIG_MAPS: usize = 10_000;
const PODS: usize = 5_000;
const LISTS: usize = 20;
const CLIENTS: &str = "32";
const DATA_BYTES: usize = 700;

/// An API server, and the directory with the administrator's certificate.
pub struct Api<'a> {
    pub port: u16,
    pub pki: &'a Path,
}

impl Api<'_> {
    /// Creates, lists, changes and deletes all objects. The lists of requests for curl are written to `dir`.
    pub fn work(&self, dir: &Path) -> Result<()> {
        // Pods need the default service account, and the controller that would create it is not running.
        let account = r#"{"metadata":{"name":"default"}}"#;
        self.send(dir, [Request::new("POST", "serviceaccounts", account)])?;

        let data = "x".repeat(DATA_BYTES);
        let map = |number| format!(r#"{{"metadata":{{"name":"map-{number}"}},"data":{{"key":"{data}"}}}}"#);
        self.send(dir, (0..CONFIG_MAPS).map(|number| Request::new("POST", "configmaps", &map(number))))?;
        let pod = |number| {
            format!(
                r#"{{"metadata":{{"name":"pod-{number}","labels":{{"app":"bench"}}}},"spec":{{"containers":[{{"name":"main","image":"registry.example/app:1.0"}}]}}}}"#
            )
        };
        self.send(dir, (0..PODS).map(|number| Request::new("POST", "pods", &pod(number))))?;

        let names = || {
            let maps = (0..CONFIG_MAPS).map(|number| format!("configmaps/map-{number}"));
            maps.chain((0..PODS).map(|number| format!("pods/pod-{number}")))
        };
        self.send(dir, (0..LISTS).map(|_| Request::new("GET", "pods", "")))?;
        let change = r#"{"metadata":{"annotations":{"changed":"once"}}}"#;
        self.send(dir, names().map(|name| Request::new("PATCH", &name, change)))?;
        self.send(dir, names().map(|name| Request::new("DELETE", &name, "")))
    }

    /// Sends requests in any order, and fails if one of them does.
    fn send(&self, dir: &Path, requests: impl IntoIterator<Item = Request>) -> Result<()> {
        let (port, pki) = (self.port, self.pki.display());
        let mut list = String::new();
        for Request { method, path, body } in requests {
            // curl does not carry the options of one request over to the next, so each request repeats them.
            write!(
                list,
                "url = \"https://127.0.0.1:{port}/api/v1/namespaces/default/{path}\"\nrequest = {method}\noutput = /dev/null\n\
                 cacert = \"{pki}/ca.crt\"\ncert = \"{pki}/admin.crt\"\nkey = \"{pki}/admin.key\"\nsilent\nshow-error\nfail\n"
            )?;
            if !body.is_empty() {
                let kind = if method == "PATCH" { "merge-patch+json" } else { "json" };
                let body = body.replace('"', "\\\"");
                write!(list, "header = \"Content-Type: application/{kind}\"\ndata = \"{body}\"\n")?;
            }
            list.push_str("next\n");
        }
        let file = dir.join("requests");
        fs::write(&file, list.trim_end_matches("next\n"))
            .with_context(|| format!("cannot write {}", file.display()))?;
        let sent = Command::new("curl")
            .args(["--parallel", "--parallel-max", CLIENTS, "--fail-early", "--config"])
            .arg(&file)
            .output()
            .context("cannot run curl")?;
        ensure!(sent.status.success(), "a request failed: {}", String::from_utf8_lossy(&sent.stderr));
        Ok(())
    }
}

struct Request {
    method: &'static str,
    /// Path relative to the default namespace.
    path: String,
    body: String,
}

impl Request {
    fn new(method: &'static str, path: &str, body: &str) -> Self {
        Self { method, path: path.to_owned(), body: body.to_owned() }
    }
}
