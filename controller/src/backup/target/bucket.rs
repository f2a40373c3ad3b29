//! A target in an S3 bucket. Invariant: no error has a credential or a reply's body, which may quote one.

use std::io::{self, Read};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, StreamExt};
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::client::{HttpClient, HttpConnector};
use object_store::path::Path;
use object_store::{ClientOptions, ObjectMeta, ObjectStore, ObjectStoreExt, RetryConfig};
use rustls::{CertificateError, InvalidMessage};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use tokio::time::timeout;

use super::Pieces;
use super::credentials::{self, variable};
use crate::blocking::blocking;
use crate::config::{self, S3};
use crate::https;

/// The least that S3 allows. With its 10,000 parts, a file may have 52 GB.
const PART_BYTES: u64 = 5 << 20;
const CONNECT_WITHIN: Duration = Duration::from_secs(10);
/// Time for a request, besides that for its body.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
const BYTES_PER_SECOND_MIN: usize = 8_000;
const RETRIES: usize = 2;

pub struct Bucket {
    store: AmazonS3,
    prefix: String,
}

#[derive(Debug)]
struct Connector(reqwest::Client);

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.0.clone()))
    }
}

fn given(field: &str, variables: &[&str]) -> Option<String> {
    Some(field.to_owned())
        .filter(|field| !field.is_empty())
        .or_else(|| variables.iter().copied().find_map(variable))
}

impl Bucket {
    pub fn open(name: &str, prefix: &str, s3: &S3) -> io::Result<Bucket> {
        let authorities =
            given(&s3.ca_file, &["AWS_CA_BUNDLE"]).map(|file| authorities(&file)).transpose()?;
        let client = https::client(authorities.unwrap_or_default(), CONNECT_WITHIN);
        let client = client.redirect(reqwest::redirect::Policy::none()).build();
        let region =
            given(&s3.region, &["AWS_REGION", "AWS_DEFAULT_REGION"]).unwrap_or("us-east-1".to_owned());
        if !region.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)) {
            return Err(io::Error::other(format!("s3.region: {region:?} is not the name of a region")));
        }
        let endpoint = given(&s3.endpoint, &["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]);
        // Amazon's certificate does not fit a bucket with a dot.
        let is_in_path = s3.path_style.unwrap_or(endpoint.is_some() || name.contains('.'));
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(name)
            .with_region(region)
            .with_virtual_hosted_style_request(!is_in_path)
            .with_http_connector(Connector(client.map_err(io::Error::other)?))
            .with_retry(RetryConfig {
                max_retries: RETRIES,
                retry_timeout: ANSWER_WITHIN,
                ..RetryConfig::default()
            })
            // Not every server has it.
            .with_disable_bulk_delete(true);
        if let Some(endpoint) = endpoint {
            let mut url = config::s3_endpoint(&endpoint)
                .map_err(|detail| io::Error::other(format!("s3.endpoint {detail}")))?;
            if !is_in_path {
                let host = format!("{name}.{}", url.host_str().unwrap_or_default());
                url.set_host(Some(&host))
                    .map_err(|_| io::Error::other("s3.pathStyle must be true with an IP address"))?;
            }
            builder = builder.with_endpoint(url.as_str().trim_end_matches('/'));
        }
        // Without keys, the library asks the metadata service.
        if !s3.use_metadata_service {
            let keys = credentials::read(&s3.credentials_file)?;
            let all = [&keys.key_id, &keys.secret_key].into_iter().chain(&keys.token);
            if !all.flat_map(|text| text.bytes()).all(|byte| byte.is_ascii() && !byte.is_ascii_control()) {
                return Err(io::Error::other("a credential has a character that is not printable ASCII"));
            }
            builder = builder
                .with_credentials(std::sync::Arc::new(object_store::StaticCredentialProvider::new(keys)));
        }
        Ok(Bucket { store: builder.build().map_err(explained)?, prefix: prefix.to_owned() })
    }

    fn path(&self, name: &str) -> io::Result<Path> {
        Path::parse(format!("{}/{name}", self.prefix)).map_err(io::Error::other)
    }

    pub async fn list(&self, folder: &str, mut visit: impl FnMut(String, u64)) -> io::Result<()> {
        let path = self.path(folder)?;
        let mut visit = |found: ObjectMeta| {
            visit(format!("{folder}{}", found.location.filename().unwrap_or_default()), found.size)
        };
        if folder.is_empty() {
            within(0, self.store.list_with_delimiter(Some(&path))).await?.objects.into_iter().for_each(visit);
            return Ok(());
        }
        let mut all = self.store.list(Some(&path));
        while let Some(found) = within(0, async { all.next().await.transpose() }).await? {
            if found.location.parts().count() == path.parts().count() + 1 {
                visit(found);
            }
        }
        Ok(())
    }

    pub async fn put(&self, name: &str, content: impl Read + Send + 'static) -> io::Result<()> {
        let (path, (mut part, mut rest)) = (self.path(name)?, next_part(content).await?);
        if (part.len() as u64) < PART_BYTES {
            return self.put_bytes(name, part).await;
        }
        let mut upload = within(0, self.store.put_multipart(&path)).await?;
        let sent = async {
            while !part.is_empty() {
                within(part.len(), upload.put_part(part.into())).await?;
                (part, rest) = next_part(rest).await?;
            }
            within(PART_BYTES as usize, upload.complete()).await.map(drop)
        };
        let sent = sent.await;
        if sent.is_err() {
            within(0, upload.abort()).await.ok();
        }
        sent
    }

    pub async fn put_bytes(&self, name: &str, content: Bytes) -> io::Result<()> {
        within(content.len(), self.store.put(&self.path(name)?, content.into())).await.map(drop)
    }

    pub async fn get(&self, name: &str) -> io::Result<Pieces> {
        let pieces = within(0, self.store.get(&self.path(name)?)).await?.into_stream();
        let pieces = stream::try_unfold(pieces, |mut pieces| async move {
            Ok(within(0, async { pieces.next().await.transpose() }).await?.map(|piece| (piece, pieces)))
        });
        Ok(pieces.boxed())
    }

    pub async fn delete(&self, name: &str) -> io::Result<()> {
        within(0, self.store.delete(&self.path(name)?)).await
    }
}

