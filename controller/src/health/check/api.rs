//! A check's requests to one API server. Each request is limited to a share of the check's time, and its error is a [`Fault`].

use std::time::Duration;

use hyper::{Method, Request};
use kube::Client;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use worker::host::causes::with_causes;

use super::{Fault, Options, REQUEST_WITHIN};
use crate::kubernetes::api_client;
use crate::kubernetes::reconcile::api::{BUSY_PAUSE, BUSY_RETRIES_MAX, is_busy, optional, path_segment};

pub const SYSTEM: &str = "/api/v1/namespaces/kube-system";
pub const WEBHOOKS: &str = "repair the webhook's pods, or delete its configuration: see `k0s kubectl get validatingwebhookconfigurations,mutatingwebhookconfigurations`";
/// Limit of concurrent requests. Further requests wait, and their time limit starts only when they are sent.
const IN_FLIGHT_MAX: usize = 64;
/// The page size for listing all objects, and the page size for a search, which usually ends at the first objects.
const PAGE: usize = 200;
const PAGE_OF_SEARCH: usize = 5;

pub struct Api {
    client: Result<Client, Fault>,
    within: Duration,
    room: Semaphore,
}

impl Api {
    pub fn new(options: &Options, url: &str) -> Api {
        let client = api_client::admin_at(&options.paths, url)
            .map_err(|error| Fault::new(with_causes(&error), "run this as the user who runs k0s"));
        Api { client, within: options.part(REQUEST_WITHIN), room: Semaphore::new(IN_FLIGHT_MAX) }
    }

    pub async fn with<T>(&self, work: impl AsyncFnOnce(Client) -> kube::Result<T>) -> Result<T, Fault> {
        let _room = self.room.acquire().await;
        match timeout(self.within, work(self.client.clone()?)).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(kube::Error::Api(status))) => Err(fault(status.message)),
            Ok(Err(error)) => Err(fault(with_causes(&error))),
            Err(_) => Err(fault(format!("no answer within {:?}", self.within))),
        }
    }

    /// Like `with`, but repeats the request while the API server is busy. Each attempt has its own time limit.
    async fn patiently<T>(&self, work: impl AsyncFn(Client) -> kube::Result<T>) -> Result<T, Fault> {
        for _ in 0..BUSY_RETRIES_MAX {
            let attempt = async |client| match work(client).await {
                Err(error) if is_busy(&error) => Ok(None),
                answer => answer.map(Some),
            };
            if let Some(answer) = self.with(attempt).await? {
                return Ok(answer);
            }
            sleep(BUSY_PAUSE).await;
        }
        self.with(work).await
    }

    pub async fn text(&self, path: &str) -> Result<String, Fault> {
        self.patiently(async |client| client.request_text(request(Method::GET, path, &Value::Null)?).await)
            .await
    }

    /// Returns the object, or JSON null if it does not exist.
    pub async fn get(&self, path: &str) -> Result<Value, Fault> {
        self.if_exists(Method::GET, path, &Value::Null).await
    }

    pub async fn list(&self, path: &str) -> Result<Vec<Value>, Fault> {
        self.list_with(path, |object| object).await
    }

    /// Lists page by page, and keeps only what `extract` returns.
    pub async fn list_with<T>(&self, path: &str, extract: impl Fn(Value) -> T) -> Result<Vec<T>, Fault> {
        let mut all = Vec::new();
        let mut next = Some(String::new());
        while let Some(token) = next {
            let objects;
            (objects, next) = self.page(path, PAGE, &token).await?;
            all.extend(objects.into_iter().map(&extract));
        }
        Ok(all)
    }

    /// Returns the first object at `path` for which `is_wanted` returns true.
    pub async fn find(&self, path: &str, is_wanted: impl Fn(&Value) -> bool) -> Result<Option<Value>, Fault> {
        let mut next = Some(String::new());
        while let Some(token) = next {
            let objects;
            (objects, next) =
                self.page(path, if token.is_empty() { PAGE_OF_SEARCH } else { PAGE }, &token).await?;
            if let Some(found) = objects.into_iter().find(&is_wanted) {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Returns the objects of one page without their managed fields, and the token of the next page.
    async fn page(
        &self,
        path: &str,
        limit: usize,
        token: &str,
    ) -> Result<(Vec<Value>, Option<String>), Fault> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let mut page =
            self.get(&format!("{path}{separator}limit={limit}&continue={}", path_segment(token))).await?;
        let next = page["metadata"]["continue"].as_str().filter(|token| !token.is_empty()).map(str::to_owned);
        let mut objects = page["items"].as_array_mut().map(std::mem::take).unwrap_or_default();
        for metadata in objects.iter_mut().filter_map(|object| object.get_mut("metadata")?.as_object_mut()) {
            metadata.remove("managedFields");
        }
        Ok((objects, next))
    }

    pub async fn create(&self, path: &str, object: &Value) -> Result<Value, Fault> {
        self.patiently(async |client| client.request(request(Method::POST, path, object)?).await).await
    }

    pub async fn delete(&self, path: &str, grace_seconds: u32) -> Result<(), Fault> {
        self.if_exists(
            Method::DELETE,
            path,
            &json!({"gracePeriodSeconds": grace_seconds, "propagationPolicy": "Background"}),
        )
        .await
        .map(drop)
    }

    async fn if_exists(&self, method: Method, path: &str, body: &Value) -> Result<Value, Fault> {
        self.patiently(async |client| {
            Ok(optional(client.request(request(method.clone(), path, body)?).await)?.unwrap_or_default())
        })
        .await
    }
}

pub fn request(method: Method, path: &str, body: &Value) -> kube::Result<Request<Vec<u8>>> {
    let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
    Request::builder()
        .method(method)
        .uri(path)
        .header("content-type", "application/json")
        .body(body)
        .map_err(kube::Error::HttpError)
}

fn fault(cause: String) -> Fault {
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
        ("certificate", "check the clocks, and see `k0s certificate list`"),
    ];
    let remedy = known.into_iter().find(|(sign, _)| cause.contains(sign));
    Fault::new(
        cause,
        remedy
            .map_or("see `k0s status` and `k0s logs kube-apiserver` on the controller", |(_, remedy)| remedy),
    )
}
