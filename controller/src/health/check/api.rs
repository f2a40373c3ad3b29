//! A check's requests to one API server. Each request is limited to a share of the check's time, and its error is a [`Fault`].
//!
//! Paging and the repetition of requests to a busy server come from `reconcile::api`.

use std::fmt::Debug;
use std::time::Duration;

use k8s_openapi::{ClusterResourceScope, NamespaceResourceScope};
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::{Client, Resource};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use worker::host::causes::with_causes;

use super::{Fault, Options, REQUEST_WITHIN};
use crate::kubernetes::api_client;
use crate::kubernetes::reconcile::api::{self, optional, path_segment, patiently};

const SYSTEM: &str = "kube-system";
pub const WEBHOOKS: &str = "repair the webhook's pods, or delete its configuration: see `k0s kubectl get validatingwebhookconfigurations,mutatingwebhookconfigurations`";
/// Limit of concurrent requests. Further requests wait, and their time limit starts only when they are sent.
const IN_FLIGHT_MAX: usize = 64;
/// The size of the first page of a search, which usually ends at the first objects.
const PAGE_OF_SEARCH: u32 = 5;

pub struct Api {
    client: Result<Client, Fault>,
    within: Duration,
    room: Semaphore,
}

/// The requests for one kind of object.
pub struct Kind<'a, K> {
    server: &'a Api,
    objects: Result<kube::Api<K>, Fault>,
}

#[derive(Debug, thiserror::Error)]
#[error("no answer within {0:?}")]
struct NoAnswer(Duration);

impl Api {
    pub fn new(options: &Options, url: &str) -> Api {
        let client = api_client::admin_at(&options.paths, url)
            .map_err(|error| Fault::new(with_causes(&error), "run this as the user who runs k0s"));
        Api { client, within: options.part(REQUEST_WITHIN), room: Semaphore::new(IN_FLIGHT_MAX) }
    }

    pub fn all<K: Resource<Scope = ClusterResourceScope, DynamicType = ()>>(&self) -> Kind<'_, K> {
        self.kind(kube::Api::all)
    }

    pub fn within<K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>>(
        &self,
        namespace: &str,
    ) -> Kind<'_, K> {
        self.kind(|client| kube::Api::namespaced(client, namespace))
    }

    /// The objects in `kube-system`.
    pub fn system<K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>>(&self) -> Kind<'_, K> {
        self.within(SYSTEM)
    }

    pub fn kind<K>(&self, objects: impl FnOnce(Client) -> kube::Api<K>) -> Kind<'_, K> {
        Kind { server: self, objects: self.client.clone().map(objects) }
    }

    /// Runs `work` once, within the time limit of one request.
    pub async fn with<T>(&self, work: impl AsyncFnOnce(Client) -> kube::Result<T>) -> Result<T, Fault> {
        self.limited(work(self.client.clone()?)).await.map_err(fault)
    }

    async fn limited<T>(&self, request: impl Future<Output = kube::Result<T>>) -> kube::Result<T> {
        let _room = self.room.acquire().await;
        let late = |_| Err(kube::Error::Service(NoAnswer(self.within).into()));
        timeout(self.within, request).await.unwrap_or_else(late)
    }
}

impl<K: Clone + Debug + DeserializeOwned + Serialize> Kind<'_, K> {
    /// Sends a request, and repeats it while the API server is busy. Each attempt has its own time limit.
    pub async fn call<T, F>(&self, request: impl Fn(kube::Api<K>) -> F) -> Result<T, Fault>
    where
        F: Future<Output = kube::Result<T>>,
    {
        let objects = self.objects.clone()?;
        patiently(|| self.server.limited(request(objects.clone()))).await.map_err(fault)
    }

    pub async fn get(&self, name: &str) -> Result<Option<K>, Fault> {
        let name = &path_segment(name);
        self.call(|objects| async move { optional(objects.get(name).await) }).await
    }

    /// Lists page by page, and keeps only what `extract` returns.
    pub async fn list<T>(&self, selection: ListParams, extract: impl Fn(K) -> T) -> Result<Vec<T>, Fault> {
        let objects = &self.objects.clone()?;
        let request = |page| self.server.limited(async move { objects.list(&page).await });
        api::list_through(request, selection, extract).await.map_err(fault)
    }

    /// Returns the first result of `choose`, and reads no further.
    pub async fn find<T>(
        &self,
        selection: ListParams,
        choose: impl Fn(K) -> Option<T>,
    ) -> Result<Option<T>, Fault> {
        let objects = &self.objects.clone()?;
        let request = |page| self.server.limited(async move { objects.list(&page).await });
        api::search(request, selection.limit(PAGE_OF_SEARCH), choose).await.map_err(fault)
    }

    pub async fn create(&self, object: &Value) -> Result<K, Fault> {
        let object = &K::deserialize(object).map_err(|error| fault(kube::Error::SerdeError(error)))?;
        self.call(|objects| async move { objects.create(&PostParams::default(), object).await }).await
    }

    /// Deletes the object at once, if it exists.
    pub async fn delete(&self, name: &str) -> Result<(), Fault> {
        let how = &DeleteParams::background().grace_period(0);
        self.call(|objects| async move { optional(objects.delete(name, how).await).map(drop) }).await
    }
}

