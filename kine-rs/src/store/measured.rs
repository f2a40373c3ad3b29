//! Metrics around a backend's writer and reader: every access is timed, and the content of commits is counted.
//!
//! The store wraps each backend in these types when it opens the backend, so that no backend counts anything itself. Slow
//! accesses are logged.

use crate::backend::interface::{
    Appended, CommitError, Event, Listener, Log, NotNow, ReadError, RowReader, ScanFrom, Size, Storage,
};
use crate::batch::{Batch, Location, Record, Row, RowRef, Version};
use crate::metrics::Metrics;
use crate::metrics::rows::{Access, SlowAccess};
use crate::mvcc::image::ImageId;
use bytes::Bytes;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

fn commit_code(error: &CommitError) -> &'static str {
    match error {
        CommitError::Full => "full",
        CommitError::TooLarge => "too large",
        CommitError::Stopping => "locked",
        CommitError::Fatal(_) => "io",
    }
}

fn read_code(error: &ReadError) -> &'static str {
    match error {
        ReadError::Gone(_) => "gone",
        ReadError::Io(_) | ReadError::Damaged(_) => "io",
    }
}

pub struct MeasuredStorage {
    pub storage: Box<dyn Storage>,
    pub metrics: Arc<Metrics>,
    pub slow: SlowAccess,
}

impl MeasuredStorage {
    fn count(&self, batch: &Batch) {
        let Metrics { rows, leases, .. } = &*self.metrics;
        let put = batch.rows.iter().filter(|row| !row.version.is_tombstone());
        rows.put_bytes.add(put.map(|row| (row.key.len() + row.value.len()) as i64).sum());
        for record in &batch.records {
            match record {
                Record::LeaseGranted { ttl_seconds, .. } => {
                    leases.granted.inc();
                    leases.ttl_seconds.observe(*ttl_seconds as f64);
                }
                Record::LeaseRevoked { .. } => leases.revoked.inc(),
                _ => {}
            }
        }
    }
}

impl Log for MeasuredStorage {
    fn listen(&mut self, listener: Listener) {
        self.storage.listen(listener);
    }

    fn term(&self) -> Option<u64> {
        self.storage.term()
    }

    fn level(&self) -> u32 {
        self.storage.level()
    }

    fn round_bytes_max(&self) -> Option<usize> {
        self.storage.round_bytes_max()
    }

    fn batch_bytes_max(&self) -> Option<usize> {
        self.storage.batch_bytes_max()
    }

    fn in_flight_max(&self) -> usize {
        self.storage.in_flight_max()
    }

    fn begin(&mut self, report: &mut dyn FnMut(Event)) -> Result<(), NotNow> {
        self.storage.begin(report)
    }

    fn append(&mut self, batch: &Arc<Batch>) -> Result<Appended, CommitError> {
        if batch.is_empty() {
            return self.storage.append(batch);
        }
        let metrics = self.metrics.clone();
        let (result, took) = metrics.rows.commit.run(&self.slow, commit_code, || self.storage.append(batch));
        if result.is_ok() {
            metrics.rows.commit_seconds.observe(took.as_secs_f64());
            metrics.rows.fsync_seconds.observe(took.as_secs_f64());
            self.count(batch);
        }
        result
    }
}

impl crate::backend::interface::Rows for MeasuredStorage {
    fn load(&mut self, versions: &[Version]) -> Result<Vec<Bytes>, ReadError> {
        self.metrics.rows.load.run(&self.slow, read_code, || self.storage.load(versions)).0
    }

    fn remove(&mut self, locations: &[Location]) -> Result<(), CommitError> {
        let started = Instant::now();
        let result = self.storage.remove(locations);
        let rows = &self.metrics.rows;
        rows.compaction_pause_ms.observe(started.elapsed().as_secs_f64() * 1e3);
        if result.is_ok() {
            rows.compacted_rows.inc_by(locations.len() as u64);
            let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            rows.last_compaction.set(now.as_secs() as i64);
        }
        result
    }

    fn has_shared_pages(&self) -> bool {
        self.storage.has_shared_pages()
    }

    fn tidies_when_full(&self) -> bool {
        self.storage.tidies_when_full()
    }

    fn name_image(&mut self, image: ImageId) -> Result<(), CommitError> {
        self.storage.name_image(image)
    }

    fn probe_space(&mut self) -> Result<(), CommitError> {
        self.storage.probe_space()
    }

    fn release_space(&mut self) -> Result<bool, CommitError> {
        self.metrics.rows.release.run(&self.slow, commit_code, || self.storage.release_space()).0
    }

    fn defragment(&mut self) -> Result<(), CommitError> {
        self.metrics.rows.defragments.inc();
        let (result, took) =
            self.metrics.rows.defragment.run(&self.slow, commit_code, || self.storage.defragment());
        self.metrics.rows.defragments.dec();
        self.metrics.rows.defragment_seconds.observe(took.as_secs_f64());
        result
    }

    fn defragment_beside(&mut self) -> Option<crate::backend::interface::Defragmentation> {
        let (running, started) = (self.storage.defragment_beside()?, Instant::now());
        let (metrics, slow) = (self.metrics.clone(), self.slow);
        metrics.rows.defragments.inc();
        Some(Box::pin(async move {
            let result = running.await;
            metrics.rows.defragment.count(&slow, |_| "io", &result, started.elapsed());
            metrics.rows.defragments.dec();
            metrics.rows.defragment_seconds.observe(started.elapsed().as_secs_f64());
            result
        }))
    }

    fn size(&self) -> Size {
        self.storage.size()
    }
}

pub struct MeasuredReader {
    pub rows: Arc<dyn RowReader>,
    pub metrics: Arc<Metrics>,
    pub slow: SlowAccess,
}

impl MeasuredReader {
    fn run<T>(&self, access: &Access, read: impl FnOnce() -> Result<T, ReadError>) -> Result<T, ReadError> {
        self.metrics.rows.reads.inc();
        let (result, _) = access.run(&self.slow, read_code, read);
        self.metrics.rows.reads.dec();
        result
    }
}

impl RowReader for MeasuredReader {
    fn visit(&self, versions: &[Version], each: &mut dyn FnMut(usize, &[u8])) -> Result<(), ReadError> {
        self.run(&self.metrics.rows.load, || self.rows.visit(versions, each))
    }

    fn scan_heads(&self, from: ScanFrom, rows_max: usize) -> Result<Vec<Row>, ReadError> {
        self.run(&self.metrics.rows.scan, || self.rows.scan_heads(from, rows_max))
    }

    fn visit_rows(
        &self,
        from: ScanFrom,
        rows_max: usize,
        bytes_max: usize,
        each: &mut dyn FnMut(RowRef<'_>),
    ) -> Result<(), ReadError> {
        self.run(&self.metrics.rows.scan, || self.rows.visit_rows(from, rows_max, bytes_max, each))
    }
}
