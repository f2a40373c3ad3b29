//! A target in an S3 bucket.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, StreamExt, TryStreamExt};
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::client::{HttpClient, HttpConnector};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{ClientOptions, GetOptions, GetRange, ObjectStore, ObjectStoreExt, RetryConfig};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use super::Pieces;
use super::credentials::{self, variable};
use super::requests::{ANSWER_WITHIN, Retries, explained, within};
use crate::config::{self, S3Spec};
use crate::os::blocking::blocking;
use crate::os::https;

/// The smallest part that S3 allows in a multipart upload. With its limit of 10,000 parts, a file may have 52 GB.
const PART_BYTES: u64 = 5 << 20;
const CONNECT_WITHIN: Duration = Duration::from_secs(10);
/// The number of immediate retries by the `object_store` library.
const RETRIES: usize = 2;

pub struct Bucket {
    store: AmazonS3,
    /// A second client, which sends checksums. Object Lock demands a checksum with each upload, but older servers
    /// refuse uploads with a checksum.
    with_checksums: AmazonS3,
    needs_checksums: AtomicBool,
    retries: Retries,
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
    pub fn open(name: &str, prefix: &str, s3: &S3Spec, patience: Duration) -> io::Result<Bucket> {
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
        // Amazon's TLS certificate does not match the host name of a bucket whose name contains a dot.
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
            // Not every server supports bulk deletion.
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
        // Without explicit credentials, the `object_store` library would ask the cloud's metadata service for them.
        if !s3.use_metadata_service {
            let keys = credentials::read(&s3.credentials_file)?;
            let all = [&keys.key_id, &keys.secret_key].into_iter().chain(&keys.token);
            if !all.flat_map(|text| text.bytes()).all(|byte| byte.is_ascii() && !byte.is_ascii_control()) {
                return Err(io::Error::other("a credential has a character that is not printable ASCII"));
            }
            builder = builder.with_credentials(Arc::new(object_store::StaticCredentialProvider::new(keys)));
        }
        let encryption = s3.encryption.map_or("", |kind| kind.as_str());
        for (key, value) in
            [("aws_server_side_encryption", encryption), ("aws_sse_kms_key_id", &s3.kms_key_id)]
        {
            if !value.is_empty() {
                builder = builder.with_config(key.parse().map_err(explained)?, value);
            }
        }
        Ok(Bucket {
            store: builder.clone().build().map_err(explained)?,
            with_checksums: builder.with_checksum_algorithm(Checksum::SHA256).build().map_err(explained)?,
            needs_checksums: AtomicBool::new(false),
            retries: Retries::within(patience),
            prefix: prefix.to_owned(),
        })
    }

    fn path(&self, name: &str) -> io::Result<Path> {
        Path::parse(format!("{}/{name}", self.prefix)).map_err(io::Error::other)
    }

    pub async fn list(&self, folder: &str, mut visit: impl FnMut(String, u64)) -> io::Result<()> {
        let prefix = Some(format!("{}/", self.path(folder)?)).filter(|prefix| prefix != "/");
        let mut options =
            PaginatedListOptions { delimiter: Some("/".into()), ..PaginatedListOptions::default() };
        let depth = self.path(folder)?.parts().count() + 1;
        loop {
            let page =
                self.retries.run(|| self.store.list_paginated(prefix.as_deref(), options.clone())).await?;
            // Some tools store a folder as an empty object.
            for found in page.result.objects.iter().filter(|found| found.location.parts().count() == depth) {
                visit(format!("{folder}{}", found.location.filename().unwrap_or_default()), found.size);
            }
            options.page_token = page.page_token.filter(|token| !token.is_empty());
            if options.page_token.is_none() {
                return Ok(());
            }
        }
    }

    pub async fn put(&self, name: &str, content: File) -> io::Result<()> {
        let path = self.path(name)?;
        self.upload(|store| put_file(store, &path, &content)).await
    }

    pub async fn put_bytes(&self, name: &str, content: Bytes) -> io::Result<()> {
        let path = self.path(name)?;
        self.upload(|store| within(content.len(), store.put(&path, content.clone().into()))).await.map(drop)
    }

    /// Uploads with checksums if the last upload used them, and otherwise without. If the server rejects the request as invalid, the
    /// upload is retried in the other way.
    async fn upload<'a, T, F: Future<Output = io::Result<T>>>(
        &'a self,
        send: impl Fn(&'a AmazonS3) -> F,
    ) -> io::Result<T> {
        let store = |with_checksums| if with_checksums { &self.with_checksums } else { &self.store };
        let known = self.needs_checksums.load(Ordering::Relaxed);
        match send(store(known)).await {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
            outcome => return outcome,
        }
        send(store(!known)).await.inspect(|_| self.needs_checksums.store(!known, Ordering::Relaxed))
    }

