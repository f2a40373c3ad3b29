//! Routes the requests of a client port: gRPC calls by their service name, and all other requests by their path.

use super::grpc::calls::{Calls, TakenOver};
use super::grpc::measured::{Arrivals, Received, Sent};
use super::grpc::services::{Attached, Client, ResponseFuture, Services, attach};
use super::http::gateway::{gateway, is_gateway, websocket};
use super::http::unread;
use super::http::{self, allow_origin, metrics, peers, plain, preflight, redirect, refuse_host};
use super::requests::Admitted;
use crate::api::Api;
use crate::api::caller::CertificateName;
use crate::api::details::FOR_LEARNER;
use crate::api::error::TOO_MANY_REQUESTS;
use crate::config::{Http, Serves};
use ::http::{Request, Response, StatusCode, Version, header::CONTENT_TYPE};
use hyper::body::Incoming;
use std::convert::Infallible;
use std::sync::Arc;
use tonic::Status;
use tonic::body::Body;

#[derive(Clone)]
pub struct Router {
    calls: Calls,
    http: Arc<Http>,
    serves: Serves,
}

impl Router {
    pub fn new(api: Api, http: Arc<Http>, arrivals: Arrivals) -> Self {
        Router { calls: Calls::new(api, arrivals), http, serves: Serves::Everything }
    }

    pub fn services(&self) -> &Services {
        &self.calls.services
    }

    /// Returns a router for a listener with this set of services.
    pub fn serving(&self, serves: Serves) -> Self {
        Router { serves, ..self.clone() }
    }

    pub fn is_for_peers(&self) -> bool {
        self.serves == Serves::Peers
    }

    /// True if the listener serves plain HTTP besides gRPC.
    pub fn serves_everything(&self) -> bool {
        self.serves == Serves::Everything
    }

    /// Returns the router for one connection, and a slot in which a WebSocket session can register to take over the connection.
    pub fn of_client(self, client: Client) -> (Self, TakenOver) {
        let (calls, taken_over) = self.calls.of_client(client);
        (Router { calls, ..self }, taken_over)
    }

    fn http(&self, request: Request<Incoming>, admitted: Admitted) -> ResponseFuture {
        let router = self.clone();
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            let (body, unread) = unread::lend(body);
            let request = Request::from_parts(parts, Body::new(body));
            let response = router.answer(request).await;
            unread.discard(router.calls.arrivals().stall_max).await;
            Ok(attach(response, Attached { measure: None, admitted: Some(admitted) }))
        })
    }

    async fn answer(&self, request: Request<Body>) -> Response<Body> {
        if let Some(redirect) = redirect(request.uri()) {
            return redirect;
        }
        match self.serves {
            Serves::Metrics => metrics(&self.services().api, &request.map(drop)).await,
            Serves::Peers => peers(&self.services().api, &request.map(drop)),
            Serves::Everything | Serves::Grpc | Serves::Http => self.client_http(request).await,
        }
    }

    /// Answers a client's plain HTTP request, after checking that the client may use plain HTTP.
    async fn client_http(&self, request: Request<Body>) -> Response<Body> {
        let asked = request.headers().clone();
        let to_gateway = self.http.gateway && is_gateway(request.uri().path());
        if let Some(refusal) = self.refuse(&request, to_gateway) {
            return refusal;
        }
        let mut response = match preflight(&self.http, &request) {
            Some(response) => response,
            None if to_gateway && websocket::is_wanted(&asked) => {
                websocket::accept(&self.calls, request, &self.http)
            }
            None if to_gateway => gateway(&self.calls, request).await,
            None => plain(&self.services().api, &request.map(drop)).await,
        };
        allow_origin(&self.http, &asked, response.headers_mut());
        response
    }

    fn refuse(&self, request: &Request<Body>, to_gateway: bool) -> Option<Response<Body>> {
        if !self.services().client.secure {
            return refuse_host(&self.http, request);
        }
        let name = self.services().client.certificate_name.as_ref();
        let named = name.is_some_and(|CertificateName(name)| !name.is_empty())
            && self.services().api.auth.certificate_names_user();
        (to_gateway && named && self.services().api.store.sessions().enforced()).then(|| {
            let text = "CommonName of client sending a request against gateway will be ignored and not used as expected\n";
            http::text(StatusCode::BAD_REQUEST, text)
        })
    }
}

impl hyper::service::Service<Request<Incoming>> for Router {
    type Response = Response<Sent>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn call(&self, request: Request<Incoming>) -> ResponseFuture {
        let is_grpc = request.version() == Version::HTTP_2
            && request
                .headers()
                .get(CONTENT_TYPE)
                .is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
        let Some(admitted) = self.calls.admit() else { return too_many(is_grpc) };
        match (is_grpc, self.serves) {
            (true, Serves::Everything | Serves::Grpc) => {
                let mut request = request.map(Received::from);
                // Only direct gRPC calls get the certificate's name. For a call through the JSON gateway, the connection's
                // certificate does not identify the caller.
                if let Some(name) = &self.services().client.certificate_name {
                    request.extensions_mut().insert(name.clone());
                }
                if self.services().api.store.is_learner() && !request.headers().contains_key(FOR_LEARNER) {
                    return self.calls.on_learner(request, admitted);
                }
                self.calls.grpc(request, Some(admitted))
            }
            (true, _) | (false, Serves::Grpc) => Box::pin(async { Ok(status_only(StatusCode::NOT_FOUND)) }),
            (false, _) => self.http(request, admitted),
        }
    }
}

/// The response to a request that exceeds the limit of requests in flight.
fn too_many(is_grpc: bool) -> ResponseFuture {
    let refusal = if is_grpc {
        Status::resource_exhausted(TOO_MANY_REQUESTS).into_http::<Body>().map(Sent::from)
    } else {
        status_only(StatusCode::TOO_MANY_REQUESTS)
    };
    Box::pin(async move { Ok(refusal) })
}

fn status_only(status: StatusCode) -> Response<Sent> {
    let mut response = Response::new(Sent::from(Body::empty()));
    *response.status_mut() = status;
    response
}
