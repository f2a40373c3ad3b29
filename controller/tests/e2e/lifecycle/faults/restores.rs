//! Makes each step of a restore fail, and also each step of the first start after the restore.

use std::fs;

use super::{Faults, Kind, advice, run, site, wait_until_ready};
use crate::lifecycle::route::{START, Shape, Storage};
use crate::lifecycle::site::{Site, result_of};
use crate::lifecycle::{checks, steps};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    EmptyDirectory,
    /// A restore with `--replace`, over an existing cluster on this storage.
    InPlace(Storage),
}

pub fn fail_at_every_step(kind: Kind, destination: Destination) {
    let Some(mut site) = site() else { return };
    let mut shape = START;
    if let Destination::InPlace(storage @ (Storage::Sqlite | Storage::Postgres)) = destination {
        steps::move_to(&mut site, START.storage, storage).unwrap();
        shape = Shape { storage, ..START };
    }
    let backup = checks::pass(&mut site, shape);
    let config = site.node(1).config();
    let mut restore = vec!["restore", backup.archive.to_str().unwrap()];
    match destination {
        Destination::EmptyDirectory => restore.extend(["--config-out", "/dev/null"]),
        Destination::InPlace(_) => restore.extend(["--replace", "--config", config.to_str().unwrap()]),
    }
    let mut faults = Faults::new(&mut site, 1, kind);
    loop {
        site.stop(1);
        if destination == Destination::EmptyDirectory {
            fs::remove_dir_all(site.node(1).data_dir()).unwrap();
        }
        let Some(outcome) = faults.run(&mut site, 1, &restore) else { break };
        outcome.expect_err("a restore with a failed step must not report success");
        if is_refused_to_start(&mut site) {
            run(&mut site, 1, &restore).expect("the advised repetition must work");
        } else if destination == Destination::EmptyDirectory {
            run(&mut site, 1, &restore).expect("a restore must work after one that has left nothing");
        } else {
            // The old cluster must be intact, with all writes since the backup.
            site.start(1);
            checks::pass_without_backups(&mut site, shape);
            continue;
        }
        start_restored(&mut site, &backup, shape);
    }
    faults.arm();
    start_restored(&mut site, &backup, shape);
    faults.disarm();
    faults.note_new(&site);
    faults.assert_failed("move the other files of");
    faults.assert_failed("remove the note of the restore");
    checks::pass(&mut site, shape);
}

/// Checks that k0s refuses to start if the data directory contains `restoring`. Returns false if that directory does not exist.
fn is_refused_to_start(site: &mut Site) -> bool {
    if !site.node(1).data_dir().join("restoring").exists() {
        return false;
    }
    let output = site.node(1).controller(&[]).output().unwrap();
    let refusal = result_of(&output).expect_err("k0s must not start");
    assert_eq!(advice(&refusal).first(), Some(&"restore"), "{refusal}");
    true
}

fn start_restored(site: &mut Site, backup: &checks::Checkpoint, shape: Shape) {
    site.client.shared.acknowledged.blocking_lock().clone_from(&backup.acknowledged);
    site.launch(&[1]);
    wait_until_ready(site);
    site.k0s(1, &["backup", "adopt"]);
    checks::pass_without_backups(site, shape);
}
