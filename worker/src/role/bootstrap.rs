//! A worker's credentials for the cluster's API: the kubelet's own certificate, or bootstrap credentials for requesting it.
//!
//! ```text
//! join token, <data>/kubelet-bootstrap.conf, or the admin.conf of a controller on this machine
//!      └─► `name_claim` requests a certificate (TLS bootstrap), and the kubelet renews it from then on
//!               └─► <data>/kubelet.conf: this node has joined; a token is not needed any more
//! ```
//! Invariant: `<data>/kubelet.conf` exists only after the cluster has issued a certificate, so a failed join is tried again. The
//! kubeconfigs in the run directory are copies for the kubelet. They contain the address to which the kubelet must connect.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kube::config::{AuthInfo, Cluster, Context, Kubeconfig, KubeconfigError};
use kube::config::{NamedAuthInfo, NamedCluster, NamedContext};

use super::api_client;
use super::certificates::{self, Certificate};
pub use super::certificates::{certificate_dir, client_file};
#[doc(hidden)]
pub use super::certificates::{is_premature, store_first_certificate};
use super::replaced_cas::ReplacedCas;
use crate::host::files::{self, Access, FileError};
use crate::host::join_token::JoinToken;
use crate::host::kube_client;
use crate::host::kubeconfig::yaml;
use crate::host::paths::Paths;

const SECRET_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o755;
/// The names that the kubelet uses in the kubeconfig it writes.
const CLUSTER: &str = "default-cluster";
const CONTEXT: &str = "default-context";
const USER: &str = "default-auth";
/// Credentials that an installer has put into the data directory, in place of a token.
const PREPARED: &str = "kubelet-bootstrap.conf";
/// Interval of checking whether the cluster has issued the certificate.
const LOOK_EVERY: Duration = Duration::from_millis(500);

#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{path} is not a usable kubeconfig")]
    Kubeconfig { path: PathBuf, source: Box<KubeconfigError> },
    #[error("{path} is not a usable kubeconfig: its cluster has no server or no CA")]
    Incomplete { path: PathBuf },
    #[error(
        "neither regular nor bootstrap kubeconfig files exist and no join token given: make a token with \
         `k0s token create --role=worker` on a controller"
    )]
    NoCredentials,
    #[error("{reason}: {remedy}")]
    Stale { reason: String, remedy: String },
    #[error("cannot connect to the cluster")]
    Client(#[source] Box<kube::Error>),
}

/// Source of the first credentials.
#[derive(Debug, Clone)]
pub enum Join {
    /// A standalone worker. The token is needed only to join.
    Cluster(Option<JoinToken>),
    /// The worker of a controller on this machine, which has the administrator's kubeconfig.
    Controller { admin_kubeconfig: PathBuf },
}

/// Access to the API of one cluster.
#[derive(Debug, Clone)]
pub struct ApiAccess {
    /// URL of the API server that the node was given.
    server: String,
    /// The TLS server name (SNI) to send, if a proxy in front of the API routes connections by that name.
    server_name: Arc<OnceLock<String>>,
    /// The CA certificates as Base64 of their PEM text, as kubeconfigs store them.
    ca: Arc<Mutex<String>>,
    /// Credentials that may request a certificate. `None` once the node has joined.
    bootstrap: Option<Kubeconfig>,
    /// A permanent file with the bootstrap credentials, such as a controller's `admin.conf`. k0s renews the certificate in it.
    bootstrap_file: Option<PathBuf>,
    kubelet_dir: PathBuf,
    /// The old certificate of a node that is joining again. It is about to be replaced.
    replaced: Option<Certificate>,
}

/// Paths of the files that the kubelet is started with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KubeletFiles {
    pub kubeconfig: PathBuf,
    pub bootstrap: Option<PathBuf>,
}

