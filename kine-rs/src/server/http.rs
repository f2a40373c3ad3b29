//! Plain HTTP: the checks of origin and host, and the handler of each path.
//!
//! Called by `router` for everything that is not gRPC. Texts and statuses are etcd's.

pub mod gateway;
mod health;
mod process;
mod scrape;
pub mod unread;

use crate::about::minor_release;
use crate::api::Api;
use crate::config::Http;
use ::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, ALLOW,
    CONTENT_TYPE, HOST, LOCATION, ORIGIN, X_CONTENT_TYPE_OPTIONS,
};
use ::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use rustix::process::{Resource, getrlimit};
use scrape::scrape;
use tonic::body::Body;

pub const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";
const CLUSTER_ID: &str = "x-etcd-cluster-id";

#[derive(serde::Serialize)]
struct Releases<'a> {
    etcdserver: &'a str,
    etcdcluster: &'a str,
    storage: &'a str,
}

/// An entry in the member list that members send each other.
#[derive(serde::Serialize)]
#[serde(rename_all = "camelCase")]
struct Member<'a> {
    id: u64,
    /// `null` if the member has no peer URLs.
    #[serde(rename = "peerURLs")]
    peer_urls: Option<&'a [String]>,
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(rename = "clientURLs", skip_serializing_if = "<[_]>::is_empty")]
    client_urls: &'a [String],
}

/// Answers the client paths that do not belong to the JSON gateway.
pub async fn plain(api: &Api, request: &Request<()>) -> Response<Body> {
    match request.uri().path() {
        "/version" => get(request).unwrap_or_else(|| releases(api)),
        "/debug/vars" => answer(StatusCode::OK, JSON, variables()),
        "/members/progress" => match get(request) {
            Some(refusal) => refusal,
            None => members_progress(api).await,
        },
        _ => metrics(api, request).await,
    }
}

/// Answers the monitoring paths: metrics and health checks.
pub async fn metrics(api: &Api, request: &Request<()>) -> Response<Body> {
    let query = request.uri().query().unwrap_or("");
    match request.uri().path() {
        "/metrics" => answer(StatusCode::OK, METRICS, scrape(api).await),
        "/health" => match get(request) {
            Some(refusal) => refusal,
            None => health::health(api, query).await,
        },
        path if health::is_probe(path) => match get(request) {
            Some(refusal) => refusal,
            None => health::probe(api, path, query).await,
        },
        _ => text(StatusCode::NOT_FOUND, "404 page not found\n"),
    }
}

/// Answers the paths that a new member requests before it joins.
pub fn peers(api: &Api, request: &Request<()>) -> Response<Body> {
    match request.uri().path() {
        "/version" => get(request).unwrap_or_else(|| releases(api)),
        "/members" => get(request).unwrap_or_else(|| members(api)),
        _ => text(StatusCode::NOT_FOUND, "404 page not found\n"),
    }
}

/// Redirects a path with double slashes to the path without them, as Go's server does.
pub fn redirect(uri: &Uri) -> Option<Response<Body>> {
    let mut location = uri.path().as_bytes().to_vec();
    location.dedup_by(|next, byte| [*next, *byte] == *b"//");
    if location.len() == uri.path().len() {
        return None;
    }
    if let Some(query) = uri.query() {
        location.push(b'?');
        location.extend_from_slice(query.as_bytes());
    }
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    let location = HeaderValue::try_from(location).expect("it was a part of a URI");
    response.headers_mut().insert(LOCATION, location);
    Some(response)
}

/// Returns a refusal if the request's method is not GET.
fn get(request: &Request<()>) -> Option<Response<Body>> {
    (request.method() != Method::GET).then(|| {
        let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
        response
    })
}

fn releases(api: &Api) -> Response<Body> {
    let minor = minor_release(&api.about.version);
    let releases = Releases { etcdserver: &api.about.version, etcdcluster: &minor, storage: &minor };
    answer(StatusCode::OK, JSON, serde_json::to_string(&releases).expect("texts can be written as JSON"))
}

/// The body of `/debug/vars`. It has only the limit of open files, because etcd's other variables are secret or are about Go.
fn variables() -> String {
    let limit = getrlimit(Resource::Nofile).current;
    serde_json::json!({ "file_descriptor_limit": limit }).to_string()
}

/// Reports each member's position in the raft log. etcd has no such path, so etcd's clients must ask each member separately.
async fn members_progress(api: &Api) -> Response<Body> {
    if api.store.group().is_none() {
        return text(
            StatusCode::NOT_FOUND,
            "this datastore is not a raft group, so it has no members to report\n",
        );
    }
    match api.store.progress().await {
        Some(progress) => {
            let body = serde_json::to_string(&progress).expect("numbers can be written as JSON");
            answer(StatusCode::OK, JSON, body)
        }
        None => text(StatusCode::SERVICE_UNAVAILABLE, "there is no leader\n"),
    }
}

