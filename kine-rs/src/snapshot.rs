//! Writes a snapshot of the whole store in etcd's file format, piece by piece, while the store keeps running.
//!
//! The snapshot is consistent, because it comes from one view, and a pin protects that view's rows from compaction. Writing takes
//! two passes (see `bbolt`), first over the lengths of all rows and then over the rows. The first pass holds only some of the
//! lengths in memory, and the second pass holds one piece. The Snapshot RPC pulls the pieces at the pace of its client, and is at
//! most one piece ahead. `restore` turns a snapshot into a store again.

pub mod conversion;
mod etcd_dir;
mod fields;
mod restore;
mod save;

pub use etcd_dir::{EtcdDir, EtcdDirError};
pub(crate) use restore::raised;
pub use restore::{Later, Restore, RestoreError, Restored, RevisionTooHigh, restore, restore_with};
pub use save::Arriving;

use crate::about::{About, minor_release};
use crate::apply::Identity;
use crate::backend::interface::{ReadError, RowReader};
use crate::backend::kept::KeptRows;
use crate::backend::key_hash::{encode, record, record_key};
use crate::backend::pin::{Pin, PinLost};
use crate::batch::Location;
use crate::bbolt::WriteError;
use crate::bbolt::etcd::{
    Auth, ClusterSettings, ConfState, Image, LeaseRecord, Member, Meta, RecordKey, SnapshotPlan,
    SnapshotPlanner, SnapshotWriter,
};
use crate::mvcc::{Granted, ReadView, State};
use crate::threshold::Threshold;
use proto::etcdserverpb::AlarmMember;
use std::sync::Arc;