impl ApiAccess {
    /// Finds the credentials of this node.
    ///
    /// # Errors
    /// If there are no credentials, or their file cannot be used.
    pub fn find(paths: &Paths, kubelet_dir: &Path, join: &Join) -> Result<ApiAccess, AccessError> {
        let joined = paths.kubelet_kubeconfig();
        let access = match join {
            Join::Controller { admin_kubeconfig } => {
                let access = ApiAccess::of(admin_kubeconfig, read(admin_kubeconfig)?, kubelet_dir)?;
                let earlier =
                    read(&joined).and_then(|kubeconfig| ApiAccess::of(&joined, kubeconfig, kubelet_dir));
                // Detect that the controller's `pki` was recreated, or that the CA of the old certificate is no longer trusted.
                let accepts =
                    |by: &ApiAccess| certificates::is_signed_by(&by.certificate(), &by.ca_certificate());
                if earlier.is_ok_and(|earlier| {
                    !earlier.shares_a_ca_with(&access) || accepts(&earlier) && !accepts(&access)
                }) {
                    tracing::warn!("the cluster's CA has changed: this node requests a new certificate");
                    access.forget_certificates(paths)?;
                } else if certificates::is_premature(&access.certificate()) {
                    tracing::warn!(
                        "this node's certificate was issued while the clock was ahead, so the node requests a new certificate"
                    );
                    access.forget_certificates(paths)?;
                }
                return Ok(ApiAccess { bootstrap_file: Some(admin_kubeconfig.clone()), ..access });
            }
            Join::Cluster(_) if joined.exists() => {
                return Ok(ApiAccess {
                    bootstrap: None,
                    ..ApiAccess::of(&joined, read(&joined)?, kubelet_dir)?
                });
            }
            Join::Cluster(_) if paths.data_dir.join(PREPARED).exists() => {
                ApiAccess::to_join(paths, kubelet_dir, None)?
            }
            Join::Cluster(token) => ApiAccess::to_join(paths, kubelet_dir, token.as_ref())?,
        };
        let access = access.without_replaced_cas(&[])?.ok_or_else(replaced_ca)?;
        // Remove certificates from an earlier membership in this or another cluster. The cluster may no longer accept them.
        access.forget_certificates(paths)?;
        Ok(access)
    }

    /// Returns credentials that may request a certificate: the token if there is one, or else a prepared kubeconfig. Changes no file.
    pub(super) fn to_join(
        paths: &Paths,
        kubelet_dir: &Path,
        token: Option<&JoinToken>,
    ) -> Result<ApiAccess, AccessError> {
        let prepared = paths.data_dir.join(PREPARED);
        let access = match token {
            Some(token) => {
                let path = Path::new("the join token");
                let kubeconfig =
                    Kubeconfig::from_yaml(&token.to_kubeconfig()).map_err(|error| unusable(path, error))?;
                ApiAccess::of(path, kubeconfig, kubelet_dir)?
            }
            None if prepared.exists() => ApiAccess::of(&prepared, read(&prepared)?, kubelet_dir)?,
            None => return Err(AccessError::NoCredentials),
        };
        Ok(ApiAccess { replaced: Certificate::read(&access.certificate()), ..access })
    }

    /// Removes the token's CAs that were replaced or are older than the worker's current CAs (`trusted`). Returns `None` if no
    /// CA is left.
    pub(super) fn without_replaced_cas(self, trusted: &[u8]) -> Result<Option<ApiAccess>, FileError> {
        let cas = ReplacedCas::read(&self.kubelet_dir)?.filter_token(&self.ca_certificate(), trusted);
        Ok((!cas.is_empty()).then(|| ApiAccess { ca: Arc::new(STANDARD.encode(cas).into()), ..self }))
    }

    /// Records that the CAs of this `ApiAccess` replace the CAs in `before`, which the node trusted earlier.
    pub(super) fn note_replaced(&self, before: &[u8]) -> Result<(), FileError> {
        ReplacedCas::note_change(&self.kubelet_dir, before, &self.ca_certificate())
    }

