//! Rolls an add-on back to its previous image if the new image keeps crashing, and no upgrade is in progress to notice the crashes.
//!
//! This happens when the k0s binary was replaced by hand, or when the last node gets the image long after a Plan. The period in
//! which a new image is watched is its *trial*. Only the leader's memory records that an image has failed, so the next leader tries
//! the image once more.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;
use tokio::time::Instant;
use worker::role::readiness::diagnosis::{condition, items, text};

/// How long after an image change a failure is attributed to that change.
const WATCHED_FOR: Duration = Duration::from_secs(900);
const RESTARTS_MAX: u64 = 2;

/// The images that a system pod uses, and the health of that pod.
#[derive(PartialEq, Eq)]
pub struct Use {
    images: Vec<String>,
    is_ready: bool,
    keeps_exiting: bool,
}

#[derive(Default)]
pub struct Trials {
    /// Maps each watched new image to the previous image, and to the time when the previous image was last seen working.
    open: BTreeMap<String, (String, Instant)>,
    /// Maps each failed new image to the previous image that runs in its place.
    pub failed: BTreeMap<String, String>,
}

impl Use {
    pub fn of(pod: Pod) -> Use {
        let pod = json!(pod);
        let containers = items(&pod["spec"]["initContainers"]).chain(items(&pod["spec"]["containers"]));
        let mut states =
            items(&pod["status"]["initContainerStatuses"]).chain(items(&pod["status"]["containerStatuses"]));
        Use {
            images: containers.map(|container| text(&container["image"]).to_owned()).collect(),
            is_ready: condition(&pod, "Ready")["status"] == "True",
            keeps_exiting: states.any(|state| state["restartCount"].as_u64() > Some(RESTARTS_MAX)),
        }
    }
}

impl Trials {
    pub fn is_watching(&self) -> bool {
        !self.open.is_empty()
    }

    /// Judges the new images by the state of `pods`. `due` lists the pending changes as `(new, old)` images.
    /// While an upgrade is checking the cluster's health (`is_judged`), no image is rolled back, because the upgrade must see the failure.
    pub fn follow(&mut self, due: Vec<(String, String)>, pods: &[&Use], is_judged: bool) {
        let any = |image: &String, is: fn(&Use) -> bool| {
            pods.iter().any(|pod| pod.images.contains(image) && is(pod))
        };
        let due = due
            .into_iter()
            .filter(|(new, old)| any(old, |pod| pod.is_ready) && !self.failed.contains_key(new));
        self.open.extend(due.map(|(new, old)| (new, (old, Instant::now()))));
        let has_failed =
            |new: &String| !is_judged && any(new, |pod| pod.keeps_exiting) && !any(new, |pod| pod.is_ready);
        self.failed
            .extend(self.open.extract_if(.., |new, _| has_failed(new)).map(|(new, (old, _))| (new, old)));
        self.open.retain(|_, (_, since)| since.elapsed() < WATCHED_FOR);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_fails_if_it_works_nowhere_and_the_last_one_did() {
        let pod = |image: &str, is_ready| Use {
            images: vec![image.to_owned()],
            is_ready,
            keeps_exiting: !is_ready,
        };
        for (has_worked, works_somewhere, is_judged, failures) in [
            (true, false, false, 1),
            (false, false, false, 0),
            (true, true, false, 0),
            (true, false, true, 0),
        ] {
            let mut trials = Trials::default();
            trials.follow(vec![("new".to_owned(), "old".to_owned())], &[&pod("old", has_worked)], is_judged);
            trials.follow(Vec::new(), &[&pod("new", false), &pod("new", works_somewhere)], is_judged);
            assert_eq!(trials.failed.len(), failures);
        }
    }
}
