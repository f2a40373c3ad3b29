//! Client of containerd's socket, for the few calls that k0s makes: is the runtime ready, which images are pinned, what is deprecated.
//!
//! The messages have only the fields that are used here. The field numbers come from `runtime/v1/api.proto` of Kubernetes' CRI, and from
//! `images.proto` and `introspection.proto` in containerd's `services`. Every call uses a new connection, because containerd may restart.

mod containers;
mod plugins;
mod pods;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use prost::Message;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

pub(crate) use containers::Container;

/// containerd's namespace of everything that Kubernetes uses.
pub const NAMESPACE: &str = "k8s.io";
/// Timeout for a call. containerd answers from memory or from a local database.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

#[derive(Clone, PartialEq, Message)]
struct RuntimeStatusRequest {}

#[derive(Clone, PartialEq, Message)]
struct RuntimeConfigResponse {
    /// An encoded protobuf message that contains the cgroup driver.
    #[prost(bytes = "vec", tag = "1")]
    linux: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct RuntimeStatusResponse {
    #[prost(message, optional, tag = "1")]
    status: Option<RuntimeStatus>,
}

#[derive(Clone, PartialEq, Message)]
struct RuntimeStatus {
    #[prost(message, repeated, tag = "1")]
    conditions: Vec<RuntimeCondition>,
}

#[derive(Clone, PartialEq, Message)]
struct RuntimeCondition {
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(bool, tag = "2")]
    status: bool,
    #[prost(string, tag = "4")]
    message: String,
}

#[derive(Clone, PartialEq, Message)]
struct ListImagesRequest {
    #[prost(string, repeated, tag = "1")]
    filters: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
struct ListImagesResponse {
    #[prost(message, repeated, tag = "1")]
    images: Vec<Image>,
}

/// An image by name, with the labels that containerd keeps beside it.
#[derive(Clone, PartialEq, Message)]
pub struct Image {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(map = "string, string", tag = "2")]
    pub labels: HashMap<String, String>,
    /// Must be set in every update, whatever the update changes: containerd crashes otherwise.
    #[prost(message, optional, tag = "3")]
    pub target: Option<Target>,
}

/// The image's manifest.
#[derive(Clone, PartialEq, Message)]
pub struct Target {
    #[prost(string, tag = "1")]
    pub media_type: String,
    #[prost(string, tag = "2")]
    pub digest: String,
    #[prost(int64, tag = "3")]
    pub size: i64,
}

#[derive(Clone, PartialEq, Message)]
struct CreateImageRequest {
    #[prost(message, optional, tag = "1")]
    image: Option<Image>,
}

#[derive(Clone, PartialEq, Message)]
struct UpdateImageRequest {
    #[prost(message, optional, tag = "1")]
    image: Option<Image>,
    #[prost(message, optional, tag = "2")]
    update_mask: Option<FieldMask>,
}

#[derive(Clone, PartialEq, Message)]
struct FieldMask {
    #[prost(string, repeated, tag = "1")]
    paths: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
struct UpdateImageResponse {}

#[derive(Clone, PartialEq, Message)]
struct ServerRequest {}

#[derive(Clone, PartialEq, Message)]
struct ServerResponse {
    #[prost(message, repeated, tag = "4")]
    deprecations: Vec<Deprecation>,
}

/// A setting or a feature that is in use, but that a later release of containerd will remove.
#[derive(Clone, PartialEq, Message)]
pub struct Deprecation {
    /// Such as `io.containerd.deprecation/cgroup-v1`.
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(string, tag = "2")]
    pub message: String,
}

#[derive(Debug, Clone)]
pub struct Client {
    socket: PathBuf,
    answer_within: Duration,
}

impl Client {
    pub fn new(socket: &Path) -> Client {
        Client { socket: socket.to_owned(), answer_within: ANSWER_WITHIN }
    }

