//! Filling tables that no process uses yet: rows in order, then records, all in the caller's transaction. For a restore, and for the
//! takeover of a Go kine's table.

use super::Place;
use super::address::Address;
use super::append::{Appending, append};
use super::connection::{Connection, quick};
use super::failure::Failure;
use crate::batch::{Batch, Record, Row};
use crate::threshold::Threshold;

/// Rows and records, and bytes of rows, that are sent at a time.
const ITEMS_MAX: Threshold = Threshold::new(1000, 32);
const BYTES_MAX: Threshold = Threshold::new(2 << 20, 8 << 10);

pub struct Filler<'a> {
    pub(super) connection: &'a mut Connection,
    address: &'a Address,
    /// The last batch that was sent.
    place: Place,
    unsent: Batch,
    unsent_bytes: usize,
}

impl<'a> Filler<'a> {
    /// The tables have nothing but the first batch.
    pub(super) fn new(connection: &'a mut Connection, address: &'a Address) -> Self {
        Filler { connection, address, place: Place::FIRST, unsent: Batch::default(), unsent_bytes: 0 }
    }

    /// Appends a row, which gets the next location.
    pub async fn row(&mut self, mut row: Row) -> Result<(), Failure> {
        row.version.location = self.next_location() as u64;
        self.unsent_bytes += row.bytes();
        self.unsent.rows.push(row);
        self.send_if_full().await
    }

    pub async fn record(&mut self, record: Record) -> Result<(), Failure> {
        self.unsent.records.push(record);
        self.send_if_full().await
    }

    /// Sends the last rows and records.
    pub(super) async fn finish(mut self) -> Result<(), Failure> {
        self.send().await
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
        let id = rand::random_range(1..i64::MAX);
        let place = Place { seq: self.place.seq + 1, id, next_location: self.next_location() };
        let batch = &std::mem::take(&mut self.unsent);
        let appending = Appending { batch, place, after: self.place.id, is_locked: true, wakes_as: None };
        let is_stored = quick(self.address, append(self.connection, &appending)).await?;
        assert!(is_stored, "other processes wait for the tables");
        (self.place, self.unsent_bytes) = (place, 0);
        Ok(())
    }
}
