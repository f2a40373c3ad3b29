//! Credentials of a worker for the cluster's API: the kubelet's own certificate, or ones that may request it.
//!
//! ```text
//! join token, <data>/kubelet-bootstrap.conf, or the admin.conf of a controller on this machine
//!      └─► the kubelet requests a certificate (TLS bootstrap), and renews it from then on
//!               └─► <data>/kubelet.conf: this node has joined; a token is not needed any more
//! ```
//! Invariant: `<data>/kubelet.conf` exists only after the cluster has issued a certificate, so a failed join is tried again. Files
//! in the run directory are copies for the kubelet, which name the address that it shall connect to.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kube::config::{AuthInfo, Cluster, Context, KubeConfigOptions, Kubeconfig, KubeconfigError};
use kube::config::{NamedAuthInfo, NamedCluster, NamedContext};

use crate::host::files::{self, Access, FileError};
use crate::host::join_token::JoinToken;
use crate::host::kubeconfig::yaml;
use crate::host::paths::Paths;

const SECRET_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o755;
/// The names that the kubelet uses in the kubeconfig it writes.
const CLUSTER: &str = "default-cluster";
const CONTEXT: &str = "default-context";
const USER: &str = "default-auth";
/// The kubelet keeps its newest certificate under this name, with the key.
const CERTIFICATE: &str = "kubelet-client-current.pem";
/// Interval of looking for a certificate that the cluster may issue at any time.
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
    #[error("cannot connect to the cluster")]
    Client(#[source] Box<kube::Error>),
}

/// Source of the first credentials.
#[derive(Debug, Clone)]
pub enum Join {
    /// A worker of its own. The token is needed once.
    Cluster(Option<JoinToken>),
    /// The worker of a controller on this machine, which has the administrator's kubeconfig.
    Controller { admin_kubeconfig: PathBuf },
}

/// Access to the API of one cluster.
#[derive(Debug, Clone)]
pub struct ApiAccess {
    /// URL that the node was given.
    server: String,
    /// Base64 of the PEM text, as kubeconfigs have it.
    ca: String,
    /// May request a certificate. `None` once the node has joined.
    bootstrap: Option<Kubeconfig>,
    /// File with these credentials that stays where it is, as a controller's `admin.conf` does. k0s renews the certificate in it.
    bootstrap_file: Option<PathBuf>,
    /// Certificate and key of the kubelet.
    certificate: PathBuf,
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
    /// If there are none, or a file with them cannot be used.
    pub fn find(paths: &Paths, kubelet_dir: &Path, join: &Join) -> Result<ApiAccess, AccessError> {
        let certificate = certificate_dir(kubelet_dir).join(CERTIFICATE);
        let joined = paths.kubelet_kubeconfig();
        let prepared = paths.data_dir.join("kubelet-bootstrap.conf");
        let (path, kubeconfig, may_request) = match join {
            Join::Controller { admin_kubeconfig } => {
                (admin_kubeconfig.clone(), read(admin_kubeconfig)?, true)
            }
            Join::Cluster(_) if joined.exists() => (joined.clone(), read(&joined)?, false),
            Join::Cluster(_) if prepared.exists() => (prepared.clone(), read(&prepared)?, true),
            Join::Cluster(Some(token)) => {
                let path = PathBuf::from("the join token");
                let kubeconfig = Kubeconfig::from_yaml(&token.to_kubeconfig());
                (path.clone(), kubeconfig.map_err(|error| unusable(&path, error))?, true)
            }
            Join::Cluster(None) => return Err(AccessError::NoCredentials),
        };
        let cluster = kubeconfig.clusters.first().and_then(|named| named.cluster.as_ref());
        let part = |part: fn(&Cluster) -> &Option<String>| cluster.and_then(|cluster| part(cluster).clone());
        let server = part(|cluster| &cluster.server);
        let ca = part(|cluster| &cluster.certificate_authority_data);
        let (Some(server), Some(ca)) = (server, ca) else { return Err(AccessError::Incomplete { path }) };
        let mut access = ApiAccess {
            server,
            ca,
            bootstrap: may_request.then_some(kubeconfig),
            bootstrap_file: None,
            certificate,
        };
        if let Join::Controller { admin_kubeconfig } = join {
            access.bootstrap_file = Some(admin_kubeconfig.clone());
            access.forget_certificate_of_another_cluster(&joined)?;
        } else if !access.has_joined() {
            // The certificate of an earlier time in this cluster or another one, which need not accept it any more.
            remove(&access.certificate)?;
        }
        Ok(access)
    }

    /// A controller whose `pki` was made anew has another CA, which does not accept the old certificate.
    fn forget_certificate_of_another_cluster(&self, joined: &Path) -> Result<(), AccessError> {
        let is_of_this_cluster = |kubeconfig: &Kubeconfig| {
            let mut clusters = kubeconfig.clusters.iter().filter_map(|named| named.cluster.as_ref());
            clusters.all(|cluster| cluster.certificate_authority_data.as_ref() == Some(&self.ca))
        };
        if !joined.exists() || is_of_this_cluster(&read(joined)?) {
            return Ok(());
        }
        tracing::warn!("the cluster's CA has changed: this node requests a new certificate");
        remove(&self.certificate)?;
        Ok(remove(joined)?)
    }

    /// URL of the server that the node was given.
    pub fn server(&self) -> &str {
        &self.server
    }

