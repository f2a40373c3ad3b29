//! Serves the files of a running Plan to machines that cannot get them from their URLs.
//!
//! A controller downloads a file when the first machine asks for it, and answers 503 during the download. Invariant: a controller
//! serves a file only if the Plan names the file, and the file has passed the controller's own checks. Only readers of the Plan can
//! know the name under which the file is served. The machine checks the file again.

use std::collections::BTreeMap;
use std::io::{self, SeekFrom};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join, join_all};
use futures::{Stream, TryStreamExt, stream};
use http_body_util::StreamBody;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::{Frame, Incoming};
use hyper::header::{CONTENT_LENGTH, CONTENT_RANGE, RANGE, RETRY_AFTER};
use hyper::http::response::Builder;
use hyper::{Request, Response, StatusCode};
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject;
use sha2::{Digest, Sha256};
use tokio::fs::File;
use tokio::io::AsyncSeekExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tower::BoxError;
use worker::host::accept;
use worker::host::causes::with_causes;
use worker::host::files::FileError;
use worker::host::paths::Paths;

use crate::operation::upgrade_record;
use crate::os::https::{self, PerAddress};
use crate::upgrade::UpgradeError;
use crate::upgrade::download::{self, Source};

pub const PORT: u16 = 9445;
/// Annotation of the Plan with the URLs of the relays, separated by commas.
pub const RELAYS: &str = "autopilot.k0sproject.io/relays";
const CONNECTIONS_MAX: usize = 32;
const CONNECTIONS_OF_ADDRESS_MAX: usize = 12;
/// The time limit for one connection. A machine resumes a download that takes longer.
const SERVED_WITHIN: Duration = Duration::from_secs(600);
/// After a failed download, the file is refused for this long, so that the waiting machines ask the next controller.
const REFUSED_FOR: Duration = Duration::from_secs(60);
const ASK_AGAIN_AFTER_SECONDS: u32 = 2;

type Reply = Response<UnsyncBoxBody<Bytes, io::Error>>;

struct Relay {
    paths: Paths,
    offers: BTreeMap<String, Offer>,
}

struct Offer {
    source: Source,
    sha256: Option<String>,
    asked: Notify,
    has_failed: AtomicBool,
}

/// The name of a file in the relay's URL and on its disk.
pub fn name(attempt: &str, source: &Source) -> String {
    let location = match source {
        Source::Url(url) => url.to_string(),
        Source::File(_) => source.to_string(),
    };
    hex::encode(Sha256::digest(format!("{attempt} {location}")))
}

fn directory(paths: &Paths) -> PathBuf {
    paths.upgrade_dir().join("relay")
}

/// The path of the relay's copy of a file. Creates its directory.
pub(super) fn place(paths: &Paths, name: &str) -> Result<PathBuf, FileError> {
    upgrade_record::make_directory(paths)?;
    std::fs::create_dir_all(directory(paths)).map_err(FileError::on("create", &directory(paths)))?;
    Ok(directory(paths).join(name))
}

pub fn remove_copies(paths: &Paths, is_kept: impl Fn(&str) -> bool) -> Result<(), FileError> {
    let copies = std::fs::read_dir(directory(paths)).into_iter().flatten().flatten();
    copies
        .filter(|copy| !is_kept(&copy.file_name().to_string_lossy()))
        .try_for_each(|copy| crate::upgrade::remove(&copy.path()))
}

/// Serves `files`, each a source with its checksum, until the future is dropped.
pub async fn serve(
    listener: TcpListener,
    paths: &Paths,
    attempt: &str,
    files: &[(Source, Option<String>)],
) -> Result<(), FileError> {
    let offer = |(source, sha256)| {
        (name(attempt, &source), Offer { source, sha256, asked: Notify::new(), has_failed: false.into() })
    };
    let relay = Arc::new(Relay { paths: paths.clone(), offers: files.iter().cloned().map(offer).collect() });
    remove_copies(paths, |name| relay.offers.contains_key(name))?;
    let connections = PerAddress::new(CONNECTIONS_OF_ADDRESS_MAX);
    let serve = |(stream, client): (TcpStream, SocketAddr)| {
        let counted = connections.count(client.ip());
        let relay = Arc::clone(&relay);
        async move {
            let Some(_counted) = counted else { return };
            if let Ok(Err(reason)) = timeout(SERVED_WITHIN, relay.serve(stream)).await {
                tracing::debug!(%client, %reason, "a client of the relay disconnected");
            }
        }
    };
    let downloads =
        join_all(Vec::from_iter(relay.offers.iter().map(|(name, offer)| offer.provide(paths, name))));
    join(accept::connections("relay", CONNECTIONS_MAX, || listener.accept(), serve), downloads).await;
    Ok(())
}

