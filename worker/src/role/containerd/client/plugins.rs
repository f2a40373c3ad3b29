//! Detects that containerd runs without the service that the kubelet needs (CRI).
//!
//! If a plugin rejects its settings, containerd starts without that plugin and never tries it again.

use std::time::Duration;

use prost::Message;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Status};

use super::Client;

const ASK_EVERY: Duration = Duration::from_millis(250);

#[derive(Clone, PartialEq, Message)]
struct Empty {}

#[derive(Clone, PartialEq, Message)]
struct PluginsResponse {
    #[prost(message, repeated, tag = "1")]
    plugins: Vec<Plugin>,
}

#[derive(Clone, PartialEq, Message)]
struct Plugin {
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(string, tag = "2")]
    id: String,
    #[prost(message, optional, tag = "7")]
    init_err: Option<InitError>,
}

#[derive(Clone, PartialEq, Message)]
struct InitError {
    #[prost(string, tag = "2")]
    message: String,
}

impl Client {
    /// Waits until containerd answers but offers no CRI service, and returns the reason.
    pub(crate) async fn until_without_cri(&self) -> String {
        loop {
            let path = PathAndQuery::from_static("/runtime.v1.RuntimeService/Status");
            let answer: Result<Empty, Status> = self.call(path, Empty {}).await;
            if answer.is_err_and(|error| error.code() == Code::Unimplemented) {
                return self.error_of_cri().await.unwrap_or_else(|| "its CRI plugin is disabled".to_owned());
            }
            tokio::time::sleep(ASK_EVERY).await;
        }
    }

    /// Returns the first error of a CRI plugin. Plugins are listed in start order, so that error is the cause of the others.
    async fn error_of_cri(&self) -> Option<String> {
        let path = PathAndQuery::from_static("/containerd.services.introspection.v1.Introspection/Plugins");
        let answer: PluginsResponse = self.call(path, Empty {}).await.ok()?;
        let of_cri = answer
            .plugins
            .into_iter()
            .filter(|plugin| plugin.kind == "io.containerd.cri.v1" || plugin.id == "cri");
        of_cri.filter_map(|plugin| plugin.init_err).map(|error| error.message).next()
    }
}
