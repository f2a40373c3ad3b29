//! Makes each step of a key rotation fail. A rotation resumes by itself after a failure, so one rotation is enough for all steps.

use std::fs;

use testkit::wait::until;

use super::{Faults, Kind, follow_advice, run_watching, site, wait_until_ready};
use crate::lifecycle::route::{START, Shape};
use crate::lifecycle::site::Site;
use crate::lifecycle::{checks, steps};
use crate::rotation;

const KEYS: [&str; 4] = ["ca.key", "front-proxy-ca.key", "etcd/ca.key", "sa.key"];

/// The failures are injected on every controller.
pub fn fail_at_every_step(kind: Kind, controllers: usize) {
    let Some(mut site) = site() else { return };
    (1..controllers).for_each(|_| steps::join(&mut site));
    let shape = Shape { controllers, ..START };
    let old_keys = keys(&site, 1);
    let mut faults =
        Vec::from_iter(site.all().into_iter().map(|machine| Faults::new(&mut site, machine, kind)));
    faults.iter().for_each(Faults::arm);

    let rotate = ["certificate", "rotate", "--ca=cluster,front-proxy,datastore", "--service-account"];
    complete(&mut site, &mut faults, &rotate);
    site.is_rotating = true;
    checks::pass_without_backups(&mut site, shape);
    until("an archive with the new keys", || {
        (rotation::status(site.node(1))["lacksArchive"] == false).then_some(())
    });
    complete(&mut site, &mut faults, &["certificate", "drop-old"]);
    site.is_rotating = false;
    complete(&mut site, &mut faults, &["secrets-encrypt", "rotate"]);

    for faults in faults {
        faults.disarm();
        faults.assert_failed("Drop: write ca.key");
    }
    checks::pass(&mut site, shape);
    let new_keys = keys(&site, 1);
    assert!(new_keys.iter().all(|key| !old_keys.contains(key)), "an old key is still in use");
    assert!(
        site.all().into_iter().all(|machine| keys(&site, machine) == new_keys),
        "the controllers' keys differ"
    );
}

/// Repeats the command until it succeeds. The command may fail only after an injected failure.
fn complete(site: &mut Site, faults: &mut [Faults], arguments: &[&str]) {
    loop {
        let mut has_failed = false;
        let mut note = |site: &Site| faults.iter_mut().for_each(|faults| has_failed |= faults.note_new(site));
        let outcome = run_watching(site, 1, arguments, &mut note);
        wait_until_ready(site);
        note(site);
        if outcome.is_ok() {
            return;
        }
        assert!(has_failed, "no step was made to fail: {outcome:?}");
        follow_advice(site, 1, &outcome, &[]);
    }
}

fn keys(site: &Site, machine: usize) -> [Vec<u8>; 4] {
    KEYS.map(|name| fs::read(site.node(machine).data_dir().join("pki").join(name)).unwrap())
}