impl Offer {
    async fn provide(&self, paths: &Paths, name: &str) {
        loop {
            self.asked.notified().await;
            if let Err(error) = self.get(paths, name).await {
                tracing::warn!("cannot relay a file of the Plan: {}", with_causes(&error));
                self.has_failed.store(true, Ordering::Relaxed);
                sleep(REFUSED_FOR).await;
                self.has_failed.store(false, Ordering::Relaxed);
            }
        }
    }

    async fn get(&self, paths: &Paths, name: &str) -> Result<(), UpgradeError> {
        let copy = place(paths, name)?;
        if !copy.exists() {
            tracing::info!("downloading {} for the machines that cannot download it themselves", self.source);
            let partial = copy.with_extension("partial");
            download::verified(&self.source, self.sha256.as_deref(), &paths.release_key(), &partial).await?;
            crate::upgrade::rename(&partial, &copy)?;
        }
        Ok(())
    }
}

impl Relay {
    async fn serve(&self, stream: TcpStream) -> Result<(), BoxError> {
        let certificates = tls_setup::certificates(&self.paths.pki("server.crt"))?;
        let key = PrivateKeyDer::from_pem_file(self.paths.pki("server.key"))?;
        let tls = tls_setup::server().with_no_client_auth().with_single_cert(certificates, key)?;
        https::answer_once(https::handshake(stream, tls).await?, |request| self.answer(request)).await
    }

    async fn answer(&self, request: Request<Incoming>) -> Reply {
        let start = || {
            request
                .headers()
                .get(RANGE)?
                .to_str()
                .ok()?
                .strip_prefix("bytes=")?
                .strip_suffix('-')?
                .parse()
                .ok()
        };
        let path = request.uri().path().trim_start_matches('/').to_owned();
        let start = start();
        self.find(&path, start)
            .await
            .unwrap_or_else(|| reply(Builder::new().status(StatusCode::NOT_FOUND), stream::empty()))
    }

    async fn find(&self, path: &str, start: Option<u64>) -> Option<Reply> {
        let (name, offer) = self.offers.get_key_value(path.strip_suffix(".sig").unwrap_or(path))?;
        let mut file = match File::open(directory(&self.paths).join(name)).await {
            Ok(file) => file,
            Err(_) if offer.has_failed.load(Ordering::Relaxed) => return None,
            Err(_) => {
                offer.asked.notify_waiters();
                let later = Builder::new().status(StatusCode::SERVICE_UNAVAILABLE);
                return Some(reply(later.header(RETRY_AFTER, ASK_AGAIN_AFTER_SECONDS), stream::empty()));
            }
        };
        if name != path {
            let signature = offer.source.with_suffix(".sig").read(None).await.ok()?;
            return Some(reply(Builder::new(), stream::iter([Ok(signature.into())])));
        }
        let size = file.metadata().await.ok()?.len();
        let start =
            file.seek(SeekFrom::Start(start.filter(|start| *start < size).unwrap_or(0))).await.ok()?;
        let mut head = Builder::new().header(CONTENT_LENGTH, size - start);
        if start > 0 {
            head = head
                .status(StatusCode::PARTIAL_CONTENT)
                .header(CONTENT_RANGE, format!("bytes {start}-{}/{size}", size - 1));
        }
        Some(reply(head, download::pieces_of(file)))
    }
}

fn reply(head: Builder, content: impl Stream<Item = io::Result<Bytes>> + Send + 'static) -> Reply {
    head.body(UnsyncBoxBody::new(StreamBody::new(content.map_ok(Frame::data))))
        .expect("the headers are valid")
}