/// Number of row lengths that one walk over the index collects. These lengths take 16 MiB. A walk in a large store collects more
/// (see [`rows_of_a_walk`]).
const LENGTHS_MAX: Threshold = Threshold::new(1 << 20, 256);
/// Most walks over the index that are needed to collect all row lengths, for a store of any size.
const WALKS_MAX: usize = 4;
/// Header of the Snapshot RPC's reply that holds the snapshot's revision. etcd does not send it.
pub(crate) const REVISION_HEADER: &str = "k0s-revision";
/// A fake member id. k0s raises the alarm CORRUPT with this id to block writes to a store that the cluster no longer uses.
/// Snapshots leave that alarm out.
#[doc(hidden)]
pub const FENCE: u64 = 0xfe_9ced;
/// Bytes of values that are read at a time. A piece of the snapshot has about this size.
pub const PIECE_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("the snapshot was abandoned: {0}")]
    Abandoned(#[from] PinLost),
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// The view and the rows that a snapshot is made from.
pub struct PinnedRows {
    pub view: ReadView,
    pub pin: Pin,
    pub reader: Arc<dyn RowReader>,
}

/// A snapshot in progress.
pub struct Snapshot {
    source: PinnedRows,
    file_len: u64,
    pass: KeptRows,
    /// Key of the record that preserves the revision (see `raise`), if one must follow the rows.
    raise: Option<RecordKey>,
    /// `None` once the file is complete.
    writer: Option<SnapshotWriter<Vec<u8>>>,
    /// Buffer in which each row is encoded.
    record: Vec<u8>,
}

impl Snapshot {
    /// Runs the first pass, which determines the length of the file. Blocks.
    pub fn plan(source: PinnedRows, image: &Image) -> Result<Self, SnapshotError> {
        let (plan, raise) = measure(&source, image)?;
        let file_len = plan.file_len();
        let writer = SnapshotWriter::new(Vec::new(), plan)?;
        Ok(Snapshot {
            source,
            file_len,
            pass: KeptRows::default(),
            raise,
            writer: Some(writer),
            record: Vec::new(),
        })
    }

    /// Length of the file, without the digest.
    pub fn file_len(&self) -> u64 {
        self.file_len
    }

    /// Returns the next piece of the file, which is never empty, or `None` after the last piece. Blocks.
    pub fn piece(&mut self) -> Result<Option<Vec<u8>>, SnapshotError> {
        while let Some(mut writer) = self.writer.take() {
            let PinnedRows { view, pin, reader } = &self.source;
            pin.touch()?;
            let mut written = Ok(());
            let is_piece = self.pass.visit(view, &**reader, PIECE_BYTES_MAX, &mut |row| {
                if written.is_ok() {
                    self.record.clear();
                    encode(&row, &mut self.record);
                    written = writer.record(record_key(&row.version, row.sub), &self.record);
                }
            })?;
            written?;
            if is_piece {
                let next = Vec::with_capacity(PIECE_BYTES_MAX + PIECE_BYTES_MAX / 8);
                let piece = std::mem::replace(writer.out_mut(), next);
                self.writer = Some(writer);
                if !piece.is_empty() {
                    return Ok(Some(piece));
                }
            } else {
                if let Some(key) = self.raise {
                    writer.record(key, &[])?;
                }
                return Ok(Some(writer.finish()?));
            }
        }
        Ok(None)
    }
}

/// Computes the layout of the snapshot file from the row lengths in the index. So the rows themselves are read only once, when
/// they are sent. Also returns the key of the extra record that preserves the revision (see `raise`), if that record is needed.
fn measure(source: &PinnedRows, image: &Image) -> Result<(SnapshotPlan, Option<RecordKey>), SnapshotError> {
    let mut planner = SnapshotPlanner::new(image)?;
    let (mut from, mut has_newest) = (0, false);
    let rows_max = rows_of_a_walk(source.view.kept_rows() as usize, LENGTHS_MAX.get());
    while from < source.view.next_location {
        source.pin.touch()?;
        let (lengths, end) = lengths(&source.view, from, rows_max);
        for Length { tombstone, len, .. } in &lengths {
            // The layout depends only on the length of the key, so the revision can be a dummy.
            planner.record(RecordKey { main: 0, sub: 0, tombstone: *tombstone }, *len as usize)?;
        }
        has_newest |= lengths.last().is_some_and(|length| length.is_newest);
        from = end;
    }
    let raise = raise(&source.view).filter(|_| !has_newest);
    if let Some(key) = raise {
        planner.record(key, 0)?;
    }
    Ok((planner.finish()?, raise))
}

/// Number of row lengths that one walk over the index may collect. The number grows with the store, because each walk visits the
/// whole index: with a fixed number, the time would be quadratic in the number of rows. A walk returns at least three quarters of
/// this number. The lengths need about 5 bytes of memory per row of the store.
fn rows_of_a_walk(rows: usize, at_least: usize) -> usize {
    at_least.max(rows.div_ceil(WALKS_MAX * 3) * 4)
}

/// The encoded length of a row in etcd's file.
struct Length {
    location: Location,
    tombstone: bool,
    /// True if the row belongs to the newest revision in the snapshot.
    is_newest: bool,
    len: u32,
}

/// Returns the lengths of at most `rows_max` rows, starting at the location `from` and ordered by location. Also returns the
/// location at which the next call continues.
fn lengths(view: &State, from: Location, rows_max: usize) -> (Vec<Length>, Location) {
    let (mut found, mut end) = (Vec::new(), view.next_location);
    view.kept(|key, version| {
        if (from..end).contains(&version.location) {
            let len = record(key.len(), version).encoded_len() as u32;
            found.push(Length {
                location: version.location,
                tombstone: version.is_tombstone(),
                is_newest: version.mod_revision == view.revision,
                len,
            });
        }
        if found.len() == rows_max {
            LENGTHS_MAX.note(rows_max);
            let kept = rows_max / 4 * 3;
            end = found.select_nth_unstable_by_key(kept, |length| length.location).1.location;
            found.truncate(kept);
        }
    });
    found.sort_unstable_by_key(|length| length.location);
    (found, end)
}

/// Key of an extra record that preserves the snapshot's revision. etcd takes the revision from the last record, or from the
/// compact revision. So if no row of the newest revision is left, a tombstone with an empty key is added. That tombstone has no
/// other effect in etcd.
fn raise(view: &State) -> Option<RecordKey> {
    let is_needed = view.revision > view.compact_revision.max(1);
    is_needed.then_some(RecordKey { main: view.revision, sub: 0, tombstone: true })
}

/// Converts everything in the store except its rows to etcd's representation.
pub fn image(view: &State, identity: &Identity, about: &About, members: Vec<Member>) -> Image {
    let compacted = (view.compact_revision >= 0).then_some(view.compact_revision);
    let release = minor_release(&about.version);
    let ids =
        |learners| members.iter().filter(move |member| member.is_learner == learners).map(|member| member.id);
    let conf_state =
        ConfState { voters: ids(false).collect(), learners: ids(true).collect(), ..ConfState::default() };
    Image {
        meta: Meta {
            consistent_index: view.next_location,
            term: identity.term.get(),
            scheduled_compact: compacted,
            finished_compact: compacted,
            conf_state: Some(conf_state),
            storage_version: Some(release.clone()),
        },
        leases: view
            .lease_ids()
            .into_iter()
            .map(|(id, Granted { ttl, left, .. })| {
                // A remaining TTL of 0 means the full TTL.
                LeaseRecord { id, ttl, remaining_ttl: if left == ttl { 0 } else { left.max(1) } }
            })
            .collect(),
        alarms: view
            .alarms
            .iter()
            .filter(|alarm| alarm.0 != FENCE)
            .map(|&(member_id, alarm)| AlarmMember { member_id, alarm })
            .collect(),
        auth: Auth { enabled: Some(view.auth.enabled), revision: view.auth.revision },
        users: view.auth.users().cloned().collect(),
        roles: view.auth.roles().cloned().collect(),
        cluster: ClusterSettings { version: Some(release), downgrade: None },
        members,
        removed_members: Vec::new(),
        unknown: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::{Batch, Row, Version};

    #[test]
    fn a_few_walks_measure_every_row_once_and_in_order() {
        let row = |location: Location| {
            let revision = location as i64 + 1;
            let version = Version {
                mod_revision: revision,
                create_revision: revision,
                version: 1,
                location,
                ..Version::default()
            };
            // Make the order of the keys differ from the order of the rows.
            Row { sub: 0, key: (location * 37 % 101).to_string().into(), version, value: Default::default() }
        };
        let mut state = State::default();
        state.absorb(&Batch { rows: (1..=100).map(row).collect(), ..Batch::default() });
        for at_least in [8, 100, 101] {
            let rows_max = rows_of_a_walk(100, at_least);
            let (mut measured, mut from, mut walks) = (Vec::new(), 0, 0);
            while from < state.next_location {
                walks += 1;
                let (found, end) = lengths(&state, from, rows_max);
                assert!(found.len() <= rows_max);
                measured.extend(found.iter().map(|length| length.location));
                from = end;
            }
            assert_eq!(measured, Vec::from_iter(1..=100));
            assert!(walks <= WALKS_MAX, "{walks} walks");
        }
    }
}
