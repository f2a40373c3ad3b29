//! Keys and values of a soak test. The model identifies them only by their numbers.
//!
//! Invariant: key names sort in the order of their numbers, so a range of keys is a range of numbers. A value is a slice of one
//! block of random bytes, so making a value copies nothing, and comparing it is one `memcmp`.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::Config;
use super::random::Random;

pub const VALUE_BYTES_MAX: usize = 1 << 20;
/// Number of different values of one length.
const VALUE_SEEDS: usize = 4 << 20;
/// Number of keys whose names share a directory.
const DIRECTORY_KEYS: usize = 3000;

/// Number of a key.
pub type Key = usize;
/// Neighbouring keys.
pub type Span = Range<Key>;

#[derive(Clone, Copy, Debug, Default)]
pub struct Value {
    seed: u32,
    pub length: u32,
}

impl Value {
    pub fn of_length(length: usize, random: &mut Random) -> Self {
        Self { seed: random.within(0..VALUE_SEEDS) as u32, length: length as u32 }
    }
}

#[derive(Clone)]
pub struct Data {
    names: Arc<[Bytes]>,
    block: Bytes,
    value_bytes_mean: usize,
}

impl Data {
    pub fn new(config: &Config) -> Self {
        let mut random = Random::new(!config.seed);
        let mut block = Vec::with_capacity(VALUE_SEEDS + VALUE_BYTES_MAX);
        while block.len() < VALUE_SEEDS + VALUE_BYTES_MAX {
            block.extend_from_slice(&random.next().to_le_bytes());
        }
        let name = |key| {
            let tail_bytes_max = if random.one_in(200) { 1500 } else { 40 };
            let tail_bytes = random.within(0..tail_bytes_max);
            Bytes::from([stem(key).as_bytes(), &block[random.run(0..VALUE_SEEDS, tail_bytes)]].concat())
        };
        // There are more names than keys in a full store, so that some names are always unused.
        let names = (0..config.keys + config.keys / 4).map(name).collect();
        Self { names, block: block.into(), value_bytes_mean: (config.bytes / config.keys as u64) as usize }
    }

    pub fn all(&self) -> Span {
        0..self.names.len()
    }

    pub fn name(&self, key: Key) -> Bytes {
        self.names[key].clone()
    }

    /// Returns `key` and `range_end` of a request. For a span of several keys, these bounds usually lie between existing key names.
    pub fn bounds(&self, span: &Span) -> (Bytes, Bytes) {
        if span.len() == 1 {
            (self.name(span.start), Bytes::new())
        } else {
            (stem(span.start).into(), stem(span.end).into())
        }
    }

    pub fn bytes(&self, value: Value) -> Bytes {
        self.block.slice(value.seed as usize..(value.seed + value.length) as usize)
    }

    /// Returns a random value. Some values are empty, and a few large values hold about a third of all bytes.
    pub fn value(&self, random: &mut Random) -> Value {
        let length = if random.one_in(32) {
            0
        } else if random.within(0..VALUE_BYTES_MAX / 2) < self.value_bytes_mean / 3 {
            random.within(0..VALUE_BYTES_MAX + 1)
        } else {
            random.within(0..(self.value_bytes_mean * 3 / 2).min(VALUE_BYTES_MAX) + 1)
        };
        Value::of_length(length, random)
    }
}

/// Beginning of a key's name.
fn stem(key: Key) -> String {
    format!("/registry/{:06}/{key:09}", key / DIRECTORY_KEYS)
}
