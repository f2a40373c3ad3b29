//! A real state machine with real files, which a simulated member runs beside its registers.
//!
//! This crate knows nothing about keys, so the crate that owns the state implements [`Data`], on its own
//! [`super::disk::SimDisk`]. The registers are the model: after each entry, start and snapshot, the data must have their values.

use super::checker::Violation;
use super::random::Random;
use super::state::{Effect, REGISTERS};
use crate::machine::Applied;
use bytes::Bytes;

/// Creates the data of a member that has never started. The argument is the initial value of its last register.
pub type NewData<'a> = &'a dyn Fn(u64) -> Option<Box<dyn Data>>;

pub trait Data {
    /// Reads the files at a start, and returns the last entry that they contain. The log no longer has the entries up to `needed`.
    fn open(&mut self, needed: u64) -> Result<Applied, Violation>;

    /// Simulates a crash in the middle of [`Data::save`], or of installing the snapshot `installing`.
    fn crash(&mut self, random: &mut Random, power_fails: bool, installing: Option<&[Bytes]>);

    /// Removes all files. Called only after the process has ended.
    fn lose(&mut self);

    /// Copies the files as they are now. The copy is not open.
    fn copy(&self) -> Box<dyn Data>;

    /// Evaluates a write on top of the writes that were evaluated before, and returns its effects.
    fn evaluate(&mut self, term: u64, effect: Effect) -> Bytes;

    /// Forgets the writes that were evaluated but not applied.
    fn roll_back(&mut self);

    fn absorb(&mut self, at: Applied, effects: Bytes) -> Result<(), Violation>;

    /// Reads the registers from the files.
    fn values(&self) -> Result<[u64; REGISTERS], Violation>;

    /// Does the periodic maintenance of the files, and returns the last entry that is synced.
    fn save(&mut self) -> u64;

    fn snapshot(&self) -> Result<Vec<Bytes>, Violation>;

    fn install(&mut self, snapshot: &[Bytes]) -> Result<(), Violation>;
}
