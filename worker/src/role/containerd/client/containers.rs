//! Lists and stops the running containers of pods, and runs commands in them.

use std::collections::HashMap;
use std::time::Duration;

use prost::Message;
use tonic::Status;
use tonic::codegen::http::uri::PathAndQuery;

use super::{ANSWER_WITHIN, Client};

const RUNNING: i32 = 1;

#[derive(Clone, PartialEq, Message)]
struct ListContainersResponse {
    #[prost(message, repeated, tag = "1")]
    containers: Vec<Container>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Container {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(string, tag = "2")]
    pub sandbox: String,
    #[prost(int32, tag = "6")]
    state: i32,
    #[prost(map = "string, string", tag = "8")]
    labels: HashMap<String, String>,
    #[prost(map = "string, string", tag = "9")]
    annotations: HashMap<String, String>,
}

#[derive(Clone, PartialEq, Message)]
struct StopContainerRequest {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(uint64, tag = "2")]
    seconds: u64,
}

#[derive(Clone, PartialEq, Message)]
struct ExecSyncRequest {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(string, repeated, tag = "2")]
    command: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
struct ContainerStatusRequest {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(bool, tag = "2")]
    verbose: bool,
}

#[derive(Clone, PartialEq, Message)]
struct ContainerStatusResponse {
    #[prost(map = "string, string", tag = "2")]
    info: HashMap<String, String>,
}

impl Container {
    /// Returns a label or annotation that the kubelet has set on the container, such as `pod.name`. Empty if it is absent.
    pub fn fact(&self, name: &str) -> &str {
        let key = format!("io.kubernetes.{name}");
        self.labels.get(&key).or(self.annotations.get(&key)).map_or("", String::as_str)
    }

    pub fn is_of_system(&self) -> bool {
        self.fact("pod.namespace") == "kube-system"
    }
}

impl Client {
    pub(crate) async fn running_containers(&self) -> Result<Vec<Container>, Status> {
        let list: ListContainersResponse =
            self.call(PathAndQuery::from_static("/runtime.v1.RuntimeService/ListContainers"), ()).await?;
        Ok(list.containers.into_iter().filter(|container| container.state == RUNNING).collect())
    }

    /// Returns the pid of the container's first process, or `None` if the runtime does not report it. containerd and CRI-O report it.
    pub(crate) async fn process_of(&self, container: &Container) -> Result<Option<u64>, Status> {
        let path = PathAndQuery::from_static("/runtime.v1.RuntimeService/ContainerStatus");
        let request = ContainerStatusRequest { id: container.id.clone(), verbose: true };
        let status: ContainerStatusResponse = self.call(path, request).await?;
        let info = status.info.get("info").and_then(|text| serde_json::from_str(text).ok());
        Ok(info.and_then(|info: serde_json::Value| info["pid"].as_u64()))
    }

    /// Sends the container its stop signal, and kills it after `grace`.
    pub(crate) async fn stop_container(&self, container: &Container, grace: Duration) -> Result<(), Status> {
        let request =
            StopContainerRequest { id: container.id.clone(), seconds: grace.as_secs_f64().round() as u64 };
        let client = Client { answer_within: grace + ANSWER_WITHIN, ..self.clone() };
        client.call(PathAndQuery::from_static("/runtime.v1.RuntimeService/StopContainer"), request).await
    }

    pub(crate) async fn run_in(
        &self,
        container: &Container,
        command: Vec<String>,
        within: Duration,
    ) -> Result<(), Status> {
        let client = Client { answer_within: within, ..self.clone() };
        client
            .call(
                PathAndQuery::from_static("/runtime.v1.RuntimeService/ExecSync"),
                ExecSyncRequest { id: container.id.clone(), command },
            )
            .await
    }
}
