//! The events on the ClusterConfig object, which `k0s config status` shows.

use k8s_openapi::api::core::v1::{Event, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::{Api, Client};

use super::{API_VERSION, KIND, NAME, NAMESPACE};

/// The API server refuses longer ones.
const MESSAGE_BYTES_MAX: usize = 1024;
const GAP: &str = " ... ";

/// Puts problems into one line, because `kubectl get events` shows no further ones. The middle of a message that is too long for an event
/// goes: components print their flags before the reason why they stop.
pub fn in_one_line(problems: &str) -> String {
    let message = problems.lines().map(str::trim).collect::<Vec<_>>().join("; ").replace(":; ", ": ");
    if message.len() <= MESSAGE_BYTES_MAX {
        return message;
    }
    let half = (MESSAGE_BYTES_MAX - GAP.len()) / 2;
    let (begin, end) = (message.floor_char_boundary(half), message.ceil_char_boundary(message.len() - half));
    [&message[..begin], GAP, &message[end..]].concat()
}

/// Reports the outcome in upstream's words.
pub async fn report(
    client: &Client,
    object: &ObjectReference,
    outcome: &Result<(), String>,
) -> kube::Result<()> {
    let now = Timestamp::now();
    let (type_, reason, message) = match outcome {
        Ok(()) => ("Normal", "SuccessfulReconcile", "Successfully reconciled cluster config".to_owned()),
        Err(problems) => ("Warning", "FailedReconciling", in_one_line(problems)),
    };
    let host_name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let event = Event {
        metadata: ObjectMeta { generate_name: Some(format!("{NAME}.")), ..ObjectMeta::default() },
        involved_object: ObjectReference {
            api_version: Some(API_VERSION.to_owned()),
            kind: Some(KIND.to_owned()),
            name: Some(NAME.to_owned()),
            namespace: Some(NAMESPACE.to_owned()),
            ..object.clone()
        },
        action: Some("ConfigReconciling".to_owned()),
        event_time: Some(MicroTime(now)),
        first_timestamp: Some(Time(now)),
        last_timestamp: Some(Time(now)),
        message: Some(message),
        reason: Some(reason.to_owned()),
        reporting_component: Some("k0s-controller".to_owned()),
        reporting_instance: Some(host_name),
        type_: Some(type_.to_owned()),
        ..Event::default()
    };
    let events: Api<Event> = Api::namespaced(client.clone(), NAMESPACE);
    events.create(&PostParams::default(), &event).await.map(drop)
}
