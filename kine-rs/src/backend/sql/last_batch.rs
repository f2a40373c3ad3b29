//! The last batch that this process knows, on its own disk: one line with the store's id, the batch's place and the revision.
//!
//! It is written after each batch and before its answers, and left to the kernel to sync. So it is never ahead of the database, and behind
//! only after a power cut.

use super::Place;
use super::address::Address;
use super::loss::Known;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

pub struct LastBatch {
    /// `None` if the process has no file, or cannot write it.
    file: Option<File>,
    cluster_id: u64,
}

impl LastBatch {
    /// With what an earlier run knew of this store.
    pub fn open(address: &Address, cluster_id: u64) -> (LastBatch, Option<Known>) {
        let open =
            |path| File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path);
        let file = address.learned().memory.clone().and_then(|path| open(path).inspect_err(warn).ok());
        let text = file.as_ref().and_then(|file| io::read_to_string(file).ok()).unwrap_or_default();
        let numbers: Vec<i64> = text.split_whitespace().map_while(|word| word.parse().ok()).collect();
        let known = match numbers[..] {
            [store, seq, id, next_location, revision, ..] if store as u64 == cluster_id => {
                Some(Known { place: Place { seq, id, next_location }, revision })
            }
            _ => None,
        };
        (LastBatch { file, cluster_id }, known)
    }

    pub fn note(&mut self, Known { place: Place { seq, id, next_location }, revision }: Known) {
        // All lines are equally long, and within one sector.
        let line =
            || format!("{:20} {seq:20} {id:20} {next_location:20} {revision:20}\n", self.cluster_id as i64);
        self.file.take_if(|file| file.write_all_at(line().as_bytes(), 0).inspect_err(warn).is_err());
    }
}

fn warn(error: &io::Error) {
    tracing::warn!(%error, "cannot note the last batch in the data directory: the next start may not notice lost commits");
}