    /// Builds an `ApiAccess` for the cluster of the kubeconfig's current context. Without such a context, the first cluster is used.
    fn of(path: &Path, kubeconfig: Kubeconfig, kubelet_dir: &Path) -> Result<ApiAccess, AccessError> {
        let incomplete = || AccessError::Incomplete { path: path.to_owned() };
        let context =
            kubeconfig.contexts.iter().find(|named| Some(&named.name) == kubeconfig.current_context.as_ref());
        let name = context.and_then(|named| named.context.as_ref()).map(|context| &context.cluster);
        let named = kubeconfig.clusters.iter().find(|named| name.is_none_or(|name| *name == named.name));
        let cluster = named.and_then(|named| named.cluster.clone()).ok_or_else(incomplete)?;
        let ca = match (cluster.certificate_authority_data, cluster.certificate_authority) {
            (Some(data), _) => data,
            (None, Some(file)) => {
                STANDARD.encode(fs::read(&file).map_err(FileError::on("read", file.as_ref()))?)
            }
            (None, None) => return Err(incomplete()),
        };
        Ok(ApiAccess {
            server: cluster.server.ok_or_else(incomplete)?,
            server_name: Arc::new(cluster.tls_server_name.map(OnceLock::from).unwrap_or_default()),
            ca: Arc::new(ca.into()),
            bootstrap: Some(kubeconfig),
            bootstrap_file: None,
            kubelet_dir: kubelet_dir.to_owned(),
            replaced: None,
        })
    }

    /// True if `self` and `other` trust a common CA. During a CA rotation, a kubeconfig has both the old and the new CA.
    pub(super) fn shares_a_ca_with(&self, other: &ApiAccess) -> bool {
        let own = self.ca_certificate();
        let others = other.ca_certificate();
        own == others || !certificates::all_in(&own).is_disjoint(&certificates::all_in(&others))
    }

    /// Makes this value and all its clones trust these CAs, from now on and after a restart. A node that is also a controller uses
    /// the controller's CAs instead.
    pub(super) async fn trust(&self, cas: &[u8], server: &str, paths: &Paths) -> Result<(), AccessError> {
        let new = match &self.bootstrap_file {
            Some(file) => ApiAccess::of(file, read(file)?, &self.kubelet_dir)?,
            None => {
                let cas = ReplacedCas::read(&self.kubelet_dir)?.filter_published(cas, &self.ca_certificate());
                ApiAccess { ca: Arc::new(STANDARD.encode(cas).into()), ..self.clone() }
            }
        };
        if new.ca_certificate().trim_ascii() != self.ca_certificate().trim_ascii() {
            new.client(server)
                .await?
                .list_core_api_versions()
                .await
                .map_err(|error| AccessError::Client(Box::new(error)))?;
            new.note_replaced(&self.ca_certificate())?;
            new.joined(paths).await?;
            self.encoded_ca().clone_from(&new.encoded_ca());
        }
        Ok(())
    }

    /// Returns this node to the state of not having joined. `kubelet.conf`, which records the join, is removed first, so that a
    /// crash never leaves a node that counts as joined but has no certificate.
    pub(super) fn forget_certificates(&self, paths: &Paths) -> Result<(), FileError> {
        remove(&paths.kubelet_kubeconfig())?;
        remove(&self.certificate())?;
        remove(&certificates::serving_file(&self.kubelet_dir))
    }

    fn certificate(&self) -> PathBuf {
        client_file(&self.kubelet_dir)
    }

    /// URL of the server that the node was given.
    pub fn server(&self) -> &str {
        &self.server
    }

    /// `host:port` of the server that the node was given.
    pub fn server_address(&self) -> String {
        let authority = self.server.trim_start_matches("https://").split('/').next().unwrap_or_default();
        let has_port = authority.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        if has_port { authority.to_owned() } else { format!("{authority}:443") }
    }

