//! `k0s certificate renew-ca` and `accept-ca`, which change this machine's files and need no running cluster.

use std::path::PathBuf;

use anyhow::ensure;
use time::OffsetDateTime;
use worker::host::join_token::Role;
use worker::role::replaced_cas::ReplacedCas;

use crate::cli::instance::Located;
use crate::cli::print;
use crate::config::Source;
use crate::join::entry::TokenSource;
use crate::pki::certificate::Validity;
use crate::pki::member;
use crate::pki::renewal::{CAS, StoredCa};
use crate::pki::succession::Key;

const NEXT: &str = "
Restart k0s on this machine. Then run this command on every other controller and witness, and restart k0s there.
k0s replaces the system pods by itself. Restart your own pods that use the API, and create your kubeconfigs again.
";
const OF_WORKERS: &str = "
The workers' certificates have expired with the CA, so restart k0s on each worker when the API is back. It joins again
with its token. If that token has expired, too:
  1. On a controller, run: k0s token create --role=worker --expiry=24h
  2. On each worker, write that token to the token file (--token-file), and restart k0s. The node keeps its name.
";

/// Renews the CAs. `config` is the file with their lifetimes. By default it is the file that k0s runs with.
pub fn renew(located: &Located, config: Option<PathBuf>) -> anyhow::Result<()> {
    let dir = located.paths.pki_dir();
    let stored = CAS.into_iter().map(|kind| Ok(StoredCa::read(&dir, kind)?.map(|ca| (kind, ca))));
    let stored: Vec<_> = stored.filter_map(Result::transpose).collect::<anyhow::Result<_>>()?;
    ensure!(
        !stored.is_empty(),
        "{} has no CA with its key: run this command on a controller, and check --data-dir",
        dir.display()
    );
    let spec = match &config {
        Some(file) => located.config_of(&Source::from_flag(Some(file)))?.spec,
        None => located.config(&Source::Default)?.spec,
    };
    let now = OffsetDateTime::now_utc();
    let mut renewed = Vec::new();
    let mut restricted = Vec::new();
    for (kind, ca) in &stored {
        let settings = if *kind == Key::Datastore { &spec.storage.etcd.ca } else { &spec.api.ca };
        let end = ca.next_end(member::lifetime(settings.expires_after), now);
        let file = format!("pki/{}", kind.files().0);
        if end == ca.validity.end {
            print(&format!("{file} is valid until {}, and was not changed.\n", end.date()))?;
        } else if ca.is_renewable() {
            ca.renew(&dir, Validity { end, ..ca.validity })?;
            print(&format!(
                "{file} was issued again with the same key, and is valid until {}.\n",
                end.date()
            ))?;
            renewed.push((*kind, ca.validity.end));
        } else {
            restricted.push(file);
        }
    }
    if !renewed.is_empty() {
        print(NEXT)?;
    } else if restricted.is_empty() {
        print("If an earlier run of this command has renewed a CA, restart k0s to use it.\n")?;
    }
    if renewed.iter().any(|(kind, old_end)| *kind == Key::Cluster && *old_end < now) {
        print(OF_WORKERS)?;
    }
    ensure!(
        restricted.is_empty(),
        "k0s cannot renew {}, because another CA has signed it or it has name constraints. Have the certificate issued again with \
         the same key and name. Then replace the file on each controller, and restart k0s",
        restricted.join(" and ")
    );
    Ok(())
}

pub fn accept(located: &Located, token_file: PathBuf) -> anyhow::Result<()> {
    let token = TokenSource::File(token_file).read(Role::Worker)?;
    // A worker that must join again may have lost its kubeconfig, but it keeps the directory of its certificates.
    ensure!(
        located.kubelet_dir().join("pki").is_dir() && !located.paths.pki("ca.key").exists(),
        "{} does not belong to a worker that has joined a cluster: run this command on the worker, and check --data-dir",
        located.paths.data_dir.display()
    );
    ReplacedCas::accept(&located.kubelet_dir(), token.ca_certificate.as_bytes())?;
    print(&format!(
        "This worker may now trust the token's CA when it connects to {}. Restart k0s with that token.\n",
        token.server
    ))
}
