//! gRPC's health service. Its one answer is "serving", because a server that can't serve ends its process.

use super::length::HEADER_BYTES;
use bytes::{BufMut, Bytes};
use futures::{Stream, StreamExt, stream};
use prost::Message;
use std::collections::HashMap;
use std::pin::Pin;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

#[derive(Clone, Copy)]
pub struct Serving;

/// The answer to `List`.
#[derive(Clone, PartialEq, Message)]
struct HealthListResponse {
    #[prost(map = "string, message", tag = "1")]
    statuses: HashMap<String, HealthCheckResponse>,
}

/// The encoded message that answers `List`, with its gRPC header. tonic's health service does not have this method.
pub fn list() -> Bytes {
    let status = HealthCheckResponse { status: ServingStatus::Serving as i32 };
    let list = HealthListResponse { statuses: HashMap::from([(String::new(), status)]) };
    let mut message = Vec::with_capacity(HEADER_BYTES + list.encoded_len());
    message.put_u8(0);
    message.put_u32(list.encoded_len() as u32);
    list.encode(&mut message).expect("the buffer grows");
    message.into()
}

/// The only service with a status is the whole server, whose name is empty.
fn status(request: &Request<HealthCheckRequest>) -> ServingStatus {
    if request.get_ref().service.is_empty() { ServingStatus::Serving } else { ServingStatus::ServiceUnknown }
}

#[tonic::async_trait]
impl Health for Serving {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        match status(&request) {
            ServingStatus::ServiceUnknown => Err(Status::not_found("unknown service")),
            status => Ok(Response::new(HealthCheckResponse { status: status as i32 })),
        }
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let status = HealthCheckResponse { status: status(&request) as i32 };
        // The status never changes. Keep the stream open, so that the client does not ask again.
        let statuses = stream::iter([Ok(status)]).chain(stream::pending());
        Ok(Response::new(Box::pin(statuses)))
    }
}
