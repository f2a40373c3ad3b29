//! Earlier public names and methods, kept for programs that use them.
//!
//! Each module below holds the earlier names of one public module. That public module re-exports the names.

use crate::api::Api;
use crate::api::kv::checked_txn;
use crate::store::Store;
use crate::txn::{check_delete, check_put};
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};
use std::future::pending;
use tonic::{Request, Status};

pub mod root {
    pub use crate::backend::interface as rows;
    pub use crate::cli::{flags, logs};
    pub use crate::snapshot::conversion;
    pub use crate::store::{auto_compaction, budget, lease, watch};
}

pub mod backend {
    pub use crate::os::park::block_on;
    pub use crate::store::driver::answers::Forwarded;
    pub use crate::store::driver::hashes::{Compacted, HashError, Hashes, Hashing, hash};
    pub use crate::store::driver::indexer::Indexer;
    pub use crate::store::driver::{
        AnswerAt, Driver, Gauges, Proposal, QueuedBytes, Request, Signals, Waiting, Work, WriteReply,
    };
}

pub mod backend_interface {
    pub use crate::backend::interface::Unreachable as Away;
}

pub mod metrics_rows {
    pub use crate::store::measured::{MeasuredReader, MeasuredStorage};
}

pub mod mvcc {
    /// HashKV: etcd's checksum of the key space.
    pub mod hash {
        pub use crate::backend::key_hash::{Hasher, encode, record, record_key};
    }
}

impl Api {
    /// Checks the form and the size of a request, as [`Api::put`] does.
    pub fn check_put(&self, request: &PutRequest) -> Result<(), Status> {
        check_put(request)?;
        self.check_size(request)
    }

    /// Checks the form and the size of a request, as [`Api::delete_range`] does.
    pub fn check_delete(&self, request: &DeleteRangeRequest) -> Result<(), Status> {
        check_delete(request)?;
        self.check_size(request)
    }

    /// Checks the form and the size of a request, as [`Api::txn`] does for a transaction that writes.
    pub async fn check_txn(&self, request: TxnRequest) -> Result<(), Status> {
        let request = checked_txn(Request::new(request), self.limits.txn_operations_max).await?;
        self.check_size(request.get_ref())
    }

    /// Bytes that this member may still store, or `None` if the member has no quota.
    pub fn room(&self) -> Option<u64> {
        let quota = self.limits.quota_bytes;
        (quota != 0).then(|| quota.saturating_sub(self.store.allocated()))
    }
}

impl Store {
    /// Completes when no leader is known. Without a raft group it never completes.
    pub async fn leaderless(&self) {
        let Some(mut has_leader) = self.leader_known() else { return pending().await };
        // The channel closes when the store stops.
        has_leader.wait_for(|has_leader| !has_leader).await.ok();
    }
}
