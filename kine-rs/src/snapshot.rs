//! A snapshot of the whole store as etcd's file, made piece by piece while the store goes on.
//!
//! Consistent: all of it is one view, whose rows a pin holds back from compaction. Two passes (see `bbolt`): the lengths of
//! all rows, then the rows. The first pass holds the lengths of a part of the rows, the second one piece. The Snapshot RPC pulls
//! the pieces at the pace of its client, and is one ahead of it at most. `restore` is the way back.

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

/// Rows measured in a walk over the index: 16 MiB. A large store measures more, see [`rows_of_a_walk`].
const LENGTHS_MAX: Threshold = Threshold::new(1 << 20, 256);
/// Walks over the index that measure a store of any size.
const WALKS_MAX: usize = 4;
/// Header of the reply to the Snapshot RPC, with the revision of the snapshot. etcd has none.
pub(crate) const REVISION_HEADER: &str = "k0s-revision";
/// Member of the alarm CORRUPT with which k0s fences a store that its cluster has left. A snapshot is without it.
#[doc(hidden)]
pub const FENCE: u64 = 0xfe_9ced;
/// Bytes of values read at a time: a piece is about as long.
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

/// A snapshot under way.
pub struct Snapshot {
    source: PinnedRows,
    file_len: u64,
    pass: KeptRows,
    /// The record after all rows, if one is needed.
    raise: Option<RecordKey>,
    /// `None` once the file is complete.
    writer: Option<SnapshotWriter<Vec<u8>>>,
    /// A row as it is written.
    record: Vec<u8>,
}

impl Snapshot {
    /// Measures the store. Blocks.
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

    /// The next piece of the file, not empty; `None` after the last. Blocks.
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

/// Takes the lengths from the index, which has them all: the rows themselves are read once, when they are sent. Also returns
/// the record of `raise`.
fn measure(source: &PinnedRows, image: &Image) -> Result<(SnapshotPlan, Option<RecordKey>), SnapshotError> {
    let mut planner = SnapshotPlanner::new(image)?;
    let (mut from, mut has_newest) = (0, false);
    let rows_max = rows_of_a_walk(source.view.kept_rows() as usize, LENGTHS_MAX.get());
    while from < source.view.next_location {
        source.pin.touch()?;
        let (lengths, end) = lengths(&source.view, from, rows_max);
        for Length { tombstone, len, .. } in &lengths {
            // Of the key, too, only the length counts.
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

/// Rows that a walk may hold. Each walk visits the whole index, so with a fixed number the time would grow with the square of the rows.
/// A walk keeps at least three quarters of what it may hold; that takes about 5 bytes for each row of the store.
fn rows_of_a_walk(rows: usize, at_least: usize) -> usize {
    at_least.max(rows.div_ceil(WALKS_MAX * 3) * 4)
}

/// Lengths of a row in etcd's file.
struct Length {
    location: Location,
    tombstone: bool,
    /// The row has the revision of the view.
    is_newest: bool,
    len: u32,
}

/// The first rows from location `from` on, in the order in which they are stored, and the location at which the others begin.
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

/// Record that keeps the revision of the snapshot from going back. etcd takes the revision from the last record, or from the compaction. If
/// no row of the newest revision is left, a tombstone without a key is added, which has no other effect in etcd.
fn raise(view: &State) -> Option<RecordKey> {
    let is_needed = view.revision > view.compact_revision.max(1);
    is_needed.then_some(RecordKey { main: view.revision, sub: 0, tombstone: true })
}

/// Everything of the store but its rows, as etcd keeps it.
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
                // 0 stands for the whole time.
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
            // Keys are in another order than rows.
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
