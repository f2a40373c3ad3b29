//! The random number generator of the soak test (SplitMix64). It is fast even in debug builds, and a seed gives
//! the same numbers in every release.

use std::ops::Range;

pub struct Random(u64);

impl Random {
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number within a range, which must not be empty.
    pub fn within(&mut self, range: Range<usize>) -> usize {
        range.start + (self.next() % (range.end - range.start) as u64) as usize
    }

    /// A number from 1 to `most`; every order of magnitude is about as likely as another.
    pub fn scaled(&mut self, most: usize) -> usize {
        let shift = self.within(0..most.ilog2() as usize + 1);
        self.within(1..(most >> shift) + 1)
    }

    pub fn one_in(&mut self, times: usize) -> bool {
        self.within(0..times) == 0
    }

    pub fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.within(0..items.len())]
    }

    /// Returns a random subrange of `outer` with this length, or all of `outer` if it is shorter.
    pub fn run(&mut self, outer: Range<usize>, length: usize) -> Range<usize> {
        let length = length.min(outer.len());
        let start = self.within(outer.start..outer.end - length + 1);
        start..start + length
    }

    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in 1..items.len() {
            items.swap(last, self.within(0..last + 1));
        }
    }
}