    /// Returns a copy that sends the server's DNS name as the TLS server name. `None` if a name is set already, the server is
    /// given by its IP address, or this is a controller's node.
    pub(super) fn with_server_name(&self) -> Option<ApiAccess> {
        let host = self.server_address().rsplit_once(':')?.0.to_owned();
        let is_name = !host.starts_with('[') && host.parse::<std::net::IpAddr>().is_err();
        (is_name && self.server_name.get().is_none() && self.bootstrap_file.is_none())
            .then(|| ApiAccess { server_name: Arc::new(host.into()), ..self.clone() })
    }

    /// Makes this `ApiAccess` and all its clones send the same TLS server name as `other`.
    pub(super) fn take_server_name(&self, other: &ApiAccess) {
        if let Some(name) = other.server_name.get() {
            self.server_name.get_or_init(|| name.clone());
        }
    }

    /// False for a node that needs a token or a controller's credentials to request its certificate.
    pub fn has_joined(&self) -> bool {
        self.bootstrap.is_none()
    }

    pub(super) fn has_certificate(&self) -> bool {
        Certificate::read(&self.certificate()).is_some_and(|found| Some(found) != self.replaced)
    }

    /// Writes the files that the kubelet is started with. They tell it to connect to `server`.
    pub fn write_for_kubelet(&self, paths: &Paths, server: &str) -> Result<KubeletFiles, AccessError> {
        files::ensure_directory(&paths.kubelet_run_dir(), Access::new(DIRECTORY_MODE))?;
        let serving = certificates::serving_file(&self.kubelet_dir);
        if Certificate::read(&serving).is_none() || certificates::is_premature(&serving) {
            // The kubelet does not start if a power cut has left this file empty. It also keeps using a certificate that was issued
            // while the clock was ahead. If the file is missing, the kubelet requests a new certificate.
            remove(&serving)?;
        }
        let kubeconfig = paths.kubelet_kubeconfig_in_use();
        let bootstrap = bootstrap_copy(paths);
        match self.has_certificate() {
            true => write(&kubeconfig, &self.with_certificate(server))?,
            // The kubelet writes its kubeconfig itself when it requests a certificate.
            false => remove(&kubeconfig)?,
        }
        let Some(mut credentials) = self.bootstrap.clone().filter(|_| self.bootstrap_file.is_none()) else {
            remove(&bootstrap)?;
            return Ok(KubeletFiles { kubeconfig, bootstrap: self.bootstrap_file.clone() });
        };
        self.set_server(&mut credentials, server);
        write(&bootstrap, &credentials)?;
        Ok(KubeletFiles { kubeconfig, bootstrap: Some(bootstrap) })
    }

    /// Waits until the cluster has issued a certificate, and records that this node has joined.
    pub async fn joined(&self, paths: &Paths) -> Result<(), AccessError> {
        let waits = !self.has_certificate();
        while !self.has_certificate() {
            tokio::time::sleep(LOOK_EVERY).await;
        }
        if waits {
            tracing::info!("this node has joined the cluster");
        }
        // The kubelet does not sync the certificate to disk, and from here on the node can't request another certificate.
        files::sync(&self.certificate())?;
        write(&paths.kubelet_kubeconfig(), &self.with_certificate(&self.server))?;
        // Remove the bootstrap kubeconfig, whose token is no longer needed.
        Ok(remove(&bootstrap_copy(paths))?)
    }

    /// Returns a client for k0s itself, which connects to `server`. The client uses the node's own certificate as soon as the
    /// certificate exists, because a token can expire.
    pub async fn client(&self, server: &str) -> Result<kube::Client, AccessError> {
        client(self.config(server).await?)
    }

    /// Like [`ApiAccess::client`], but the client shares one connection with the other clients of this node.
    pub(super) async fn shared_client(&self, server: &str) -> Result<kube::Client, AccessError> {
        kube_client::build_shared(&self.config(server).await?)
            .map_err(|error| AccessError::Client(Box::new(error)))
    }

    /// Returns a client for the controller at `host:port`. The client verifies the server's certificate against the name that the
    /// kubelet expects when it connects through loopback.
    pub(super) async fn direct_client(&self, address: &str) -> Result<kube::Client, AccessError> {
        let mut config = self.config(&format!("https://{address}")).await?;
        config.tls_server_name.get_or_insert_with(|| "127.0.0.1".to_owned());
        client(config)
    }

