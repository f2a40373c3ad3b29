//! The link from a batch to the history that it continues.
//!
//! A member checks the link before it stores a batch. Otherwise the rows of a batch from another history could take the locations
//! of rows that are already stored.

use super::{Batch, Location, Record};

/// The end of a history of batches.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Link {
    #[prost(int64, tag = "1")]
    pub revision: i64,
    /// Location of the next row.
    #[prost(uint64, tag = "2")]
    pub location: Location,
    /// CRC-32C of the last encoded batch. That batch contains the previous link, so the checksum covers the whole history.
    /// `None` if it is unknown, as at the beginning and after a transfer of the whole store.
    #[prost(fixed32, optional, tag = "3")]
    pub checksum: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Discontinuity {
    #[error("the entry follows revision {theirs}, but this member is at revision {own}")]
    Revision { theirs: i64, own: i64 },
    #[error("the entry's first row has the number {theirs}, but this member expects row {own}")]
    Location { theirs: Location, own: Location },
    #[error("the entry's history up to revision {0} differs from this member's history")]
    Checksum(i64),
}

impl Link {
    /// Checks that a batch continues this history. A batch from an older release has no link, so the link is derived from its
    /// first row.
    pub fn check(self, batch: &Batch, follows: Option<Link>) -> Result<(), Discontinuity> {
        let first = batch.rows.first().map(|row| Link {
            revision: row.version.mod_revision.saturating_sub(1),
            // Older releases don't send the next location with a snapshot, so this member's next location can be lower.
            location: row.version.location.min(self.location),
            checksum: None,
        });
        let Some(theirs) = follows.or(first) else { return Ok(()) };
        if theirs.revision != self.revision {
            return Err(Discontinuity::Revision { theirs: theirs.revision, own: self.revision });
        }
        if theirs.location != self.location {
            return Err(Discontinuity::Location { theirs: theirs.location, own: self.location });
        }
        match (theirs.checksum, self.checksum) {
            (Some(theirs), Some(own)) if theirs != own => Err(Discontinuity::Checksum(self.revision)),
            _ => Ok(()),
        }
    }

    /// Returns the link that the next batch must continue. `encoded` is the encoding of `batch`.
    pub fn after(self, batch: &Batch, encoded: &[u8]) -> Link {
        let last = batch.rows.last().map(|row| row.version);
        let floors = batch.records.iter().filter_map(|record| match record {
            Record::RevisionFloor(revision) => Some(*revision),
            _ => None,
        });
        Link {
            revision: floors.chain(last.map(|last| last.mod_revision)).fold(self.revision, i64::max),
            location: last.map_or(self.location, |last| last.location + 1),
            checksum: Some(crc32c::crc32c(encoded)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{LEVEL, Row, Version};
    use super::*;

    const START: Link = Link { revision: 1, location: 1, checksum: None };

    /// Builds a put that follows `link`. Returns the batch and its link as another member decodes them, and the link after it.
    fn put(link: Link, value: &'static str) -> (Batch, Option<Link>, Link) {
        let version = Version {
            mod_revision: link.revision + 1,
            version: 1,
            location: link.location,
            ..Version::default()
        };
        let rows = vec![Row { sub: 0, key: "k".into(), version, value: value.into() }];
        let encoded = Batch { rows, ..Batch::default() }.encode_after(LEVEL, Some(link));
        let (batch, follows) = Batch::decode_linked(encoded.clone(), LEVEL).unwrap();
        let after = link.after(&batch, &encoded);
        (batch, follows, after)
    }

    #[test]
    fn a_batch_fits_only_the_history_that_it_was_evaluated_on() {
        // Two histories differ in their first value only.
        let [one, other] = ["a", "b"].map(|first| put(put(START, first).2, "same").2);
        let (batch, follows, _) = put(one, "next");
        assert_eq!(one.check(&batch, follows), Ok(()));
        assert_eq!(other.check(&batch, follows), Err(Discontinuity::Checksum(3)));
        assert_eq!(Link { checksum: None, ..other }.check(&batch, follows), Ok(()));
        for follows in [follows, None] {
            assert_eq!(START.check(&batch, follows), Err(Discontinuity::Revision { theirs: 3, own: 1 }));
            let ahead = Link { location: 9, ..one };
            assert_eq!(ahead.check(&batch, follows), Err(Discontinuity::Location { theirs: 3, own: 9 }));
        }
    }
}
