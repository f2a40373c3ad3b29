//! `/health`, `/livez` and `/readyz`: reports whether this member can serve, in etcd's format.
//!
//! A linearizable read needs a leader that a majority of the members has confirmed, and a writer that is not stuck. A
//! serializable read needs only the published state, which is always there. A process is ready only while its writes commit.

use super::{answer, text};
use crate::about::REQUEST_TIMEOUT;
use crate::api::Api;
use crate::api::error::TIMEOUT;
use crate::store::{Freshness, ProposeError};
use ::http::{Response, StatusCode};
use proto::etcdserverpb::AlarmType;
use serde_json::json;
use tonic::Status;
use tonic::body::Body;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

const LIVE: [Check; 1] = [Check::SerializableRead];
const READY: [Check; 4] =
    [Check::DataCorruption, Check::SerializableRead, Check::LinearizableRead, Check::NonLearner];

impl Check {
    fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
        }
    }

    async fn run(self, api: &Api) -> Result<(), String> {
        match self {
            Check::DataCorruption if raised(api).any(|alarm| alarm == AlarmType::Corrupt) => {
                Err("alarm activated: CORRUPT".to_owned())
            }
            Check::LinearizableRead => read_newest(api).await,
            Check::NonLearner if api.store.is_learner() => Err("not supported for learner".to_owned()),
            // These checks always pass. The published state is in memory, so it can always be read.
            Check::DataCorruption | Check::SerializableRead | Check::NonLearner => Ok(()),
        }
    }
}

pub fn is_probe(path: &str) -> bool {
    checks(path).is_some()
}

/// The checks of a path such as `/readyz` or `/readyz/linearizable_read`.
fn checks(path: &str) -> Option<Vec<Check>> {
    let (probe, name) =
        path[1..].split_once('/').map_or((&path[1..], None), |(probe, name)| (probe, Some(name)));
    let all: &[Check] = match probe {
        "livez" => &LIVE,
        "readyz" => &READY,
        _ => return None,
    };
    match name {
        None | Some("") => Some(all.to_vec()),
        Some(name) => all.iter().find(|check| check.name() == name).map(|check| vec![*check]),
    }
}

pub async fn probe(api: &Api, path: &str, query: &str) -> Response<Body> {
    let checks = checks(path).expect("the path was checked");
    let excluded: Vec<&str> = values(query, "exclude").collect();
    let unknown = |name: &&&str| !checks.iter().any(|check| check.name() == **name);
    let unknown: Vec<_> = excluded.iter().filter(unknown).collect();
    if !unknown.is_empty() {
        tracing::warn!(checks = ?unknown, "some health checks cannot be excluded");
    }
    let (mut report, mut failed) = (String::new(), Vec::new());
    for check in checks.iter().filter(|check| !excluded.contains(&check.name())) {
        let (name, result) = (check.name(), check.run(api).await);
        let probe = path[1..].split('/').next().unwrap_or_default();
        api.store.metrics().health.checked(probe, name, result.is_ok());
        match result {
            Ok(()) => report += &format!("[+]{name} ok\n"),
            Err(reason) => {
                report += &format!("[-]{name} failed: {reason}\n");
                failed.push(name);
            }
        }
    }
    if !failed.is_empty() {
        tracing::warn!(path, ?failed, "health check failed");
        return text(StatusCode::SERVICE_UNAVAILABLE, report);
    }
    let verbose = query.split('&').any(|pair| pair == "verbose" || pair.starts_with("verbose="));
    text(StatusCode::OK, if verbose { report + "ok\n" } else { "ok\n".to_owned() })
}

/// Answers `/health`. The member is unhealthy if it has an alarm that the query does not exclude, has no leader, or fails a read.
pub async fn health(api: &Api, query: &str) -> Response<Body> {
    let excluded = |alarm: &AlarmType| values(query, "exclude").any(|name| name == alarm.as_str_name());
    let alarm = raised(api).find(|alarm| !excluded(alarm));
    let serializable = values(query, "serializable").any(|value| value == "true");
    let reason = match alarm {
        Some(alarm) => Some(format!("ALARM {}", alarm.as_str_name())),
        None if serializable => None,
        None if !api.store.has_leader() => Some("RAFT NO LEADER".to_owned()),
        None => read_newest(api).await.err().map(|error| format!("RANGE ERROR:{error}")),
    };
    let counters = &api.store.metrics().health;
    let (status, healthy, counter) = match reason {
        None => (StatusCode::OK, "true", &counters.success),
        Some(_) => (StatusCode::SERVICE_UNAVAILABLE, "false", &counters.failure),
    };
    counter.inc();
    let body = json!({"health": healthy, "reason": reason.unwrap_or_default()});
    answer(status, super::TEXT, body.to_string())
}

fn raised(api: &Api) -> impl Iterator<Item = AlarmType> {
    api.store
        .alarms(&api.store.view())
        .into_iter()
        .map(|(_, alarm)| alarm)
        .filter_map(|alarm| AlarmType::try_from(alarm).ok())
}

async fn read_newest(api: &Api) -> Result<(), String> {
    let text = |error: ProposeError| Status::from(error).message().to_owned();
    let read = async {
        if api.store.group().is_some_and(|group| group.status().is_stalled) {
            return Err("this member or its leader makes no progress with writes".to_owned());
        }
        api.store.confirm_writes().await?;
        api.store.read(Freshness::Linearizable).await.map_err(|error| text(error.into()))?;
        api.store.size().await.map_err(text)?;
        api.store.disk_answers().await;
        Ok(())
    };
    tokio::time::timeout(REQUEST_TIMEOUT, read).await.unwrap_or_else(|_| Err(TIMEOUT.to_owned()))
}

/// The values of the parameter `name` in a URL's query.
fn values<'a>(query: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    query
        .split('&')
        .filter_map(|pair| pair.split_once('='))
        .filter_map(move |(key, value)| (key == name).then_some(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_probe_has_its_checks_and_no_other() {
        let names =
            |path| checks(path).map(|checks| checks.iter().map(|check| check.name()).collect::<Vec<_>>());
        assert_eq!(names("/livez"), Some(vec!["serializable_read"]));
        assert_eq!(names("/readyz").map(|all| all.len()), Some(4));
        assert_eq!(names("/readyz/non_learner"), Some(vec!["non_learner"]));
        assert_eq!(names("/livez/non_learner"), None);
        assert_eq!(names("/nothing"), None);
    }
}