    /// Returns the runtime settings that a kubelet reads only once, at its start. They stay encoded, since they are only compared.
    pub(crate) async fn settings_for_kubelet(&self) -> Option<Vec<u8>> {
        let path = PathAndQuery::from_static("/runtime.v1.RuntimeService/RuntimeConfig");
        self.call(path, ()).await.ok().map(|answer: RuntimeConfigResponse| answer.linux)
    }

    /// # Errors
    /// The reason why the runtime cannot run containers yet. A missing pod network is not an error, because pods install that network.
    pub async fn runtime_is_ready(&self) -> Result<(), String> {
        let path = PathAndQuery::from_static("/runtime.v1.RuntimeService/Status");
        let answer: Result<RuntimeStatusResponse, Status> = self.call(path, RuntimeStatusRequest {}).await;
        let conditions =
            answer.map_err(|error| error.message().to_owned())?.status.unwrap_or_default().conditions;
        match conditions.into_iter().find(|condition| condition.kind == "RuntimeReady") {
            Some(RuntimeCondition { status: true, .. }) => Ok(()),
            Some(condition) => Err(condition.message),
            None => Err("containerd does not report whether the runtime is ready".to_owned()),
        }
    }

    pub async fn image(&self, name: &str) -> Result<Option<Image>, Status> {
        Ok(self.images(format!("name=={name:?}")).await?.pop())
    }

    pub async fn images_with_label(&self, label: &str) -> Result<Vec<Image>, Status> {
        self.images(format!("labels.{label:?}")).await
    }

    pub(crate) async fn images(&self, filter: String) -> Result<Vec<Image>, Status> {
        let path = PathAndQuery::from_static("/containerd.services.images.v1.Images/List");
        let request = ListImagesRequest { filters: vec![filter] };
        let answer: ListImagesResponse = self.call(path, request).await?;
        Ok(answer.images)
    }

    /// Replaces all labels of an image.
    pub async fn set_labels(&self, image: Image) -> Result<(), Status> {
        self.update(image, "labels").await
    }

    /// Points the image name `name` at the manifest `target`. If the name exists already, it keeps its labels.
    pub async fn name_image(&self, name: &str, target: &Target) -> Result<(), Status> {
        let image = Image { name: name.to_owned(), labels: HashMap::new(), target: Some(target.clone()) };
        match self.image(name).await? {
            Some(found) if found.target == image.target => Ok(()),
            Some(_) => self.update(image, "target").await,
            None => {
                let path = PathAndQuery::from_static("/containerd.services.images.v1.Images/Create");
                self.call(path, CreateImageRequest { image: Some(image) }).await
            }
        }
    }

    async fn update(&self, image: Image, field: &str) -> Result<(), Status> {
        let path = PathAndQuery::from_static("/containerd.services.images.v1.Images/Update");
        let update_mask = Some(FieldMask { paths: vec![field.to_owned()] });
        let request = UpdateImageRequest { image: Some(image), update_mask };
        let _: UpdateImageResponse = self.call(path, request).await?;
        Ok(())
    }

    pub async fn deprecations(&self) -> Result<Vec<Deprecation>, Status> {
        let path = PathAndQuery::from_static("/containerd.services.introspection.v1.Introspection/Server");
        let answer: ServerResponse = self.call(path, ServerRequest {}).await?;
        Ok(answer.deprecations)
    }

    async fn call<Q, A>(&self, path: PathAndQuery, request: Q) -> Result<A, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let channel = self.connect().await?;
        let mut client = Grpc::new(channel);
        client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let mut request = Request::new(request);
        request.metadata_mut().insert("containerd-namespace", MetadataValue::from_static(NAMESPACE));
        Ok(client.unary(request, path, ProstCodec::<Q, A>::default()).await?.into_inner())
    }

    async fn connect(&self) -> Result<Channel, Status> {
        let endpoint = Endpoint::from_shared(format!("unix://{}", self.socket.display()))
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let connected = endpoint.timeout(self.answer_within).connect().await;
        connected
            .map_err(|_| Status::unavailable(format!("it does not answer on {} yet", self.socket.display())))
    }
}
