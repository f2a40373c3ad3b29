//! Earlier names of public items, kept for programs that use them.
//!
//! Each module below has the names of one public module, which re-exports them.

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
