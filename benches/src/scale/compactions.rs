//! Counts kube-apiserver's compactions, by reading the datastore directly.
//!
//! kube-apiserver writes the revision of a compaction to a key, and then compacts. The compaction is counted once the datastore
//! refuses a read at an older revision.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context, Result};
use proto::etcdserverpb::{RangeRequest, RangeResponse};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use crate::endpoint::{Connection, Endpoint};

pub const COMPACTION_INTERVAL: Duration = Duration::from_secs(60);
const KEY: &str = "compact_rev_key";
const POLL: Duration = Duration::from_secs(2);
const READ_MAX: Duration = Duration::from_secs(60);
/// In a request, this value stands for the current revision.
const LATEST: i64 = 0;

pub struct Compactions {
    connection: Connection,
    count: Cell<u64>,
    store_revision: Cell<i64>,
}

impl Compactions {
    pub async fn connect(datastore: &Endpoint) -> Result<Self> {
        let connection = timeout(READ_MAX, datastore.connect()).await;
        let connection = connection.context("the datastore accepts no connection")??;
        Ok(Self { connection, count: Cell::new(0), store_revision: Cell::new(0) })
    }

    pub fn count(&self) -> u64 {
        self.count.get()
    }

    pub fn store_revision(&self) -> i64 {
        self.store_revision.get()
    }

    /// Runs until a read fails.
    pub async fn follow(&self) -> Result<()> {
        let mut counted = 0;
        loop {
            let reply = self.read(LATEST).await.context("cannot read from the datastore")?;
            self.store_revision.set(reply.header.map_or(0, |header| header.revision));
            let value = reply.kvs.first().map_or("0".into(), |kv| String::from_utf8_lossy(&kv.value));
            let announced: i64 = value.parse().with_context(|| format!("{KEY} is {value:?}"))?;
            if announced > counted && self.is_compacted(announced - 1).await? {
                counted = announced;
                self.count.set(self.count.get() + 1);
            }
            sleep(POLL).await;
        }
    }

    async fn is_compacted(&self, revision: i64) -> Result<bool> {
        match self.read(revision).await {
            Ok(_) => Ok(false),
            Err(status) if status.code() == Code::OutOfRange && status.message().contains("compacted") => {
                Ok(true)
            }
            Err(status) => {
                Err(status).context(format!("cannot read from the datastore at revision {revision}"))
            }
        }
    }

    async fn read(&self, revision: i64) -> Result<RangeResponse, Status> {
        let request = RangeRequest { key: KEY.into(), revision, ..RangeRequest::default() };
        match timeout(READ_MAX, self.connection.kv().range(request)).await {
            Ok(reply) => Ok(reply?.into_inner()),
            Err(_) => Err(Status::deadline_exceeded(format!("no reply within {READ_MAX:?}"))),
        }
    }
}
