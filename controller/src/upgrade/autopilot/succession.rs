//! Decides whether the release that an update channel offers replaces the existing Plan. Pure.
//!
//! Invariant: a running Plan is never replaced. A release is not tried again if it has restarted a machine and failed, or if an
//! operator has undone it by a rollback or a restore. A failed Plan is never replaced by a Plan for a release that is older than
//! the leader's release. `channel` calls this.

use std::cmp::Ordering;
use std::time::Duration;

use backoff::Backoff;
use jiff::Timestamp;
use kube::ResourceExt;

use super::origin::Origin;
use crate::config::release::Release;
use crate::kubernetes::resources::plan::{self as resource, State, Status};
use crate::operation::rollout::Rollout;
use crate::operation::upgrade_record::BY_HAND;
use crate::upgrade::fleet::Fleet;
use crate::upgrade::plan::{Plan, RESTARTED};
use crate::upgrade::signal::Role;

/// The longest pause between two retries. It is well below a day, so that a daily window is not missed.
const PAUSE_MAX: Duration = Duration::from_hours(6);

pub struct Offer<'a> {
    pub update_config: &'a str,
    /// The version as it is spelled in the channel file.
    pub version: &'a str,
    pub release: Release,
    /// True if the UpdateConfig takes any release that differs from the last Plan's.
    pub is_forced: bool,
    /// The pause before the first retry. Each further pause is twice as long.
    pub first_pause: Duration,
}

pub struct Cluster<'a> {
    pub plan: Option<&'a resource::Plan>,
    pub fleet: &'a Fleet,
    pub rollout: &'a Rollout,
    /// The leader's release.
    pub own: Release,
    pub now: Timestamp,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Succession {
    Keep,
    NewRelease,
    /// Tries the failed release again. The value is the number of this retry, counted from 1.
    Retry(u32),
}

pub fn decide(offer: &Offer, cluster: &Cluster) -> Succession {
    let is_wanted = offer.release > cluster.own || offer.is_forced;
    let Some(object) = cluster.plan else {
        return if is_wanted { Succession::NewRelease } else { Succession::Keep };
    };
    let plan = Plan::of(object);
    let is_new = plan.commands.iter().all(|command| command.version != offer.version);
    match plan.status_in(object).filter(|status| status.state.is_final()) {
        Some(status) if status.state != State::Completed => after_failure(offer, cluster, object, &status),
        Some(_) if is_wanted && is_new => Succession::NewRelease,
        _ => Succession::Keep,
    }
}

fn after_failure(offer: &Offer, cluster: &Cluster, object: &resource::Plan, status: &Status) -> Succession {
    let mut releases = cluster.fleet.0.values().filter_map(|member| member.release()).chain([cluster.own]);
    if offer.release < cluster.own || releases.all(|release| release >= offer.release) {
        return Succession::Keep;
    }
    let plan = Plan::of(object);
    let origin = Origin::of(object);
    let failed = plan.commands.iter().filter_map(|command| Release::parse(&command.version)).max();
    match Some(offer.release).cmp(&failed) {
        Ordering::Greater => Succession::NewRelease,
        // The channel now offers an older release than the failed one. Accept the older release only from the channel that made the
        // failed Plan, so that two channels do not keep replacing each other's Plans.
        Ordering::Less
            if origin.as_ref().is_some_and(|origin| origin.update_config == offer.update_config) =>
        {
            Succession::NewRelease
        }
        Ordering::Equal if has_changed_nothing(object, &plan, cluster.rollout) => {
            let retries = origin.map_or(0, |origin| origin.retries);
            let pause = Backoff::new(offer.first_pause, PAUSE_MAX).nth(retries);
            // A clock that was set back must not postpone the retry for good.
            let waited = cluster.now.duration_since(last_activity(object, status)).unsigned_abs();
            if waited < pause { Succession::Keep } else { Succession::Retry(retries.saturating_add(1)) }
        }
        Ordering::Less | Ordering::Equal => Succession::Keep,
    }
}

/// True if the failed Plan can safely be retried. False for a Plan from a restored backup, because the Plan may have continued
/// after the backup. The operator may even have restored the backup in order to undo the Plan's release.
fn has_changed_nothing(object: &resource::Plan, plan: &Plan, rollout: &Rollout) -> bool {
    let has_restarted = object.annotations().get(RESTARTED) == Some(&plan.attempt);
    let has_passed_checks = rollout.attempt == plan.attempt;
    // A Plan without the `Origin` annotation was made by a leader of an earlier release, which does not record restarts either.
    let may_have_restarted = has_passed_checks && Origin::of(object).is_none();
    let was_stopped = has_passed_checks && rollout.reason == BY_HAND;
    !(has_restarted || may_have_restarted || was_stopped || resource::is_history(object))
}

