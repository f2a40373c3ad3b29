//! Handles stores that lack past versions of keys, although compaction should have kept those versions.
//!
//! Older releases could omit such versions when they wrote a snapshot or sent their store to another member. The newest version
//! of a key was never affected. Reads at a revision below such a gap would miss keys, so they get the error for compacted
//! revisions, which clients know how to handle.

use crate::mvcc::State;

/// Raises the compact revision past the last gap in the history, if there is a gap. The state must have been built from all
/// rows.
///
/// The new compact revision need not be stored: the row after the last gap stays until a client compacts beyond it, so each
/// start finds the same gap.
pub(super) fn compact_past_gaps(mut state: State) -> State {
    if let Some(revision) = state.last_gap() {
        tracing::warn!(
            revision,
            "some past versions of keys are missing, so all revisions below this one are treated as compacted. The current data is \
             complete"
        );
        state.compact_revision = revision;
    }
    state
}
