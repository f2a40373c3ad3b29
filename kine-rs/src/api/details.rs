//! gRPC metadata with facts that etcd's protocol reports only in the text of its messages. k0s reads this metadata, and etcd's
//! clients ignore it.

use proto::etcdserverpb::AlarmType;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Request, Status};

/// Marks an `Unavailable` error as a definite refusal. etcd uses that code both for refusals and for lost answers.
const REFUSED: &str = "kine-refused";
/// Set on the reply to `Status`, once for each raised alarm. The `Alarm` call also lists alarms, but it needs a leader.
const ALARM: &str = "kine-alarm";
/// Asks a learner to answer a request that it would otherwise refuse. The learner's JSON gateway answers such requests, too.
/// k0s uses this to promote its own member.
pub(crate) const FOR_LEARNER: &str = "kine-for-learner";

pub fn also_for_learner<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(FOR_LEARNER, MetadataValue::from_static("true"));
    request
}

/// An error with the code `Unavailable`, for a membership change that was refused before it was proposed to raft.
pub(super) fn refused_for_now(text: &str) -> Status {
    let mut status = Status::unavailable(text);
    status.metadata_mut().insert(REFUSED, MetadataValue::from_static("true"));
    status
}

/// Returns true if this error means that the requested membership change has not taken effect, and never will.
pub fn is_refusal(status: &Status) -> bool {
    !matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled)
        || status.metadata().contains_key(REFUSED)
}

pub(super) fn add_alarm(metadata: &mut MetadataMap, alarm: i32) {
    metadata.append(ALARM, MetadataValue::from_static(crate::about::alarm_name(alarm)));
}

/// The alarms of all members, from the reply to `Status`.
pub fn alarms(metadata: &MetadataMap) -> Vec<AlarmType> {
    metadata.get_all(ALARM).iter().filter_map(|name| AlarmType::from_str_name(name.to_str().ok()?)).collect()
}

/// The names of all alarms in the reply to `Status`, including alarms that etcd does not have.
#[doc(hidden)]
pub fn alarm_names(metadata: &MetadataMap) -> Vec<String> {
    metadata.get_all(ALARM).iter().filter_map(|name| Some(name.to_str().ok()?.to_owned())).collect()
}