fn authorities(file: &str) -> io::Result<Vec<CertificateDer<'static>>> {
    let failed = |reason: String| io::Error::other(format!("s3.caFile: cannot use {file}: {reason}"));
    let bytes = std::fs::read(file).map_err(|error| failed(error.to_string()))?;
    let text = worker::host::text::decode(&bytes).unwrap_or_default();
    let found: Vec<_> = CertificateDer::pem_slice_iter(text.as_bytes()).flatten().collect();
    if found.is_empty() { Err(failed("it has no PEM certificate".to_owned())) } else { Ok(found) }
}

async fn next_part<R: Read + Send + 'static>(mut content: R) -> io::Result<(Bytes, R)> {
    blocking(move || {
        let mut part = Vec::new();
        content.by_ref().take(PART_BYTES).read_to_end(&mut part)?;
        Ok((part.into(), content))
    })
    .await
}

/// Waits for a request that sends this many bytes.
async fn within<T>(bytes: usize, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
    let limit = ANSWER_WITHIN + Duration::from_secs((bytes / BYTES_PER_SECOND_MIN) as u64);
    timeout(limit, request)
        .await
        .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the server does not answer"))?
        .map_err(explained)
}

/// The library's messages have the whole reply, and times that differ at each attempt. Its type for a reply is private, so
/// the status and S3's code are taken from the text. They only choose the words of the message.
fn explained(error: object_store::Error) -> io::Error {
    let cause = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source()).last();
    let cause = cause.map(ToString::to_string).unwrap_or_default();
    let code =
        cause.split_once("<Code>").and_then(|(_, rest)| rest.split_once("</Code>")).map(|(code, _)| code);
    let remedy = match code {
        Some("NoSuchBucket") => ": create the bucket, or correct its name",
        Some("InvalidAccessKeyId" | "SignatureDoesNotMatch" | "ExpiredToken") => ": correct the credentials",
        Some("AccessDenied") => ": the credentials must allow to list, get, put and delete",
        Some("AuthorizationHeaderMalformed" | "PermanentRedirect") => ": correct s3.region",
        Some("RequestTimeTooSkewed") => ": correct this machine's clock",
        _ => "",
    };
    let is_tls = |expected: rustls::Error| tls_setup::cause(&error) == Some(&expected);
    let message = match (code, cause.split_once("status code: ")) {
        (Some(code), _) => format!("the server answers {code}{remedy}"),
        (None, _) if cause.contains("HTTPS server") || cause.contains("HTTPS port") => {
            "the server expects TLS: begin s3.endpoint with https://".to_owned()
        }
        (None, None) if is_tls(InvalidMessage::InvalidContentType.into()) => {
            "the server does not speak TLS: correct the port, or begin s3.endpoint with http://".to_owned()
        }
        (None, Some((_, rest))) => {
            format!("the server answers {}", rest.split(':').next().unwrap_or_default())
        }
        (None, None) if is_tls(CertificateError::UnknownIssuer.into()) => {
            format!("{cause}: name the server's CA in s3.caFile")
        }
        (None, None) => cause.clone(),
    };
    let is_absent = matches!(error, object_store::Error::NotFound { .. });
    io::Error::new(if is_absent { io::ErrorKind::NotFound } else { io::ErrorKind::Other }, message)
}
