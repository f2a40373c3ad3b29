//! gRPC calls of one connection: counted, measured, and passed to the services.

use super::gzip::Compressed;
use super::measured::{Arrivals, Received, Sent};
use super::services::{Attached, Client, ResponseFuture, Services, attach};
use crate::api::Api;
use crate::api::error::{NO_LEADER_IN_CLUSTER, NOT_ON_LEARNER};
use crate::metrics::grpc::{Call, Method};
use crate::server::requests::Admitted;
use ::http::{HeaderMap, HeaderName, Request, Response};
use futures::future::BoxFuture;
use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Instant;
use tonic::Status;
use tonic::body::Body;

/// Header in which etcd's clients report their version.
const CLIENT_VERSION: HeaderName = HeaderName::from_static("client-api-version");

/// Header by which a client asks for an error if there is no leader (`WithRequireLeader` in etcd's Go client). kube-apiserver
/// sets it on its watches.
const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// A session that takes over an upgraded connection, such as a WebSocket. Its argument is a future that completes when the server
/// stops.
type Session = Box<dyn FnOnce(BoxFuture<'static, ()>) -> BoxFuture<'static, ()> + Send>;

/// A function that answers a call after the call was counted.
type Handler = fn(&Services, Request<Received>, Attached) -> ResponseFuture;

#[derive(Clone)]
pub struct Calls {
    pub services: Services,
    /// Limits for incoming requests. They are in an `Arc` because `Calls` is cloned for each call.
    arrivals: Arc<Arrivals>,
    taken_over: TakenOver,
}

/// A slot for the session, such as a WebSocket, that takes over a connection after its last HTTP response.
#[derive(Clone, Default)]
pub struct TakenOver(Arc<Mutex<Option<Session>>>);

impl TakenOver {
    pub fn take(&self) -> Option<Session> {
        self.0.lock().expect("no holder of a session panics").take()
    }
}

impl Calls {
    pub fn new(api: Api, arrivals: Arrivals) -> Self {
        let services = Services::new(api);
        Calls { services, arrivals: Arc::new(arrivals), taken_over: TakenOver::default() }
    }

    /// Returns the `Calls` for one connection, and a slot in which a WebSocket session can register to take over the connection.
    pub fn of_client(self, client: Client) -> (Self, TakenOver) {
        let taken_over = TakenOver::default();
        let services = self.services.of_client(client);
        let arrivals = Arc::new(self.arrivals.of_connection());
        (Calls { services, arrivals, taken_over: taken_over.clone() }, taken_over)
    }

    /// Registers a session that takes over the connection of the current request after the response.
    pub fn take_over<S>(&self, session: impl FnOnce(Calls, BoxFuture<'static, ()>) -> S + Send + 'static)
    where
        S: Future<Output = ()> + Send + 'static,
    {
        let calls = Calls { taken_over: TakenOver::default(), ..self.clone() };
        let session: Session = Box::new(move |stop| Box::pin(session(calls, stop)));
        *self.taken_over.0.lock().expect("no holder of a session panics") = Some(session);
    }

    /// Answers one gRPC call, counted and measured.
    pub fn grpc(&self, request: Request<Received>, admitted: Option<Admitted>) -> ResponseFuture {
        self.measured(request, admitted, Services::route)
    }

    fn measured(
        &self,
        mut request: Request<Received>,
        admitted: Option<Admitted>,
        answer: Handler,
    ) -> ResponseFuture {
        let compressed = Compressed::of(request.headers_mut());
        let request = request.map(|body| body.compressed(compressed));
        let grpc = &self.services.api.store.metrics().grpc;
        match grpc.method(request.uri().path()) {
            Some(method) => {
                self.count_version(request.headers(), method);
                let request = request.map(|body| body.counted(method.clone(), grpc, &self.arrivals));
                let measure = Some((Call::start(method.clone()), grpc.sent_bytes.clone()));
                let attached = Attached { measure, admitted };
                if request.headers().get(&HAS_LEADER).is_some_and(|value| value == "true") {
                    return self.led(request, attached, answer);
                }
                let answer = answer(&self.services, request, attached);
                if method.is_unary_beside_keys() { self.timed(method.clone(), answer) } else { answer }
            }
            None => self.services.route(request, Attached { measure: None, admitted }),
        }
    }

    /// Answers a call on a learner. As in etcd, a learner answers requests for its status, for a snapshot and for serializable
    /// reads, and refuses all others.
    pub fn on_learner(&self, request: Request<Received>, admitted: Admitted) -> ResponseFuture {
        match request.uri().path() {
            "/etcdserverpb.Maintenance/Status" | "/etcdserverpb.Maintenance/Snapshot" => {
                self.grpc(request, Some(admitted))
            }
            "/etcdserverpb.KV/Range" => self.measured(request, Some(admitted), Services::serializable_range),
            _ => Box::pin(std::future::ready(Ok(not_on_learner().map(Sent::from)))),
        }
    }

    /// Answers a call whose client wants an error if there is no leader.
    fn led(&self, request: Request<Received>, attached: Attached, answer: Handler) -> ResponseFuture {
        let store = &self.services.api.store;
        if !store.has_leader() {
            let refusal = Status::unavailable(NO_LEADER_IN_CLUSTER).into_http();
            return Box::pin(std::future::ready(Ok(attach(refusal, attached))));
        }
        let (answer, lost) = (answer(&self.services, request, attached), store.leader_lost());
        Box::pin(async move { Ok(answer.await?.map(|body| body.led(lost))) })
    }

    /// Counts a request as in flight. Returns `None` if there are too many requests.
    pub fn admit(&self) -> Option<Admitted> {
        self.services.client.connection.admit()
    }

    /// Counts the call under its client's version. A client sends the same version in all requests, so the counters are looked up
    /// once for each connection.
    fn count_version(&self, headers: &HeaderMap, method: &Method) {
        let said = headers.get(&CLIENT_VERSION);
        let grpc = &self.services.api.store.metrics().grpc;
        let find = || grpc.version(said.and_then(|version| version.to_str().ok()));
        let (first, of_version) = self.services.client.version.get_or_init(|| (said.cloned(), find()));
        if first.as_ref() == said { of_version.count(method) } else { find().count(method) }
    }

    /// Logs the call if it is slow. This is for unary methods that do not log their own slow calls.
    fn timed(&self, method: Arc<Method>, answer: ResponseFuture) -> ResponseFuture {
        let (slow, started) = (self.services.api.slow.clone(), Instant::now());
        Box::pin(async move {
            let response = answer.await;
            slow.unary(method.path(), started.elapsed());
            response
        })
    }

    pub fn arrivals(&self) -> &Arrivals {
        &self.arrivals
    }
}

fn not_on_learner() -> Response<Body> {
    Status::failed_precondition(NOT_ON_LEARNER).into_http()
}
