//! Estimates how many bytes this process can send to the database within its turn, the time for which the other processes wait
//! for it. Batches are kept below that size. The values of a larger command are sent before the batch in *parcels*, which are
//! temporary rows of `kine_records`. The batch then copies the values from the parcels.

use super::address::Address;
use super::connection::{Connection, Value, quick, quick_for, with_values};
use super::failure::Failure;
use crate::batch::Row;
use bytes::Bytes;
use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

/// Time that may be spent on sending within a turn, during which the other processes wait for this one.
const SENDING: Duration = Duration::from_millis(500);
/// Bounds of the estimated capacity in bytes. Data as large as the upper bound still fits into one SQL statement as text.
const CAPACITY: RangeInclusive<usize> = 16 << 10..=1536 << 10;
/// Values shorter than this are never sent ahead of their batch, because the SQL expression that refers to such a value would
/// be as long as the value.
const VALUE_BYTES_MIN: usize = 128;
/// Large values are sent ahead of their batch in temporary rows (parcels) of about this size.
const PARCEL_BYTES: usize = 256 << 10;
/// Converts the size of a parcel (a temporary row of values) to a time limit: this many bytes get the time that `quick_for`
/// allows for one row. That is enough for a link as slow as 40 kB per second.
const BYTES_AS_ROW: usize = 4;

pub struct Link {
    process: i64,
    /// Estimated number of bytes that can be sent within `SENDING`.
    capacity: usize,
    /// The values that were sent ahead of their batch, each with the SQL expression that reads the value.
    pub ahead: HashMap<Bytes, String>,
    has_parcels: bool,
}

impl Link {
    pub fn new(process: i64) -> Link {
        Link { process, capacity: 4 * CAPACITY.start(), ahead: HashMap::new(), has_parcels: false }
    }

    /// Size after which a batch takes no further command.
    pub fn round_bytes(&self) -> usize {
        self.capacity / 2
    }

    pub fn measured(&mut self, bytes: usize, since: Instant) {
        let capacity = (bytes as f64 * SENDING.div_duration_f64(since.elapsed())) as usize;
        // The time of a small statement is mostly network and disk latency, so such a statement may raise the estimate but not
        // lower it.
        if capacity > self.capacity || bytes >= self.round_bytes() {
            self.capacity = capacity.clamp(*CAPACITY.start(), *CAPACITY.end());
        }
    }

    /// Returns the values that must be sent ahead of the batch. The list is empty if the rows can be sent within one turn (the
    /// time for which the other processes wait).
    pub fn excess(&self, rows: &[&Row]) -> Vec<Bytes> {
        let unsent = || {
            rows.iter()
                .map(|row| &row.value)
                .filter(|value| value.len() >= VALUE_BYTES_MIN && !self.ahead.contains_key(*value))
        };
        if unsent().map(Bytes::len).sum::<usize>() > self.capacity {
            unsent().cloned().collect()
        } else {
            Vec::new()
        }
    }

    pub async fn send_ahead(
        &mut self,
        connection: &mut Connection,
        address: &Address,
        mut values: Vec<Bytes>,
    ) -> Result<(), Failure> {
        while !values.is_empty() {
            let name = format!("parcel/{}/{:x}", self.process, rand::random::<u64>());
            let (mut parcel, mut references) = (Vec::new(), Vec::new());
            while let Some(value) = values.pop_if(|_| parcel.len() < PARCEL_BYTES) {
                const READ: &str =
                    "(SELECT SUBSTRING(value FROM ? FOR ?) FROM kine_records WHERE bucket = 0 AND name = ?)";
                let place = [
                    Value::Number(parcel.len() as i64 + 1),
                    Value::Number(value.len() as i64),
                    Value::Bytes(name.as_bytes()),
                ];
                parcel.extend_from_slice(&value);
                references.push((value, with_values(READ, &place, connection.is_postgres())));
            }
            self.has_parcels = true;
            let (row, begun) = ([Value::Bytes(name.as_bytes()), Value::Bytes(&parcel)], Instant::now());
            let insert = connection.execute("INSERT INTO kine_records VALUES (0, ?, ?)", &row);
            quick_for(parcel.len() / BYTES_AS_ROW, address, insert).await?;
            self.measured(parcel.len(), begun);
            self.ahead.extend(references);
        }
        Ok(())
    }

    pub fn has_parcels(&self) -> bool {
        self.has_parcels
    }

    pub async fn clear(&mut self, connection: &mut Connection, address: &Address) -> Result<(), Failure> {
        self.ahead.clear();
        quick(address, remove_parcels(connection, self.process)).await?;
        self.has_parcels = false;
        Ok(())
    }
}

pub async fn remove_parcels(connection: &mut Connection, process: i64) -> Result<(), sqlx::Error> {
    let bounds = ["/", "0"].map(|end| format!("parcel/{process}{end}"));
    let bounds = bounds.each_ref().map(|bound| Value::Bytes(bound.as_bytes()));
    connection.execute("DELETE FROM kine_records WHERE bucket = 0 AND name > ? AND name < ?", &bounds).await
}
