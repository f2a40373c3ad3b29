//! The entry point of the fuzz target for Plans, and for the upgrade requests (signals) that Plans send to machines.

use std::time::Duration;

use super::agent::authority;
use super::signal::{Role, Signal};
use super::{download, plan};
use crate::config::release::Release;
use crate::kubernetes::resources::plan as resource;

/// Parses a Plan and a signal as the leader and the worker `a` do. Returns true if that worker would obey the signal.
///
/// # Panics
/// If the worker would obey a signal for a file that the Plan does not name.
pub fn obeys(plan: &[u8], signal: &[u8]) -> bool {
    let Ok(mut object) = serde_json::from_slice::<resource::Plan>(plan) else { return false };
    plan::Plan::of(&object).begin().settle();
    let Ok(mut signal) = serde_json::from_slice::<Signal>(signal) else { return false };
    // Give the signal the Plan's `attempt`. That field is a digest of the Plan, so the worker would otherwise refuse every
    // mutated Plan.
    signal.attempt = plan::Plan::of(&object).attempt;
    object
        .metadata
        .annotations
        .get_or_insert_default()
        .insert(plan::ATTEMPT.to_owned(), signal.attempt.clone());
    plan::next(&signal, Duration::MAX);
    let is_confirmed = authority::check(&object, Role::Worker, "a", &signal).is_ok();
    for file in signal.command.k0supdate.iter().chain(&signal.command.airgapupdate) {
        Release::parse(&file.version);
        download::Source::parse(&file.url).map(|source| source.with_suffix(".sig").to_string()).ok();
        let is_planned = |text: &String| {
            text.is_empty()
                || serde_json::json!(object.spec).to_string().contains(&serde_json::json!(text).to_string())
        };
        assert!(!is_confirmed || is_planned(&file.url) && is_planned(&file.sha256));
    }
    is_confirmed
}