    /// `host:port` of that server.
    pub fn server_address(&self) -> String {
        let authority = self.server.trim_start_matches("https://").split('/').next().unwrap_or_default();
        let has_port = authority.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        if has_port { authority.to_owned() } else { format!("{authority}:443") }
    }

    /// False for a node that needs a token or a controller's credentials to request its certificate.
    pub fn has_joined(&self) -> bool {
        self.bootstrap.is_none()
    }

    fn has_certificate(&self) -> bool {
        self.certificate.exists()
    }

    /// Writes the files that the kubelet is started with. It connects to `server`.
    pub fn write_for_kubelet(&self, paths: &Paths, server: &str) -> Result<KubeletFiles, AccessError> {
        files::ensure_directory(&paths.kubelet_run_dir(), Access::new(DIRECTORY_MODE))?;
        let kubeconfig = paths.kubelet_kubeconfig_in_use();
        let bootstrap = bootstrap_copy(paths);
        match self.has_certificate() {
            true => write(&kubeconfig, &self.with_certificate(server))?,
            // The kubelet writes it when it requests a certificate.
            false => remove(&kubeconfig)?,
        }
        let Some(mut credentials) = self.bootstrap.clone().filter(|_| self.bootstrap_file.is_none()) else {
            remove(&bootstrap)?;
            return Ok(KubeletFiles { kubeconfig, bootstrap: self.bootstrap_file.clone() });
        };
        set_server(&mut credentials, server);
        write(&bootstrap, &credentials)?;
        Ok(KubeletFiles { kubeconfig, bootstrap: Some(bootstrap) })
    }

    /// Waits until the cluster has issued a certificate, and records that this node has joined.
    pub async fn joined(&self, paths: &Paths) -> Result<(), AccessError> {
        let mut waits = false;
        while !self.has_certificate() {
            if !waits {
                tracing::info!("waiting for the cluster to issue this node's certificate");
                waits = true;
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        if waits {
            tracing::info!("this node has joined the cluster");
        }
        // The kubelet does not sync it, and from here on the node can't request another one.
        files::sync(&self.certificate)?;
        write(&paths.kubelet_kubeconfig(), &self.with_certificate(&self.server))?;
        // The token in it has done its work.
        Ok(remove(&bootstrap_copy(paths))?)
    }

    /// Client of k0s itself, which connects to `server`. It uses the node's own certificate as soon as there is one, because a token
    /// can expire.
    pub async fn client(&self, server: &str) -> Result<kube::Client, AccessError> {
        let mut kubeconfig = match (&self.bootstrap_file, &self.bootstrap) {
            (Some(file), _) => read(file)?,
            (None, Some(token)) if !self.has_certificate() => token.clone(),
            _ => self.with_certificate(server),
        };
        set_server(&mut kubeconfig, server);
        let config = kube::Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await;
        let config = config.map_err(|error| unusable(&self.certificate, error))?;
        kube::Client::try_from(config).map_err(|error| AccessError::Client(Box::new(error)))
    }

    fn with_certificate(&self, server: &str) -> Kubeconfig {
        let certificate = Some(self.certificate.display().to_string());
        let cluster = Cluster {
            server: Some(server.to_owned()),
            certificate_authority_data: Some(self.ca.clone()),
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
        use base64::Engine;
        base64::engine::general_purpose::STANDARD.decode(&self.ca).unwrap_or_default()
    }
}

fn bootstrap_copy(paths: &Paths) -> PathBuf {
    paths.kubelet_run_dir().join("bootstrap.conf")
}

/// Directory of the kubelet's certificates.
pub fn certificate_dir(kubelet_dir: &Path) -> PathBuf {
    kubelet_dir.join("pki")
}

fn set_server(kubeconfig: &mut Kubeconfig, server: &str) {
    for cluster in kubeconfig.clusters.iter_mut().filter_map(|named| named.cluster.as_mut()) {
        cluster.server = Some(server.to_owned());
    }
}

fn read(path: &Path) -> Result<Kubeconfig, AccessError> {
    let text = fs::read_to_string(path).map_err(FileError::on("read", path))?;
    Kubeconfig::from_yaml(&text).map_err(|error| unusable(path, error))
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

        // As the kubelet does.
        fs::create_dir_all(certificate_dir(&kubelet_dir)).unwrap();
        fs::write(certificate_dir(&kubelet_dir).join(CERTIFICATE), "").unwrap();
        access.joined(&paths).await.unwrap();
        assert!(!bootstrap_copy(&paths).exists(), "the token is not kept");
        let access = find(None).unwrap();
        assert_eq!(access.server_address(), "192.0.2.1:6443");
        let files = access.write_for_kubelet(&paths, "https://127.0.0.1:7443").unwrap();
        assert_eq!(files.bootstrap, None);
        assert!(fs::read_to_string(files.kubeconfig).unwrap().contains(CERTIFICATE));
    }

    #[test]
    fn port_of_a_server_without_one_is_that_of_https() {
        let access = |server: &str| ApiAccess {
            server: server.to_owned(),
            ca: String::new(),
            bootstrap: None,
            bootstrap_file: None,
            certificate: PathBuf::new(),
        };
        assert_eq!(access("https://api.example.com/").server_address(), "api.example.com:443");
        assert_eq!(access("https://[fd00::1]:6443").server_address(), "[fd00::1]:6443");
    }
}
