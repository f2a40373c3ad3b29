//! One HTTPS server that stands in for the kubelets of all simulated workers. It answers the health probe, and the requests of
//! `k0s check` for the log of a test pod and for a command in it.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use base64::prelude::{BASE64_STANDARD, Engine};
use hyper::body::Incoming;
use hyper::header::{CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

/// The constant of RFC 6455 with which a server proves that it speaks WebSocket.
const WEBSOCKET_GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// Three WebSocket frames: one byte on the channel of standard output, the exit status on its own channel, and the end.
const RESULT_OF_COMMAND: &[u8] = b"\x82\x02\x01v\x82\x15\x03{\"status\":\"Success\"}\x88\x00";

/// Starts the server, and returns its port. It borrows the API server's certificate, which has the same address.
pub async fn start(pki: &Path) -> u16 {
    let certificate = CertificateDer::from_pem_file(pki.join("server.crt")).unwrap();
    let key = PrivateKeyDer::from_pem_file(pki.join("server.key")).unwrap();
    let tls = rustls::ServerConfig::builder().with_no_client_auth().with_single_cert(vec![certificate], key);
    let acceptor = TlsAcceptor::from(Arc::new(tls.unwrap()));
    let listener = TcpListener::bind((super::ADDRESS, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        loop {
            let handshake = acceptor.accept(listener.accept().await.unwrap().0);
            // A connection may end at any time, because the test restarts the API server.
            tokio::spawn(async {
                let stream = TokioIo::new(handshake.await.ok()?);
                http1::Builder::new().serve_connection(stream, service_fn(answer)).with_upgrades().await.ok()
            });
        }
    });
    port
}

async fn answer(request: Request<Incoming>) -> Result<Response<String>, Infallible> {
    let Some(key) = request.headers().get(SEC_WEBSOCKET_KEY) else {
        return Ok(Response::new("listening for k0s check\n".to_owned()));
    };
    let proof = digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key.as_bytes(), WEBSOCKET_GUID].concat());
    let response = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(CONNECTION, "Upgrade")
        .header(UPGRADE, "websocket")
        .header(SEC_WEBSOCKET_ACCEPT, BASE64_STANDARD.encode(proof))
        .header(SEC_WEBSOCKET_PROTOCOL, "v5.channel.k8s.io");
    tokio::spawn(async {
        let mut stream = TokioIo::new(hyper::upgrade::on(request).await.ok()?);
        stream.write_all(RESULT_OF_COMMAND).await.ok()?;
        stream.shutdown().await.ok()
    });
    Ok(response.body(String::new()).unwrap())
}
