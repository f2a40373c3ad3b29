//! Fills tables that no process uses yet: first the rows in order, then the records. This module is used by restores, and by
//! the takeover of a Go kine's table.
//!
//! In PostgreSQL everything is part of the caller's transaction. In MySQL the filler commits from time to time, and the caller
//! commits the rest. At the end the rows are read back, and compared with the rows that were sent.

use super::Place;
use super::address::Address;
use super::append::{Appending, Lock, append};
use super::connection::{Columns, Connection, quick, steadily};
use super::failure::Failure;
use super::load::{self, columns};
use crate::backend::kept::Tally;
use crate::batch::{Batch, Record, Row, Version};
use crate::threshold::Threshold;
use std::cell::Cell;

/// Limit on the rows and records that are sent at a time. `BYTES_MAX` limits the size of those rows.
const ITEMS_MAX: Threshold = Threshold::new(1000, 32);
const BYTES_MAX: Threshold = Threshold::new(2 << 20, 8 << 10);
/// In MySQL, the filler commits after this many bytes. Group Replication refuses a transaction of more than 150 MB, and can be
/// configured with a lower limit.
const UNCOMMITTED_BYTES_MAX: usize = 4 << 20;
/// Bytes that a row or a record takes in MySQL's binary log, not counting a row's key and value.
const ITEM_BYTES: usize = 100;

pub struct Filler<'a> {
    pub(super) connection: &'a mut Connection,
    address: &'a Address,
    /// The last batch that was sent.
    place: Place,
    unsent: Batch,
    unsent_bytes: usize,
    uncommitted_bytes: usize,
    /// Count and checksum of all rows added so far.
    tally: Tally,
}

impl<'a> Filler<'a> {
    /// The tables must contain only the empty first batch.
    pub(super) fn new(connection: &'a mut Connection, address: &'a Address) -> Self {
        Filler {
            connection,
            address,
            place: Place::FIRST,
            unsent: Batch::default(),
            unsent_bytes: 0,
            uncommitted_bytes: 0,
            tally: Tally::default(),
        }
    }

    /// Appends a row, which gets the next location.
    pub async fn row(&mut self, mut row: Row) -> Result<(), Failure> {
        row.version.location = self.next_location() as u64;
        self.unsent_bytes += row.bytes();
        add(&mut self.tally, &row);
        self.unsent.rows.push(row);
        self.send_if_full().await
    }

    pub async fn record(&mut self, record: Record) -> Result<(), Failure> {
        self.unsent.records.push(record);
        self.send_if_full().await
    }

    /// Sends the last rows and records. Fails unless the table has exactly the rows that were sent.
    pub(super) async fn finish(mut self) -> Result<(), Failure> {
        self.send().await?;
        let (mut stored, count) = (Tally::default(), Cell::new(0));
        let take = |row: &dyn Columns| {
            add(&mut stored, &load::row(row)?);
            count.update(|count| count + 1);
            Ok(())
        };
        steadily(&count, self.address, self.connection.query(columns!(), &[], take)).await?;
        if stored != self.tally {
            let (stored, sent) = (stored.rows(), self.tally.rows());
            let reason = format!(
                "the {stored} rows of table kine_rows differ from the {sent} rows that were written to it"
            );
            return Err(Failure::refused(self.address, reason));
        }
        Ok(())
    }

    fn next_location(&self) -> i64 {
        self.place.next_location + self.unsent.rows.len() as i64
    }

    async fn send_if_full(&mut self) -> Result<(), Failure> {
        let items = self.unsent.rows.len() + self.unsent.records.len();
        let is_full = ITEMS_MAX.is_reached(items) || BYTES_MAX.is_reached(self.unsent_bytes);
        if is_full { self.send().await } else { Ok(()) }
    }

    async fn send(&mut self) -> Result<(), Failure> {
        let place = self.place.followed_by(self.next_location());
        let batch = &std::mem::take(&mut self.unsent);
        let appending = Appending {
            batch,
            place,
            after: self.place.id,
            lock: Lock::OfCaller,
            rows: &Vec::from_iter(&batch.rows),
            ahead: &Default::default(),
            record: None,
            wakes_as: None,
        };
        if !quick(self.address, append(self.connection, &appending)).await? {
            let reason = "the database became read-only, or another program changed table kine_batches while the data was being written";
            return Err(Failure::refused(self.address, reason.to_owned()));
        }
        self.uncommitted_bytes += self.unsent_bytes + ITEM_BYTES * (batch.rows.len() + batch.records.len());
        (self.place, self.unsent_bytes) = (place, 0);
        if !self.connection.is_postgres() && self.uncommitted_bytes >= UNCOMMITTED_BYTES_MAX {
            quick(self.address, self.connection.run("COMMIT; START TRANSACTION".to_owned())).await?;
            self.uncommitted_bytes = 0;
        }
        Ok(())
    }
}

fn add(tally: &mut Tally, Row { sub, key, version, value }: &Row) {
    let Version { location, mod_revision, create_revision, version, lease, .. } = *version;
    tally.add(&[location as i64, mod_revision, *sub, create_revision, version, lease], &[key, value]);
}
