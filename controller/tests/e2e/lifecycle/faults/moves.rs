//! Makes each step of a move to another storage fail, either on the controller that leads the move or on another controller.

use std::collections::BTreeMap;

use testkit::wait::until;

use super::{Faults, Kind, follow_advice, run, site, wait_until_ready};
use crate::lifecycle::route::{START, Shape, Storage};
use crate::lifecycle::site::Site;
use crate::lifecycle::{checks, steps};

/// The machine on which the command runs, and which therefore leads the move.
pub const LEADER: usize = 1;

/// Moves the cluster back and forth between raft and `other`, until each step of each direction has failed on the machine `victim`.
pub fn fail_at_every_step(kind: Kind, other: Storage, controllers: usize, victim: usize) {
    let Some(mut site) = site() else { return };
    (1..controllers).for_each(|_| steps::join(&mut site));
    let mut targets = BTreeMap::new();
    let mut unfinished = BTreeMap::new();
    for storage in [Storage::Raft, other] {
        targets.insert(storage, steps::target(&mut site, storage, ""));
        unfinished.insert(storage, Faults::new(&mut site, victim, kind));
    }
    let mut shape = Shape { controllers, ..START };
    while !unfinished.is_empty() {
        let to = if shape.storage == other { Storage::Raft } else { other };
        let (arguments, section) = &targets[&to];
        let arguments = Vec::from_iter(arguments.iter().map(String::as_str));
        match unfinished.get_mut(&to).map(|faults| faults.run(&mut site, LEADER, &arguments)) {
            None => drop(run(&mut site, LEADER, &arguments).unwrap()),
            Some(None) => unfinished.remove(&to).unwrap().assert_failed("note the end of the switch"),
            Some(Some(outcome)) => {
                wait_for_the_end(&mut site);
                follow_advice(&mut site, LEADER, &outcome, &[]);
                if site.status(LEADER, "Datastore") != [to.name_in_status()] {
                    assert!(outcome.is_err(), "the command has reported a move that did not happen");
                    checks::pass_without_backups(&mut site, shape);
                    continue;
                }
                assert!(!outcome.is_err_and(|said| said.contains("the old datastore stays in use")));
            }
        }
        steps::follow_the_move(&mut site, shape.storage, section.clone());
        shape.storage = to;
        checks::pass_without_backups(&mut site, shape);
        site.all().into_iter().for_each(|machine| drop(site.k0s(machine, &["datastore", "prune"])));
    }
    checks::pass(&mut site, shape);
}

fn wait_for_the_end(site: &mut Site) {
    until("the move to end on all controllers", || {
        wait_until_ready(site);
        site.all().into_iter().all(|machine| site.status(machine, "Operation").is_empty()).then_some(())
    });
}