    async fn config(&self, server: &str) -> Result<kube::Config, AccessError> {
        let mut kubeconfig = match (&self.bootstrap_file, &self.bootstrap) {
            (Some(file), _) => read(file)?,
            (None, Some(token)) if !self.has_certificate() => token.clone(),
            _ => self.with_certificate(server),
        };
        self.set_server(&mut kubeconfig, server);
        api_client::config(kubeconfig).await.map_err(|error| unusable(&self.certificate(), error))
    }

    fn set_server(&self, kubeconfig: &mut Kubeconfig, server: &str) {
        for cluster in kubeconfig.clusters.iter_mut().filter_map(|named| named.cluster.as_mut()) {
            cluster.server = Some(server.to_owned());
            cluster.tls_server_name = self.server_name.get().cloned();
            // A token may have CAs that this worker must not trust.
            if self.bootstrap_file.is_none() {
                cluster.certificate_authority = None;
                cluster.certificate_authority_data = Some(self.encoded_ca().clone());
            }
        }
    }

    fn with_certificate(&self, server: &str) -> Kubeconfig {
        let certificate = Some(self.certificate().display().to_string());
        let cluster = Cluster {
            server: Some(server.to_owned()),
            tls_server_name: self.server_name.get().cloned(),
            certificate_authority_data: Some(self.encoded_ca().clone()),
            ..Cluster::default()
        };
        let user = AuthInfo {
            client_certificate: certificate.clone(),
            client_key: certificate,
            ..AuthInfo::default()
        };
        let context =
            Context { cluster: CLUSTER.to_owned(), user: Some(USER.to_owned()), ..Context::default() };
        Kubeconfig {
            api_version: Some("v1".to_owned()),
            kind: Some("Config".to_owned()),
            clusters: vec![NamedCluster {
                name: CLUSTER.to_owned(),
                cluster: Some(cluster),
                ..NamedCluster::default()
            }],
            contexts: vec![NamedContext {
                name: CONTEXT.to_owned(),
                context: Some(context),
                ..NamedContext::default()
            }],
            auth_infos: vec![NamedAuthInfo {
                name: USER.to_owned(),
                auth_info: Some(user),
                ..NamedAuthInfo::default()
            }],
            current_context: Some(CONTEXT.to_owned()),
            ..Kubeconfig::default()
        }
    }

    /// PEM text of the CA, which also signs the certificates of the kubelet's clients.
    pub fn ca_certificate(&self) -> Vec<u8> {
        STANDARD.decode(&*self.encoded_ca()).unwrap_or_default()
    }

    fn encoded_ca(&self) -> MutexGuard<'_, String> {
        self.ca.lock().expect("no holder of the CA panics")
    }
}

/// The error for a token from which [`ApiAccess::without_replaced_cas`] has removed every CA.
pub(super) fn replaced_ca() -> AccessError {
    AccessError::Stale {
        reason: "the join token has a CA that this node's cluster has replaced, or a CA that is older than the node's CA".to_owned(),
        remedy: "use a new token; if the cluster was restored from a backup with that CA, run `k0s certificate accept-ca --token-file FILE`, \
                 and restart k0s"
            .to_owned(),
    }
}

fn client(config: kube::Config) -> Result<kube::Client, AccessError> {
    api_client::client(config).map_err(|error| AccessError::Client(Box::new(error)))
}

fn bootstrap_copy(paths: &Paths) -> PathBuf {
    paths.kubelet_run_dir().join("bootstrap.conf")
}

fn read(path: &Path) -> Result<Kubeconfig, AccessError> {
    Kubeconfig::read_from(path).map_err(|error| unusable(path, error))
}

fn unusable(path: &Path, error: KubeconfigError) -> AccessError {
    AccessError::Kubeconfig { path: path.to_owned(), source: Box::new(error) }
}

