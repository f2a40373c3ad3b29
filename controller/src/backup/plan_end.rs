//! Recognises the end of an upgrade Plan, after which the archiver takes an archive.
//!
//! The change of the release has already caused an archive in the middle of the Plan, but a restore should not return to that
//! moment. The archiver compares the Plan with the `BackupRecord` instead of waiting for a notification. So it also notices a Plan
//! that has ended while the controllers restarted.

use std::io;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::names::checksum;
use crate::datastore::client::Client;
use crate::kubernetes::resources::plan::{ATTEMPT, NAME, State};
use crate::operation::move_record::PREFIX;

/// Returns a digest that identifies how the Plan ended. It is empty if the Plan is missing, still running, or stored encrypted.
pub async fn read(datastore: &Client) -> io::Result<String> {
    let prefix = datastore.get(PREFIX).await?;
    let prefix = prefix.as_ref().map_or("/registry".into(), |pair| String::from_utf8_lossy(&pair.value));
    let key = format!("{}/autopilot.k0sproject.io/plans/{NAME}", prefix.trim_end_matches('/'));
    let plan = datastore.get(&key).await?.and_then(|pair| serde_json::from_slice(&pair.value).ok());
    Ok(plan.as_ref().and_then(digest).unwrap_or_default())
}

/// A Plan that is retried and fails in the same way gets the same digest. Otherwise each retry would cause an archive, and so
/// many archives would cause the scheduled archives to be deleted early.
fn digest(plan: &Value) -> Option<String> {
    let end = match serde_json::from_value(plan["status"]["state"].clone()).ok()? {
        State::Completed => json!([plan["metadata"]["uid"], plan["metadata"]["annotations"][ATTEMPT]]),
        state if state.is_final() => json!([plan["spec"]["commands"], state]),
        _ => return None,
    };
    Some(checksum(&Sha256::digest(end.to_string())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_end_of_a_plan_has_a_new_digest_except_a_repeated_failure() {
        let end = |attempt: &str, version: &str, state: &str| {
            digest(&json!({
                "metadata": {"annotations": {ATTEMPT: attempt}},
                "spec": {"commands": [{"k0supdate": {"version": version}}]},
                "status": {"state": state},
            }))
        };
        assert_eq!([end("1", "v2", "SchedulableWait"), digest(&json!({}))], [None, None]);
        assert_eq!(end("1", "v2", "ApplyFailed"), end("2", "v2", "ApplyFailed"));
        let ends = [
            end("1", "v2", "ApplyFailed"),
            end("2", "v3", "ApplyFailed"),
            end("3", "v3", "Completed"),
            end("4", "v3", "Completed"),
        ];
        assert_eq!(std::collections::BTreeSet::from(ends.map(Option::unwrap)).len(), 4);
    }
}
