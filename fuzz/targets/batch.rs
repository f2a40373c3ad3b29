//! Fuzzes the decoding of a batch, as read from a log, another member or a database. The input must either be refused with a
//! reason, or give a batch that stays the same when it is encoded and decoded again.

#![no_main]

use bytes::Bytes;
use kine_rs::batch::{Batch, LEVEL};
use libfuzzer_sys::fuzz_target;

const SEEDS: u64 = 20;

fuzz_target!(init: fuzz::write(SEEDS, |program| fuzz::batch(program).encode().into()), |data: &[u8]| {
    for level in 1..=LEVEL {
        match Batch::decode(Bytes::copy_from_slice(data), level) {
            Err(error) => assert!(!error.to_string().is_empty()),
            Ok(batch) => {
                let again = Batch::decode(batch.encode_for(level), level).expect("what was written can be read");
                assert_eq!((again.rows, again.records), (batch.rows, batch.records));
            }
        }
    }
});
