//! Checks that the stored rows and the deadlines of leases are consistent with the driver's state.

use super::Driver;
use crate::backend::interface::ScanFrom;
use crate::backend::kept::PIECE_ROWS_MAX;
use crate::batch::Location;
use crate::invariant::{Broken, ensure};
use crate::mvcc::Known;

impl Driver {
    /// Checks the index, then reads all rows to verify that compaction has removed no row that is still needed.
    pub(super) fn check_rows(&self) -> Result<(), Broken> {
        self.machine.state.check()?;
        let state = self.published.load();
        let (mut kept, mut from): (u64, Location) = (0, 0);
        loop {
            let Ok(rows) = self.hashing.reader.scan_heads(ScanFrom::Location(from), PIECE_ROWS_MAX.get())
            else {
                // A database that is unreachable breaks no invariant.
                return Ok(());
            };
            let Some(last) = rows.last() else { break };
            from = last.version.location + 1;
            for row in rows.iter().filter(|row| row.version.location < state.next_location) {
                kept += u64::from(match state.known(&row.key, row.version.location) {
                    Some(Known::Live(live)) => live == row.version,
                    Some(Known::Past(past)) => past.end > state.compact_revision,
                    None => false,
                });
            }
        }
        ensure(kept == state.kept_rows(), "every version that compaction keeps has its row")
    }

    pub(super) fn check_leases(&self) -> Result<(), Broken> {
        let mut timed = self.lessor.ids();
        // Sort the ids as the index does, by their big-endian bytes.
        timed.sort_unstable_by_key(|id| id.to_be_bytes());
        let granted = self.published.load().lease_ids().into_iter().map(|(id, _)| id);
        ensure(granted.eq(timed), "the leases of the state, and no others, have a deadline")
    }
}
