//! Reads every object of a restored cluster through an API server, and compares the counts with the datastore's. Blocks.

use std::collections::BTreeMap;
use std::path::Path;

use kube::api::ListParams;

use super::api_server::ApiServer;
use super::copy::RestoredCopy;
use super::names::Name;
use super::served::Kind;
use crate::backup::Restore;
use crate::backup::named::{NamedFiles, NeededBy};
use crate::datastore::client::Client;
use crate::kubernetes::reconcile::api;

/// Number of objects in one reply. Each object has at most 1.5 MB.
const PAGE: u32 = 100;
/// Resources whose objects may expire, or be deleted by the API server, while they are counted.
const PASSING: [&str; 3] = ["events", "leases", "ipaddresses"];

#[derive(Default)]
pub struct Census {
    /// The number of objects that were read, by resource.
    pub objects: BTreeMap<String, usize>,
    pub decrypted: usize,
    pub notes: Vec<String>,
    pub faults: Vec<String>,
}

impl Census {
    pub fn of(restore: &Restore<'_>, named: &NamedFiles, program: &Path) -> anyhow::Result<Census> {
        let copy = RestoredCopy::open(restore, named)?;
        let store = &copy.store;
        let stored = store.runtime.block_on(count(&store.values))?;
        let encrypted = store
            .runtime
            .block_on(count_where(&store.values, "secrets", |value| value.starts_with(b"k8s:enc:")))?;
        let server = copy.serve(program)?;
        let mut census = Census::default();
        census.add_files(named);
        for (resource, count) in stored {
            server.store.runtime.block_on(census.add(&server, resource, count))?;
        }
        census.decrypted = encrypted.min(census.objects.get("secrets").copied().unwrap_or(0));
        Ok(census)
    }

    /// Reports the files that the configuration refers to and that the backup lacks. A missing file counts as a fault if the control
    /// plane cannot start without it.
    fn add_files(&mut self, named: &NamedFiles) {
        for lack in named.lacks() {
            let list = if lack.needed_by == NeededBy::K0s { &mut self.notes } else { &mut self.faults };
            list.push(lack.to_string());
        }
        self.notes.extend(named.left_to_operator().iter().map(|path| {
            format!("{} is in the backup, but a restore does not put this file back. The restore prints a command with which you can do \
                that", path.display())
        }));
    }

    async fn add(&mut self, server: &ApiServer, resource: String, stored: usize) -> anyhow::Result<()> {
        let Some(kind) = server.served.kind(&resource).await? else {
            self.notes.push(format!("{stored} {resource} were not read: the API server does not serve them"));
            return Ok(());
        };
        let read = match read(server, &kind).await {
            Err(_) if kind.has_webhook => {
                self.notes.push(format!(
                    "{resource} were only parsed as JSON, because a drill (test restore) does not call their conversion webhook"
                ));
                let is_json = |value: &[u8]| serde_json::from_slice::<serde::de::IgnoredAny>(value).is_ok();
                Ok(count_where(&server.store.values, &resource, is_json).await?)
            }
            read => read,
        };
        match read {
            Ok(read) if read >= stored || PASSING.contains(&resource.as_str()) => {
                self.objects.insert(resource, stored.min(read));
            }
            Ok(read) => self.faults.push(format!("only {read} of {stored} {resource} can be read")),
            // Leave out the server's error, because it may quote the Secret's value.
            Err(_) if resource == "secrets" => self
                .faults
                .push("cannot read the Secrets: a Secret is damaged, or its key is missing".to_owned()),
            Err(error) => self.faults.push(format!("cannot read the {resource}: {}", api::reason(&error))),
        }
        Ok(())
    }
}

/// Counts the readable objects of a kind. The server decrypts and decodes each whole object, although it sends only metadata.
async fn read(server: &ApiServer, kind: &Kind) -> kube::Result<usize> {
    let objects = server.served.api(&kind.resource, "");
    let mut parameters = ListParams::default().limit(PAGE);
    let mut count = 0;
    loop {
        let page = objects.list_metadata(&parameters).await?;
        count += page.items.len();
        let Some(token) = page.metadata.continue_.filter(|token| !token.is_empty()) else { return Ok(count) };
        parameters = parameters.continue_token(&token);
    }
}

async fn count(values: &Client) -> std::io::Result<BTreeMap<String, usize>> {
    let mut counts = BTreeMap::new();
    for name in values.names("/registry/").await?.iter().filter_map(|key| Name::of(key)) {
        *counts.entry(name.resource).or_default() += 1;
    }
    Ok(counts)
}

async fn count_where(
    values: &Client,
    resource: &str,
    counts: impl Fn(&[u8]) -> bool,
) -> std::io::Result<usize> {
    let directory = Name::global(resource, "").key();
    let mut page = Vec::new();
    let mut count = 0;
    loop {
        page = values.page(&directory, page.last()).await?;
        count += page.iter().filter(|pair| counts(&pair.value)).count();
        if page.is_empty() {
            return Ok(count);
        }
    }
}
