//! Claims the node's name for this machine, before the kubelet starts.
//!
//! The machine has a key that lasts until `k0s reset` or a rotation of certificates. It requests its first certificate with that key,
//! and the node's Lease records the key's fingerprint. This lets the cluster distinguish a machine that joins again from a second
//! machine with the same host name. The leading controller makes that decision (`cluster::nodes::names` in crate `controller`). The
//! kubelet later renews the certificate with keys of its own.

use std::convert::Infallible;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use backoff::Backoff;
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestSpec};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};
use rcgen::{CertificateParams, DnType, KeyPair, PublicKeyData};
use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tower::BoxError;

use super::START_USUALLY_WITHIN;
use super::WorkerError;
use super::api_client::Failure;
use super::bootstrap::{AccessError, certificate_dir, store_first_certificate};
use super::connection::Connection;
use super::failures::Failures;
use super::local_mark::LocalMark;
use crate::host::files::{self, Access, FileError};
use crate::status::problems::{Reporter, Severity};

/// Annotation of the node's Lease: SHA-256 of the machine's public key.
const MACHINE: &str = "k0s.k0sproject.io/machine";
/// Annotation of a certificate request: why the leading controller has not approved the request, and the remedy.
const REFUSAL: &str = "k0s.k0sproject.io/refusal";
const KEY: &str = "machine.key";
const SECRET: Access = Access::new(0o600);
/// Pauses between polls of a certificate request.
const LOOK_AFTER: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// Number of consecutive rejections to tolerate. An API server that has just started rejects every token until it has read the tokens.
const REJECTIONS_MAX: u32 = 12;
/// Timeout for reading the node's Lease. It is short, because a node must start its pods even while its controllers are down.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// Time in which a running kubelet renews its Lease twice.
const RENEWED_WITHIN: Duration = Duration::from_secs(20);
const RECORD_EVERY: Duration = Duration::from_secs(600);

pub(super) struct NameClaim<'a> {
    connection: &'a Connection,
    kubelet_dir: &'a Path,
    name: &'a str,
    key: watch::Sender<Arc<KeyPair>>,
    reads: Failures,
    writes: Failures,
}

impl<'a> NameClaim<'a> {
    /// Reads the machine's key, or makes one if it is missing or damaged.
    pub fn new(connection: &'a Connection, kubelet_dir: &'a Path, name: &'a str) -> Result<Self, FileError> {
        let file = certificate_dir(kubelet_dir).join(KEY);
        let stored = fs::read_to_string(&file).ok().and_then(|pem| KeyPair::from_pem(&pem).ok());
        let key = stored.map_or_else(KeyPair::generate, Ok);
        let key = key.map_err(|error| FileError::on("create", &file)(io::Error::other(error)))?;
        files::ensure_directory(&certificate_dir(kubelet_dir), Access::new(0o755))?;
        files::ensure(&file, key.serialize_pem().as_bytes(), SECRET)?;
        Ok(NameClaim {
            connection,
            kubelet_dir,
            name,
            key: watch::Sender::new(Arc::new(key)),
            reads: Failures::new("read this node's Lease"),
            writes: Failures::new("record this machine in its node's Lease"),
        })
    }

    fn fingerprint(&self) -> String {
        hex::encode(Sha256::digest(self.key.borrow().subject_public_key_info()))
    }

    /// Replaces the machine's key. The old key was also the key of the kubelet's first certificate, and may have leaked with it.
    ///
    /// If k0s crashes between writing the key and writing the Lease, `wait_for_other_holder` records the new key at the next start.
    pub async fn replace_key(&self) -> Result<(), BoxError> {
        let key = KeyPair::generate()?;
        files::ensure(&certificate_dir(self.kubelet_dir).join(KEY), key.serialize_pem().as_bytes(), SECRET)?;
        self.key.send_replace(Arc::new(key));
        let patch = Patch::Merge(json!({"metadata": {"annotations": {MACHINE: self.fingerprint()}}}));
        self.leases().await?.patch(self.name, &PatchParams::default(), &patch).await?;
        Ok(())
    }

    /// Waits until the cluster has issued a certificate for the name, and stores it for the kubelet.
    pub async fn get_certificate(&self, problem: &Reporter) -> Result<(), WorkerError> {
        let requests = Api::all(self.connection.client().await?);
        let key = Arc::clone(&self.key.borrow());
        let mut rejections = 0;
        let _mark = LocalMark::set(&self.fingerprint());
        let certificate = loop {
            let outcome = self.request(&requests, &key, problem).await.map_err(|error| Failure::of(&error));
            rejections = if outcome == Err(Failure::Unauthorized) { rejections + 1 } else { 0 };
            match outcome {
                Ok(Some(certificate)) => break certificate,
                Ok(None) => {}
                Err(failure @ Failure::Unauthorized) if rejections > REJECTIONS_MAX => {
                    let reason = failure.message();
                    let remedy = failure.remedy().to_owned();
                    return Err(AccessError::Stale { reason, remedy }.into());
                }
                Err(failure) => {
                    let message = format!("waiting for this node's certificate: {}", failure.message());
                    problem.report(Severity::Waiting, message, failure.remedy());
                }
            }
            sleep(RETRY_AFTER).await;
        };
        store_first_certificate(self.kubelet_dir, &certificate.0, &key.serialize_pem())?;
        tracing::info!("this node has joined the cluster");
        Ok(())
    }