/// Converts an object to JSON, which `diagnosis` and `Report` take. Its managed fields are large, and are left out.
pub fn document<K: Resource + Serialize>(mut object: K) -> Value {
    object.meta_mut().managed_fields = None;
    serde_json::json!(object)
}

fn fault(error: kube::Error) -> Fault {
    let cause = match error {
        kube::Error::Api(status) => status.message,
        kube::Error::Service(error) if error.is::<NoAnswer>() => error.to_string(),
        error => with_causes(&error),
    };
    let known = [
        ("failed calling webhook", WEBHOOKS),
        (
            "space exceeded",
            "free space on the controllers' disks or in the datastore, then run `k0s etcd alarm disarm`",
        ),
        ("quota", "see `k0s kubectl -n kube-system describe resourcequota`"),
        (
            "service account",
            "kube-controller-manager creates the service account: see `k0s logs kube-controller-manager`",
        ),
        (
            "denied",
            "change the admission policy so that it allows objects with the label k0s.k0sproject.io/check in kube-system",
        ),
        (
            "PodSecurity",
            "the namespace kube-system needs the Pod Security level `privileged`, which kube-proxy needs too",
        ),
        (
            "no answer within",
            "see `k0s status` and `k0s logs kube-apiserver` on the controller; a slow machine needs a longer --timeout",
        ),
        ("certificate", "check the clocks, and see `k0s certificate list`"),
    ];
    let remedy = known.into_iter().find(|(sign, _)| cause.contains(sign));
    Fault::new(
        cause,
        remedy
            .map_or("see `k0s status` and `k0s logs kube-apiserver` on the controller", |(_, remedy)| remedy),
    )
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Node;
    use kube::ResourceExt;
    use serde_json::json;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;
    use worker::host::kube_client::{self, Usage};

    use super::*;

    #[tokio::test]
    async fn a_list_continues_at_its_page_after_the_server_was_busy() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let config = kube::Config::new(format!("http://{}", listener.local_addr().unwrap()).parse().unwrap());
        let client = kube_client::build(config, Usage::Controller).unwrap();
        let api = Api { client: Ok(client), within: Duration::from_secs(60), room: Semaphore::new(1) };
        let page =
            |name, next| json!({"metadata": {"continue": next}, "items": [{"metadata": {"name": name}}]});
        let busy = json!({"kind": "Status", "code": 429, "message": "too many requests"});
        let server = async {
            let mut continued = Vec::new();
            for (status, body) in [(200, page("a", "next")), (429, busy), (200, page("b", ""))] {
                let mut stream = BufReader::new(listener.accept().await.unwrap().0);
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") {
                    stream.read_line(&mut head).await.unwrap();
                }
                continued.push(head.contains("continue=next"));
                stream.write_all(format!("HTTP/1.0 {status} -\r\n\r\n{body}").as_bytes()).await.unwrap();
            }
            continued
        };
        let nodes = api.all::<Node>();
        let list = async {
            nodes.list(ListParams::default(), |node| node.name_any()).await.map_err(|fault| fault.cause)
        };
        let (names, continued) = tokio::try_join!(list, async { Ok(server.await) }).unwrap();
        assert_eq!(names, ["a", "b"]);
        assert_eq!(continued, [false, true, true]);
    }
}
