//! Stops the pods of a container runtime. This is needed when a node's pod range changes, and for `k0s reset` on a node where the user
//! runs their own runtime.
//!
//! Only a kubelet creates pods in a runtime, so all pods belong to k0s.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use prost::Message;
use tonic::Status;
use tonic::codegen::http::uri::PathAndQuery;

use super::Client;

/// Time for a runtime to stop the containers of a pod.
const STOPPED_WITHIN: Duration = Duration::from_secs(60);
const STOP: &str = "/runtime.v1.RuntimeService/StopPodSandbox";

#[derive(Clone, PartialEq, Message)]
struct ListPodSandboxRequest {}

#[derive(Clone, PartialEq, Message)]
struct ListPodSandboxResponse {
    #[prost(message, repeated, tag = "1")]
    items: Vec<PodSandbox>,
}

#[derive(Clone, PartialEq, Message)]
struct PodSandbox {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(map = "string, string", tag = "5")]
    labels: HashMap<String, String>,
}

/// Request about one pod with its containers.
#[derive(Clone, PartialEq, Message)]
struct PodSandboxRequest {
    #[prost(string, tag = "1")]
    pod_sandbox_id: String,
}

#[derive(Clone, PartialEq, Message)]
struct Empty {}

#[derive(Clone, PartialEq, Message)]
struct PodSandboxStatusResponse {
    #[prost(message, optional, tag = "1")]
    status: Option<PodSandboxStatus>,
}

#[derive(Clone, PartialEq, Message)]
struct PodSandboxStatus {
    #[prost(message, optional, tag = "5")]
    network: Option<NetworkStatus>,
}

#[derive(Clone, PartialEq, Message)]
struct NetworkStatus {
    /// Empty for a pod in the host's network, and for a stopped pod.
    #[prost(string, tag = "1")]
    ip: String,
}

impl Client {
    /// Stops each pod if `is_stale` returns true for its address. The kubelet starts those pods again with new addresses.
    ///
    /// # Errors
    /// Returns the first error, but still tries to stop all other pods.
    pub(crate) async fn stop_pods_with(&self, is_stale: impl Fn(IpAddr) -> bool) -> Result<(), Status> {
        let client = Client { answer_within: STOPPED_WITHIN, ..self.clone() };
        let mut result = Ok(());
        for pod in client.pods().await? {
            if client.address_of(&pod.id).await.is_some_and(&is_stale) {
                let request = PodSandboxRequest { pod_sandbox_id: pod.id };
                let stopped = client.call(PathAndQuery::from_static(STOP), request).await;
                result = result.and(stopped.map(|Empty {}| ()));
            }
        }
        result
    }

    /// Returns the IP address of a pod's sandbox. `None` if it has no address or is gone.
    pub(crate) async fn address_of(&self, sandbox: &str) -> Option<IpAddr> {
        let path = PathAndQuery::from_static("/runtime.v1.RuntimeService/PodSandboxStatus");
        let answer: PodSandboxStatusResponse =
            self.call(path, PodSandboxRequest { pod_sandbox_id: sandbox.to_owned() }).await.ok()?;
        answer.status?.network?.ip.parse().ok()
    }

    /// Returns the sandbox ids of DaemonSet pods, recognised by a label that only those pods have.
    pub(crate) async fn daemons(&self) -> Result<Vec<String>, Status> {
        let pods = self.pods().await?.into_iter();
        Ok(pods.filter(|pod| pod.labels.contains_key("pod-template-generation")).map(|pod| pod.id).collect())
    }

    async fn pods(&self) -> Result<Vec<PodSandbox>, Status> {
        let path = PathAndQuery::from_static("/runtime.v1.RuntimeService/ListPodSandbox");
        let list: ListPodSandboxResponse = self.call(path, ListPodSandboxRequest {}).await?;
        Ok(list.items)
    }

    /// Stops and removes every pod.
    ///
    /// # Errors
    /// Returns the first error, but still tries to remove all other pods.
    pub async fn remove_pods(&self) -> Result<(), Status> {
        let client = Client { answer_within: STOPPED_WITHIN, ..self.clone() };
        let mut result = Ok(());
        for pod in client.pods().await? {
            let removed = client.remove_pod(pod.id).await;
            result = result.and(removed);
        }
        result
    }

    async fn remove_pod(&self, pod_sandbox_id: String) -> Result<(), Status> {
        let request = PodSandboxRequest { pod_sandbox_id };
        let remove = PathAndQuery::from_static("/runtime.v1.RuntimeService/RemovePodSandbox");
        let _: Empty = self.call(PathAndQuery::from_static(STOP), request.clone()).await?;
        let _: Empty = self.call(remove, request).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::{Arc, Mutex};

    use bytes::Bytes;
    use http_body_util::{BodyExt, StreamBody};
    use hyper::body::{Frame, Incoming};
    use hyper::service::service_fn;
    use hyper::{HeaderMap, Request, Response};
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::net::UnixListener;

    use super::*;

    /// Answers as a runtime with two pods, of which the first cannot be stopped.
    async fn runtime(listener: UnixListener, calls: Arc<Mutex<Vec<String>>>) {
        while let Ok((stream, _)) = listener.accept().await {
            let calls = Arc::clone(&calls);
            let service = service_fn(move |request: Request<Incoming>| {
                let calls = Arc::clone(&calls);
                async move {
                    let method = request.uri().path().rsplit('/').next().unwrap().to_owned();
                    let body = request.into_body().collect().await.unwrap().to_bytes();
                    // Skip gRPC's message header: one byte for the compression and four for the length.
                    let id = PodSandboxRequest::decode(&body[5..]).unwrap().pod_sandbox_id;
                    let call = format!("{method} {id}");
                    let items =
                        ["a", "b"].map(|id| PodSandbox { id: id.to_owned(), ..PodSandbox::default() }).into();
                    let list = ListPodSandboxResponse { items }.encode_to_vec();
                    let reply = if id.is_empty() { list } else { Vec::new() };
                    let reply = [&[0][..], &(reply.len() as u32).to_be_bytes(), &reply].concat();
                    let mut trailers = HeaderMap::new();
                    let status = if call == "StopPodSandbox a" { "13" } else { "0" };
                    trailers.insert("grpc-status", status.parse().unwrap());
                    calls.lock().unwrap().push(call);
                    let frames = [Frame::data(Bytes::from(reply)), Frame::trailers(trailers)];
                    let body = StreamBody::new(futures::stream::iter(frames.map(Ok::<_, Infallible>)));
                    Response::builder().header("content-type", "application/grpc").body(body)
                }
            });
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
        }
    }

    #[tokio::test]
    async fn every_pod_is_stopped_and_removed_even_if_another_fails() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("runtime.sock");
        let calls = Arc::default();
        tokio::spawn(runtime(UnixListener::bind(&socket).unwrap(), Arc::clone(&calls)));
        Client::new(&socket).remove_pods().await.unwrap_err();
        let expected = ["ListPodSandbox ", "StopPodSandbox a", "StopPodSandbox b", "RemovePodSandbox b"];
        assert_eq!(*calls.lock().unwrap(), expected);
    }
}