    /// Downloads a file. An interrupted download resumes where it stopped.
    pub async fn get(self: &Arc<Self>, name: &str) -> io::Result<Pieces> {
        let path = self.path(name)?;
        let first = self.retries.run(|| self.store.get(&path)).await?.into_stream();
        let pieces = stream::try_unfold(
            (Arc::clone(self), path, first, 0),
            |(own, path, mut rest, offset)| async move {
                let resume = || async {
                    let range = (offset > 0).then_some(GetRange::Offset(offset));
                    let mut rest = own
                        .store
                        .get_opts(&path, GetOptions { range, ..GetOptions::default() })
                        .await?
                        .into_stream();
                    Ok((rest.try_next().await?, rest))
                };
                let (piece, rest) = match within(0, rest.try_next()).await {
                    Ok(piece) => (piece, rest),
                    Err(_) => own.retries.run(resume).await?,
                };
                Ok(piece.map(|piece| (piece.clone(), (own, path, rest, offset + piece.len() as u64))))
            },
        );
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

async fn put_file(store: &AmazonS3, path: &Path, mut content: &File) -> io::Result<()> {
    content.rewind()?;
    let mut part = next_part(content).await?;
    if (part.len() as u64) < PART_BYTES {
        return within(part.len(), store.put(path, part.into())).await.map(drop);
    }
    let mut upload = within(0, store.put_multipart(path)).await?;
    let sent = async {
        while !part.is_empty() {
            within(part.len(), upload.put_part(part.into())).await?;
            part = next_part(content).await?;
        }
        within(PART_BYTES as usize, upload.complete()).await.map(drop)
    };
    let sent = sent.await;
    if sent.is_err() {
        within(0, upload.abort()).await.ok();
    }
    sent
}

async fn next_part(content: &File) -> io::Result<Bytes> {
    let content = content.try_clone()?;
    let mut part = Vec::new();
    blocking(move || content.take(PART_BYTES).read_to_end(&mut part).map(|_| part.into())).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{HostAddresses, Overrides, StorageType};

    fn bucket(answer: impl FnMut(&str) -> (u16, &'static str) + Send + 'static) -> Arc<Bucket> {
        let endpoint = format!("http://{}", https::mock::serve(answer));
        let keys = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&keys, "aws_access_key_id=a\naws_secret_access_key=b").unwrap();
        let s3 = serde_json::json!({"endpoint": endpoint, "credentialsFile": keys.path(), "serverSideEncryption": "aws:kms", "kmsKeyID": "k"});
        let text = serde_json::json!({"spec": {"backup": {"target": "s3://b", "s3": s3}}}).to_string();
        let overrides =
            Overrides { storage: None, default_storage: StorageType::Etcd, data_dir: keys.path() };
        let config =
            config::LoadedConfig::parse(text.as_bytes(), &overrides, &HostAddresses::detect().unwrap())
                .unwrap()
                .config;
        let s3 = config.spec.backup.unwrap().s3;
        Arc::new(Bucket::open("b", "", &s3, Duration::from_secs(60)).unwrap())
    }

    #[tokio::test]
    async fn an_upload_has_a_checksum_only_for_a_server_that_demands_one() {
        for demands_it in [false, true] {
            let bucket = bucket(move |head| {
                let is_encrypted = head.contains("encryption: aws:kms") && head.contains("kms-key-id: k");
                (
                    if is_encrypted && head.contains("x-amz-checksum-sha256:") == demands_it {
                        200
                    } else {
                        400
                    },
                    "etag: e\r\n\r\n",
                )
            });
            bucket.put_bytes("a", Bytes::new()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_download_outlasts_a_broken_connection_and_a_busy_server_but_not_a_refusal() {
        let mut requests = 0;
        let bucket = bucket(move |head| {
            requests += 1;
            match requests {
                1 => (200, "content-length: 4\r\n\r\nab"),
                ..=8 => (503, "\r\n<Code>SlowDown</Code>"),
                _ if head.contains("range: bytes=2-") => {
                    (206, "content-length: 2\r\ncontent-range: bytes 2-3/4\r\n\r\ncd")
                }
                _ => (403, "\r\n<Code>AccessDenied</Code>"),
            }
        });
        assert_eq!(bucket.get("a").await.unwrap().try_collect::<Vec<_>>().await.unwrap().concat(), b"abcd");
        assert!(bucket.get("a").await.is_err_and(|error| error.kind() == io::ErrorKind::Other));
    }
}
