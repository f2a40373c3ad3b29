//! Stores whose rows lack past versions that compaction should have kept.
//!
//! Older releases could overlook such versions when they wrote a snapshot, or sent their store to another member. The newest version of a key was
//! never affected. Reads below a gap would miss keys, so they get the error for compacted revisions, which clients know how to handle.

use crate::mvcc::State;

/// Raises the compact revision of a state that was built from all rows, if they have gaps.
///
/// The new compact revision need not be stored: the row after the last gap stays until a client compacts beyond it, so each start finds the
/// same gap.
pub(super) fn compact_past_gaps(mut state: State) -> State {
    if let Some(revision) = state.last_gap() {
        tracing::warn!(
            revision,
            "past versions of keys are missing below this revision; older revisions count as compacted, current data is complete"
        );
        state.compact_revision = revision;
    }
    state
}
