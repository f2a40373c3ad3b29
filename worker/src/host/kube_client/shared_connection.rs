//! Lets the watches and requests of a node share one HTTP/2 connection to the API server. kube's own client speaks HTTP/1.1, and
//! needs a connection for each watch.
//!
//! Invariant: clients share a connection only if they have the same server, CAs and client certificate. A client that is made
//! after a renewal therefore uses the new certificate. The connection is closed when its last client is dropped.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use hyper_rustls::{DefaultServerNameResolver, FixedServerNameResolver, HttpsConnector, ResolveServerName};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use kube::Config;
use kube::client::{Body, ConfigExt};
use tokio::runtime::{self, Handle};

/// A silent connection gets a ping after this time, and is closed if the ping has no answer within the same time. The next
/// request then makes a new connection, which can reach another controller.
const PING_AFTER: Duration = Duration::from_secs(10);

static IN_USE: Mutex<Vec<(Key, Weak<Transport>)>> = Mutex::new(Vec::new());

/// Sends requests, and connects again when its connection has ended.
pub(super) type Transport = Client<HttpsConnector<HttpConnector>, Body>;

/// The settings that a connection is made with. A token is not among them, because it is sent with each request.
#[derive(PartialEq, Eq)]
struct Key {
    /// A connection works only while the runtime that has made it runs.
    runtime: runtime::Id,
    server: hyper::Uri,
    server_name: Option<String>,
    cas: Option<Vec<Vec<u8>>>,
    certificate: Option<String>,
}

pub(super) fn transport(config: &Config) -> kube::Result<Arc<Transport>> {
    let credentials = &config.auth_info;
    // If the file cannot be read, `new_transport` reports that.
    let in_file = || std::fs::read_to_string(credentials.client_certificate.as_ref()?).ok();
    let key = Key {
        runtime: Handle::current().id(),
        server: config.cluster_url.clone(),
        server_name: config.tls_server_name.clone(),
        cas: config.root_cert.clone(),
        certificate: credentials.client_certificate_data.clone().or_else(in_file),
    };
    let mut in_use = IN_USE.lock().expect("no holder panics");
    in_use.retain(|(_, transport)| transport.strong_count() > 0);
    if let Some(shared) =
        in_use.iter().filter(|(other, _)| *other == key).find_map(|(_, found)| found.upgrade())
    {
        return Ok(shared);
    }
    let transport = Arc::new(new_transport(config)?);
    in_use.push((key, Arc::downgrade(&transport)));
    Ok(transport)
}

fn new_transport(config: &Config) -> kube::Result<Transport> {
    // kube needs a default provider. The call fails if the process has one already.
    tls_setup::provider().install_default().ok();
    let mut tls = config.rustls_client_config()?;
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let server_name: Arc<dyn ResolveServerName + Send + Sync> = match config.tls_server_name.clone() {
        Some(name) => {
            let name = rustls_pki_types::ServerName::try_from(name);
            Arc::new(FixedServerNameResolver::new(name.map_err(|error| kube::Error::Service(error.into()))?))
        }
        None => Arc::new(DefaultServerNameResolver::default()),
    };
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    let mut builder = Client::builder(TokioExecutor::new());
    builder.timer(TokioTimer::new()).pool_idle_timeout(None);
    builder
        .http2_keep_alive_interval(PING_AFTER)
        .http2_keep_alive_timeout(PING_AFTER)
        .http2_keep_alive_while_idle(true);
    Ok(builder.build(HttpsConnector::new(tcp, tls, false, server_name)))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use bytes::Bytes;
    use http_body_util::StreamBody;
    use hyper::body::Frame;
    use hyper::{Request, Response};
    use hyper_util::rt::TokioIo;
    use rustls_pki_types::PrivateKeyDer;
    use tokio::net::TcpListener;

    use super::*;
    use crate::host::kube_client::build_shared;

    /// Starts a server whose replies never end, like watches. Returns the settings of a client, and the number of connections.
    async fn server_of_watches() -> (Config, Arc<AtomicUsize>) {
        let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        tls_setup::provider().install_default().ok();
        let key = PrivateKeyDer::try_from(own.signing_key.serialize_der()).unwrap();
        let tls = rustls::ServerConfig::builder().with_no_client_auth();
        let mut tls = tls.with_single_cert(vec![own.cert.der().clone()], key).unwrap();
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(tls));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut config = Config::new(format!("https://{}", listener.local_addr().unwrap()).parse().unwrap());
        config.root_cert = Some(vec![own.cert.der().to_vec()]);
        let connections = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&connections);
        tokio::spawn(async move {
            loop {
                let stream = acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
                counted.fetch_add(1, Ordering::Relaxed);
                let watch = hyper::service::service_fn(async |_| {
                    let events = futures::stream::pending::<Result<Frame<Bytes>, Infallible>>();
                    Ok::<_, Infallible>(Response::new(StreamBody::new(events)))
                });
                let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                tokio::spawn(server.serve_connection(TokioIo::new(stream), watch));
            }
        });
        (config, connections)
    }

    #[tokio::test]
    async fn watches_share_one_connection_until_the_certificate_is_renewed() {
        let (mut config, connections) = server_of_watches().await;
        let file = tempfile::NamedTempFile::new().unwrap();
        config.auth_info.client_certificate = Some(file.path().display().to_string());
        config.auth_info.client_key = config.auth_info.client_certificate.clone();
        let mut open = Vec::new();
        for expected in [1, 2] {
            let node = rcgen::generate_simple_self_signed(["node".to_owned()]).unwrap();
            std::fs::write(file.path(), node.cert.pem() + &node.signing_key.serialize_pem()).unwrap();
            for _ in 0..3 {
                let client = build_shared(&config).unwrap();
                let watch =
                    client.send(Request::get("/a?watch=true").body(Body::empty()).unwrap()).await.unwrap();
                open.push((client, watch));
            }
            assert_eq!(connections.load(Ordering::Relaxed), expected);
        }
    }
}
