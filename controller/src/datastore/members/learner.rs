//! The calls that a controller needs before its member votes. As in etcd, a learner refuses them by gRPC; its JSON gateway answers.

use std::path::Path;

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use worker::status::client::{self, AskError};

use super::{Alarm, Group, MembersError};

#[derive(Deserialize)]
struct Alarms {
    #[serde(default)]
    alarms: Vec<Alarm>,
}

#[derive(Deserialize)]
struct Refusal {
    message: String,
}

pub async fn group(socket: &Path, linearizable: bool) -> Result<Group, MembersError> {
    call(socket, "cluster/member/list", json!({"linearizable": linearizable})).await
}

pub async fn alarms(socket: &Path) -> Result<Vec<Alarm>, MembersError> {
    Ok(call::<Alarms>(socket, "maintenance/alarm", json!({"action": "GET"})).await?.alarms)
}

/// `change` is `promote` or `remove`.
pub async fn change(socket: &Path, change: &str, id: u64) -> Result<(), MembersError> {
    call::<IgnoredAny>(socket, &format!("cluster/member/{change}"), json!({"ID": id.to_string()}))
        .await
        .map(drop)
}

async fn call<T: DeserializeOwned>(socket: &Path, path: &str, request: Value) -> Result<T, MembersError> {
    let reply = client::post(socket, &format!("/v3/{path}"), request.to_string()).await;
    if let Err(AskError::Refused { text, .. }) = &reply
        && let Ok(Refusal { message }) = serde_json::from_str(text)
    {
        return Err(MembersError::Refused(message.trim_start_matches("etcdserver: ").to_owned()));
    }
    serde_json::from_slice(&reply?).map_err(MembersError::Reply)
}