/// The time of the Plan's creation, or of the last change of a machine's state.
fn last_activity(object: &resource::Plan, status: &Status) -> Timestamp {
    let targets = status
        .commands
        .iter()
        .flat_map(|progress| progress.targets(Role::Controller).iter().chain(progress.targets(Role::Worker)));
    let times = targets.map(|target| &target.last_updated_timestamp).chain([&object.spec.timestamp]);
    times.filter_map(|time| time.parse().ok()).max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::Succession::{Keep, NewRelease, Retry};
    use super::*;
    use crate::kubernetes::resources::update_config::Strategy;
    use crate::upgrade::fleet::Member;
    use crate::upgrade::plan::ATTEMPT;

    /// A cluster on release 2, whose channel has made a Plan for release 4.
    struct Site {
        plan: resource::Plan,
        fleet: Fleet,
        rollout: Rollout,
        own: u32,
        is_forced: bool,
        minutes_later: u64,
    }

    fn version(number: u32) -> String {
        format!("v1.37.0+k0s.10{number}")
    }

    impl Site {
        fn with(state: &str, retries: u32) -> Site {
            let spec = json!({"timestamp": "2026-12-26T02:00:00Z", "commands": [{"k0supdate": {"version": version(4)}}]});
            let targets = json!({"controllers": [{"lastUpdatedTimestamp": "2026-12-26T03:00:00Z"}]});
            let status = json!({"state": state, "commands": [{"k0supdate": targets}]});
            let mut plan = from_value(json!({"spec": spec, "status": status})).unwrap();
            Origin::mark(&mut plan, "stable", &Strategy::default(), retries);
            let mut site = Site {
                plan,
                fleet: Fleet::default(),
                rollout: Rollout::default(),
                own: 2,
                is_forced: false,
                minutes_later: 1000,
            };
            site.annotate(ATTEMPT);
            site
        }

        fn annotate(&mut self, name: &str) {
            let attempt = Plan::of(&self.plan).attempt;
            self.plan.annotations_mut().insert(name.to_owned(), attempt);
        }

        fn offered(&self, update_config: &str, number: u32) -> Succession {
            let release = |number| Release::parse(&version(number)).unwrap();
            let failed_at: Timestamp = "2026-12-26T03:00:00Z".parse().unwrap();
            let offer = Offer {
                update_config,
                version: &version(number),
                release: release(number),
                is_forced: self.is_forced,
                first_pause: Duration::from_mins(10),
            };
            let cluster = Cluster {
                plan: Some(&self.plan),
                fleet: &self.fleet,
                rollout: &self.rollout,
                own: release(self.own),
                now: failed_at + Duration::from_mins(self.minutes_later),
            };
            decide(&offer, &cluster)
        }
    }

    #[test]
    fn a_plan_that_has_changed_nothing_is_retried_with_growing_pauses() {
        for state in ["ApplyFailed", "IncompleteTargets", "Warning"] {
            for (retries, pause_minutes) in [(0, 10), (1, 20), (3, 80), (40, 360)] {
                let after =
                    |minutes_later| Site { minutes_later, ..Site::with(state, retries) }.offered("stable", 4);
                assert_eq!([after(pause_minutes - 1), after(pause_minutes)], [Keep, Retry(retries + 1)]);
            }
        }
    }

    #[test]
    fn only_another_release_follows_a_restart_or_a_rollback_by_hand() {
        let mut restarted = Site::with("ApplyFailed", 0);
        restarted.annotate(RESTARTED);
        let mut stopped = Site::with("ApplyFailed", 0);
        stopped.rollout.attempt = Plan::of(&stopped.plan).attempt;
        assert_eq!(stopped.offered("stable", 4), Retry(1));
        stopped.rollout.reason = BY_HAND.to_owned();
        for site in [restarted, stopped] {
            assert_eq!(
                [2, 3, 4, 5].map(|number| site.offered("stable", number)),
                [Keep, NewRelease, Keep, NewRelease]
            );
            assert_eq!([3, 5].map(|number| site.offered("other", number)), [Keep, NewRelease]);
        }
    }

    #[test]
    fn a_restored_plan_is_not_retried_but_yields_to_a_newer_release() {
        let mut site = Site::with("ApplyFailed", 0);
        let edition = resource::edition(&site.plan.metadata);
        site.plan.annotations_mut().insert(resource::HISTORY.to_owned(), edition);
        assert_eq!([4, 5].map(|number| site.offered("stable", number)), [Keep, NewRelease]);
    }

    #[test]
    fn a_plan_of_an_earlier_leader_is_retried_only_if_it_has_not_passed_the_checks() {
        let mut site = Site::with("ApplyFailed", 0);
        site.plan.annotations_mut().retain(|name, _| name == ATTEMPT);
        assert_eq!(site.offered("stable", 4), Retry(1));
        site.rollout.attempt = Plan::of(&site.plan).attempt;
        assert_eq!(site.offered("stable", 4), Keep);
    }

    #[test]
    fn a_failed_plan_never_leads_to_a_downgrade_and_is_retried_only_for_a_machine_that_is_behind() {
        let mut site = Site { own: 4, is_forced: true, ..Site::with("ApplyFailed", 0) };
        assert_eq!([3, 4].map(|number| site.offered("stable", number)), [Keep, Keep]);
        let mut worker = Member::default();
        worker.standing.runs = version(2);
        site.fleet.0.insert((Role::Worker, "a".to_owned()), worker);
        assert_eq!([3, 4].map(|number| site.offered("stable", number)), [Keep, Retry(1)]);
    }

    #[test]
    fn a_running_plan_stays_and_a_completed_one_yields_to_a_newer_release() {
        assert_eq!(Site::with("SchedulableWait", 0).offered("stable", 5), Keep);
        let completed = Site { own: 4, ..Site::with("Completed", 0) };
        assert_eq!([3, 4, 5].map(|number| completed.offered("stable", number)), [Keep, Keep, NewRelease]);
        // A Plan that has just been replaced still has the status of its predecessor.
        let mut replaced = Site::with("ApplyFailed", 0);
        replaced.plan.annotations_mut().insert(ATTEMPT.to_owned(), "earlier".to_owned());
        assert_eq!(replaced.offered("stable", 5), Keep);
    }
}
