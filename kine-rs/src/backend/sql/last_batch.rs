//! A file on this process's own disk that records the last batch, so that a start can detect lost commits. The first line has
//! the store's id, the `Place` of the last batch and the revision. If there is a floor (see `floor`), a second line has the store's
//! id and the floor's `Place`. Earlier releases ignore the second line.
//!
//! The first line is written after each batch and before the batch's replies, but is not synced. So it is never ahead of the
//! database, and is behind only after a power cut. The second line changes rarely, and is synced.

use super::Place;
use super::address::Address;
use super::loss::Known;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

/// The first line has five numbers of 20 characters, each followed by a space or the end of the line.
const FLOOR_OFFSET: u64 = 5 * 21;

pub struct LastBatch {
    /// `None` if the process has no file, or cannot write it.
    file: Option<File>,
    cluster_id: u64,
}

impl LastBatch {
    /// Opens the file, and returns the last batch that an earlier run recorded for this store. Also copies the recorded floor (the
    /// batch that every server must contain, see `floor`) into `address`.
    pub fn open(address: &Address, cluster_id: u64) -> (LastBatch, Option<Known>) {
        let file = open_file(address);
        let text = file.as_ref().and_then(|file| io::read_to_string(file).ok()).unwrap_or_default();
        let numbers: Vec<i64> = text.split_whitespace().map_while(|word| word.parse().ok()).collect();
        let known = match numbers[..] {
            [store, seq, id, next_location, revision, ..] if store as u64 == cluster_id => {
                Some(Known { place: Place { seq, id, next_location }, revision })
            }
            _ => None,
        };
        address.learned().floor = match numbers[..] {
            [_, _, _, _, _, store, seq, id, next_location, ..] if store as u64 == cluster_id => {
                Some(Place { seq, id, next_location })
            }
            _ => None,
        };
        (LastBatch { file, cluster_id }, known)
    }

    pub fn note(&mut self, Known { place: Place { seq, id, next_location }, revision }: Known) {
        // The line always has the same length and fits in one sector.
        let line =
            || format!("{:20} {seq:20} {id:20} {next_location:20} {revision:20}\n", self.cluster_id as i64);
        self.file.take_if(|file| file.write_all_at(line().as_bytes(), 0).inspect_err(warn).is_err());
    }
}

pub fn raise_floor(address: &Address, cluster_id: u64, place: Place) {
    let previous = address.learned().floor.replace(place);
    if previous != Some(place)
        && let Some(file) = open_file(address)
    {
        let Place { seq, id, next_location } = place;
        let line = format!("{:20} {seq:20} {id:20} {next_location:20}\n", cluster_id as i64);
        if let Err(error) = file.write_all_at(line.as_bytes(), FLOOR_OFFSET).and_then(|()| file.sync_data()) {
            warn(&error);
        }
    }
}

fn open_file(address: &Address) -> Option<File> {
    let path = address.learned().memory.clone()?;
    let opened = File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path);
    opened.inspect_err(warn).ok()
}

fn warn(error: &io::Error) {
    tracing::warn!(%error, "cannot record the last batch of writes in the data directory. After a restart, this process may not notice \
     lost commits");
}

#[cfg(test)]
mod tests {
    use super::super::Tls;
    use super::*;

    /// The content of the file as release `+k0s.101` writes it.
    const RELEASED: &str = "                   7                   12                  345                   40                   30\n";

    #[test]
    fn the_floor_outlasts_a_restart_and_leaves_the_released_line_as_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("batch");
        std::fs::write(&file, RELEASED).unwrap();
        let start = |cluster_id| {
            let address = Address::mysql("user@tcp(127.0.0.1:1)/db", &Tls::default()).unwrap();
            address.remember_in(file.clone());
            (LastBatch::open(&address, cluster_id), address)
        };
        let noted = Place { seq: 12, id: 345, next_location: 40 };
        let ((mut last_batch, known), address) = start(7);
        assert_eq!(known.map(|known| known.place), Some(noted));
        assert_eq!(address.learned().floor, None);

        raise_floor(&address, 7, noted);
        assert!(std::fs::read_to_string(&file).unwrap().starts_with(RELEASED));
        last_batch.note(Known { place: noted.followed_by(41), revision: 31 });
        let ((_, known), restarted) = start(7);
        assert_eq!(known.map(|known| known.revision), Some(31));
        assert_eq!(restarted.learned().floor, Some(noted));
        let (_, of_other_store) = start(8);
        assert_eq!(of_other_store.learned().floor, None);
    }
}