fn write(path: &Path, kubeconfig: &Kubeconfig) -> Result<(), FileError> {
    files::ensure(path, yaml(kubeconfig).as_bytes(), Access::new(SECRET_MODE))
}

fn remove(path: &Path) -> Result<(), FileError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(FileError::on("remove", path)(error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::join_token::{BootstrapToken, Role};
    use crate::host::paths::PathChoices;

    fn token(server: &str) -> JoinToken {
        JoinToken {
            role: Role::Worker,
            server: server.to_owned(),
            ca_certificate: "CA".to_owned(),
            bootstrap: BootstrapToken::parse("abcdef.0123456789abcdef").unwrap(),
        }
    }

    #[tokio::test]
    async fn a_token_is_needed_until_the_cluster_has_issued_a_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let choices = PathChoices { data_dir: Some(dir.path().to_owned()), ..Default::default() };
        let paths = Paths::resolve(choices, false).unwrap();
        fs::create_dir(&paths.run_dir).unwrap();
        let kubelet_dir = paths.kubelet_dir();
        let find = |token| ApiAccess::find(&paths, &kubelet_dir, &Join::Cluster(token));
        assert!(matches!(find(None), Err(AccessError::NoCredentials)));

        let access = find(Some(token("https://192.0.2.1:6443"))).unwrap();
        assert_eq!(access.server_address(), "192.0.2.1:6443");
        let files = access.write_for_kubelet(&paths, "https://127.0.0.1:7443").unwrap();
        assert!(!files.kubeconfig.exists());
        let bootstrap = fs::read_to_string(files.bootstrap.unwrap()).unwrap();
        assert!(
            bootstrap.contains("https://127.0.0.1:7443") && bootstrap.contains("abcdef.0123456789abcdef")
        );
        assert!(matches!(find(None), Err(AccessError::NoCredentials)), "it has not joined yet");

        // Write the certificate, as the kubelet would.
        certificates::tests::write(&certificates::client_file(&kubelet_dir), "box");
        access.joined(&paths).await.unwrap();
        assert!(!bootstrap_copy(&paths).exists(), "the token is not kept");
        let access = find(None).unwrap();
        assert_eq!(access.server_address(), "192.0.2.1:6443");
        let files = access.write_for_kubelet(&paths, "https://127.0.0.1:7443").unwrap();
        assert_eq!(files.bootstrap, None);
        assert!(fs::read_to_string(files.kubeconfig).unwrap().contains("kubelet-client-current.pem"));
    }

    #[test]
    fn server_without_a_port_gets_the_https_port() {
        let access = |server: &str| ApiAccess {
            server_name: Arc::default(),
            server: server.to_owned(),
            ca: Arc::new(String::new().into()),
            bootstrap: None,
            bootstrap_file: None,
            kubelet_dir: PathBuf::new(),
            replaced: None,
        };
        assert_eq!(access("https://api.example.com/").server_address(), "api.example.com:443");
        assert_eq!(access("https://[fd00::1]:6443").server_address(), "[fd00::1]:6443");
    }

    #[test]
    fn a_prepared_kubeconfig_may_have_several_clusters_and_its_ca_in_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let choices = PathChoices { data_dir: Some(dir.path().to_owned()), ..Default::default() };
        let paths = Paths::resolve(choices, false).unwrap();
        let kubeconfig = "current-context: x\ncontexts: [{name: x, context: {cluster: b, user: u}}]\nclusters:\n\
                          - {name: a, cluster: {server: 'https://a'}}\n\
                          - {name: b, cluster: {server: 'https://b', certificate-authority: ca.crt}}\n";
        fs::write(dir.path().join(PREPARED), kubeconfig).unwrap();
        fs::write(dir.path().join("ca.crt"), "CA").unwrap();
        let access = ApiAccess::find(&paths, &paths.kubelet_dir(), &Join::Cluster(None)).unwrap();
        assert_eq!((access.server(), access.ca_certificate()), ("https://b", b"CA".to_vec()));
    }
}