fn members(api: &Api) -> Response<Body> {
    let (identity, recorded) = (api.store.identity(), api.recorded_members(&api.store.view()));
    let members = recorded.iter().map(|member| Member {
        id: member.id,
        peer_urls: Some(member.peer_urls.as_slice()).filter(|urls| !urls.is_empty()),
        name: &member.name,
        client_urls: &member.client_urls,
    });
    let members: Vec<Member<'_>> = members.collect();
    let mut body = serde_json::to_string(&members).expect("texts and numbers can be written as JSON");
    body.push('\n');
    let mut response = answer(StatusCode::OK, JSON, body);
    let cluster =
        HeaderValue::try_from(format!("{:x}", identity.cluster_id)).expect("digits can be a header");
    response.headers_mut().insert(CLUSTER_ID, cluster);
    response
}

/// Refuses hosts that are not in `--host-whitelist`. This applies only without TLS, because with TLS the certificate proves that
/// the client meant this server.
pub fn refuse_host(options: &Http, request: &Request<Body>) -> Option<Response<Body>> {
    let host = host(request);
    if options.host_whitelist.is_empty()
        || options.host_whitelist.iter().any(|allowed| allowed == "*" || *allowed == host)
    {
        return None;
    }
    tracing::warn!(host, "rejecting HTTP request to prevent DNS rebinding attacks");
    Some(text(
        StatusCode::MISDIRECTED_REQUEST,
        format!(
            "The host {host:?} is not a known name of this server, so the request could be a DNS rebinding attack from a \
             web page (CVE-2018-5702).\nUse TLS, or add the host to --host-whitelist.\n"
        ),
    ))
}

/// The host a request is addressed to, without its port.
fn host(request: &Request<Body>) -> String {
    let header = request.headers().get(HOST).and_then(|host| host.to_str().ok());
    let authority = header.or_else(|| request.uri().authority().map(|authority| authority.as_str()));
    let authority = authority.unwrap_or("");
    let host = match authority.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => authority,
    };
    host.trim_start_matches('[').trim_end_matches(']').to_owned()
}

/// Answers a browser's CORS preflight request.
pub fn preflight(options: &Http, request: &Request<Body>) -> Option<Response<Body>> {
    (request.method() == Method::OPTIONS && !options.cors.is_empty()).then(|| Response::new(Body::empty()))
}

/// Adds the CORS headers that let pages of allowed origins read the response.
pub fn allow_origin(options: &Http, asked: &HeaderMap, headers: &mut HeaderMap) {
    let origin = if options.cors.iter().any(|origin| origin == "*") {
        Some(HeaderValue::from_static("*"))
    } else {
        let listed = |origin: &&HeaderValue| options.cors.iter().any(|allowed| allowed == *origin);
        asked.get(ORIGIN).filter(listed).cloned()
    };
    if let Some(origin) = origin {
        let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, methods);
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        let allowed = HeaderValue::from_static("accept, content-type, authorization");
        headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, allowed);
    }
}

pub fn text(status: StatusCode, body: impl Into<String>) -> Response<Body> {
    let mut response = answer(status, TEXT, body.into());
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

pub fn answer(status: StatusCode, content_type: &'static str, body: String) -> Response<Body> {
    let mut response = Response::new(Body::new(http_body_util::Full::new(bytes::Bytes::from(body))));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_that_is_not_listed_is_misdirected() {
        let options = Http { host_whitelist: vec!["localhost".into(), "::1".into()], ..Http::default() };
        let refused = |host: &str| {
            let request = Request::builder().header(HOST, host).body(Body::empty()).unwrap();
            refuse_host(&options, &request).map(|response| response.status().as_u16())
        };
        assert_eq!(
            [refused("localhost:2379"), refused("[::1]:2379"), refused("evil.example")],
            [None, None, Some(421)]
        );
    }

    #[test]
    fn double_slashes_are_redirected() {
        let location = |uri: &str| {
            let response = redirect(&uri.parse().unwrap())?;
            Some(String::from_utf8(response.headers()[LOCATION].as_bytes().to_vec()).unwrap())
        };
        assert_eq!(location("/v3/kv/range?a=//"), None);
        assert_eq!(location("///v3//kv/é?a=//"), Some("/v3/kv/é?a=//".into()));
    }

    #[test]
    fn origins_are_allowed_as_listed() {
        let allowed = |cors: &[&str], origin: &'static str| {
            let cors = cors.iter().map(|origin| (*origin).to_owned()).collect();
            let options = Http { cors, ..Http::default() };
            let asked = HeaderMap::from_iter([(ORIGIN, HeaderValue::from_static(origin))]);
            let mut headers = HeaderMap::new();
            allow_origin(&options, &asked, &mut headers);
            headers.get(ACCESS_CONTROL_ALLOW_ORIGIN).map(|origin| origin.to_str().unwrap().to_owned())
        };
        assert_eq!(allowed(&["*"], "http://a"), Some("*".into()));
        assert_eq!(allowed(&["http://a"], "http://a"), Some("http://a".into()));
        assert_eq!(allowed(&["http://a"], "http://b"), None);
    }
}
