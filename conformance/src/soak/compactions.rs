//! Steps that compact and defragment. After each compaction, the test reads at revisions before and after the compact revision.

use anyhow::{Context, Result};
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{CompactionRequest, DefragmentRequest};
use tonic::Code;

use super::compare::{self, COMPACTED};
use super::plan::{Distance, Mode};
use super::reads::Detail;
use super::write::{NO_LEASE, Operation, Write, kv};
use super::{Count, Soak};

impl Soak {
    pub(super) async fn compact(&mut self, distance: Distance, mode: Mode) -> Result<()> {
        // `flush_watchers` would write a new revision. So before a compaction at the newest revision, close the watchers instead.
        if let Distance::None = distance {
            self.close_watchers().await?;
            // End with a deletion, so that no live key has the store's revision as its mod revision.
            let span = self.random.run(self.data.all(), 50);
            self.commit(Write::of(vec![Operation::Delete(span)])).await?;
        } else {
            self.flush_watchers().await?;
        }
        let revisions = (self.model.revision - self.model.compact_revision) as usize;
        let kept = match distance {
            Distance::None => 0,
            Distance::Short => self.random.within(0..revisions.min(20)),
            Distance::Any => self.random.within(0..revisions),
        };
        self.compact_at(self.model.revision - kept as i64, mode).await?;
        self.open_watchers().await?;
        let member = self.any_member();
        self.list(member, self.data.all(), self.model.oldest(), Detail::KeysOnly).await
    }

    /// Rewrites many adjacent keys in order, and compacts so that only the last few of them keep an old version. This empties whole
    /// branches of the history tree, and leaves the neighbouring branch nearly empty.
    pub(super) async fn compact_inside_run(&mut self) -> Result<()> {
        let keys = self.long_run();
        let (Some(&first), Some(&last)) = (keys.first(), keys.last()) else { return Ok(()) };
        self.close_watchers().await?;
        let (many, few) = keys.split_at(keys.len().saturating_sub(self.random.within(1..200)));
        self.put_all(many.iter().copied(), NO_LEASE).await?;
        let revision = self.model.revision;
        self.put_all(few.iter().copied(), NO_LEASE).await?;
        self.compact_at(revision, Mode::Physical).await?;
        let member = self.any_member();
        self.list(member, first..last + 1, revision, Detail::Values).await?;
        self.open_watchers().await
    }

    pub(super) async fn defragment(&mut self) -> Result<()> {
        for member in self.cluster.running() {
            let defragment =
                async |channel| MaintenanceClient::new(channel).defragment(DefragmentRequest {}).await;
            self.cluster.ask(member, defragment).await?.context("defragment")?;
            self.counts.add(Count::Defragmentations, 1);
        }
        Ok(())
    }

    pub(super) async fn compact_at(&mut self, revision: i64, mode: Mode) -> Result<()> {
        let request = CompactionRequest { revision, physical: mode == Mode::Physical };
        let compact = async |channel| kv(channel).compact(request).await;
        let member = self.any_member();
        let context = || format!("compaction at {revision}");
        self.cluster.change(member, Code::OutOfRange, compact).await.with_context(context)?;
        self.model.compact(revision);
        let count = if request.physical { Count::PhysicalCompactions } else { Count::LogicalCompactions };
        self.counts.add(count, 1);

        let member = self.any_member();
        compare::out_of_range(self.cluster.ask(member, compact).await?, COMPACTED)
            .context("the same compaction again")?;
        self.read_outside_history(member).await?;
        self.watch_compacted(member).await
    }
}