    /// Submits one certificate request and waits for the outcome. `None` if it was denied.
    pub async fn request(
        &self,
        requests: &Api<CertificateSigningRequest>,
        key: &KeyPair,
        problem: &Reporter,
    ) -> kube::Result<Option<ByteString>> {
        let name = requests.create(&PostParams::default(), &self.new_request(key)).await?.name_any();
        let mut looks = LOOK_AFTER;
        let begun = Instant::now();
        loop {
            sleep(looks.next_pause()).await;
            let mut request = requests.get(&name).await?;
            let status = request.status.take().unwrap_or_default();
            if status.certificate.is_some() {
                return Ok(status.certificate);
            }
            let denial = status.conditions.iter().flatten().find(|condition| condition.type_ != "Approved");
            if let Some(reason) =
                request.annotations().get(REFUSAL).or(denial.and_then(|found| found.message.as_ref()))
            {
                problem.report(Severity::NotReady, format!("the cluster refuses this machine: {reason}"), "");
            } else if begun.elapsed() > START_USUALLY_WITHIN {
                let remedy =
                    format!("see `k0s kubectl describe csr {name}` and `k0s status` on a controller");
                problem.report(
                    Severity::NotReady,
                    "the cluster has not issued this node's certificate",
                    remedy,
                );
            }
            if denial.is_some() {
                return Ok(None);
            }
        }
    }

    fn new_request(&self, key: &KeyPair) -> CertificateSigningRequest {
        let mut subject = CertificateParams::default();
        subject.distinguished_name.push(DnType::OrganizationName, "system:nodes");
        subject.distinguished_name.push(DnType::CommonName, format!("system:node:{}", self.name));
        let pem = subject.serialize_request(key).and_then(|request| request.pem());
        CertificateSigningRequest {
            metadata: ObjectMeta { generate_name: Some("csr-".to_owned()), ..ObjectMeta::default() },
            spec: CertificateSigningRequestSpec {
                request: ByteString(pem.expect("the name was checked, and the key can sign").into_bytes()),
                signer_name: "kubernetes.io/kube-apiserver-client-kubelet".to_owned(),
                usages: Some(vec!["digital signature".to_owned(), "client auth".to_owned()]),
                ..CertificateSigningRequestSpec::default()
            },
            status: None,
        }
    }

    /// Waits while another machine runs as this node, and then takes the name. This check is needed because a certificate stays
    /// valid after its name was given to another machine.
    pub async fn wait_for_other_holder(&self, problem: &Reporter) {
        let Some(mut lease) = self.lease().await else { return };
        // Don't wait if the Lease is old. A restored cluster still has the Lease of the machine on which the backup was made.
        let renewed = lease.spec.as_ref().and_then(|spec| spec.renew_time.as_ref());
        let mut may_run = renewed.is_some_and(|renewed| Timestamp::now() < renewed.0 + START_USUALLY_WITHIN);
        while lease.annotations().get(MACHINE).is_some_and(|holder| *holder != self.fingerprint()) {
            if !may_run && self.sign(&lease).await.is_some() {
                return;
            }
            let (now, is_unbroken) = self.watch().await;
            let is_renewed = now.spec != lease.spec;
            (lease, may_run) = (now, is_renewed || !is_unbroken);
            if is_renewed {
                problem.report(
                    Severity::NotReady,
                    format!("another machine runs as the node {}, so the kubelet is not started", self.name),
                    "stop that machine, or give this machine a host name of its own",
                );
            }
        }
    }

    /// Waits for [`RENEWED_WITHIN`], then returns the Lease and whether the API answered the whole time. If the API failed to
    /// answer, a running kubelet may have been unable to renew the Lease.
    async fn watch(&self) -> (Lease, bool) {
        let begun = Instant::now();
        let mut is_unbroken = true;
        loop {
            sleep(RETRY_AFTER).await;
            match self.lease().await {
                Some(lease) if begun.elapsed() >= RENEWED_WITHIN => return (lease, is_unbroken),
                answer => is_unbroken &= answer.is_some(),
            }
        }
    }

    /// Writes this machine's fingerprint into the Lease whenever the Lease has no fingerprint. The kubelet creates a Lease without
    /// a fingerprint on a controller, and on a node that registers again.
    pub async fn record(&self) -> Infallible {
        loop {
            let is_recorded = match self.lease().await {
                Some(lease) => lease.annotations().contains_key(MACHINE) || self.sign(&lease).await.is_some(),
                None => false,
            };
            sleep(if is_recorded { RECORD_EVERY } else { RETRY_AFTER }).await;
        }
    }

    /// Writes this machine's fingerprint into the Lease, unless the Lease has changed since it was read.
    async fn sign(&self, lease: &Lease) -> Option<Lease> {
        let metadata = json!({"annotations": {MACHINE: self.fingerprint()}, "resourceVersion": lease.resource_version()?});
        let patch = Patch::Merge(json!({"metadata": metadata}));
        let written = async {
            Ok::<_, BoxError>(self.leases().await?.patch(self.name, &PatchParams::default(), &patch).await?)
        };
        self.writes.note(written.await)
    }

    /// Reads the node's Lease. Returns `None` if the API does not answer, and an empty Lease if it does not exist.
    async fn lease(&self) -> Option<Lease> {
        let read = async {
            Ok::<_, BoxError>(timeout(ANSWER_WITHIN, self.leases().await?.get_opt(self.name)).await??)
        };
        self.reads.note(read.await).map(Option::unwrap_or_default)
    }

    async fn leases(&self) -> Result<Api<Lease>, AccessError> {
        Ok(Api::namespaced(self.connection.client().await?, "kube-node-lease"))
    }
}
