//! Connects a node with its cluster: chooses its credentials, opens the port that leads to the controllers, and gets the worker profile.
//!
//! `identity` decides when stored credentials are replaced, and `bootstrap` stores them.
//!
//! Invariant: a server that this node cannot verify never makes the node return to an older CA or to its token. At most, the node
//! then tries a join token with a newer CA, if the operator has put such a token on the node.

use std::time::Duration;

use kube::Client;
use time::OffsetDateTime;
use tokio::time::Instant;

use super::api_client::Failure;
use super::bootstrap::{AccessError, ApiAccess, Join, replaced_ca};
use super::certificates::{self, Certificate};
use super::controller_ports::ControllerPorts;
use super::identity::Stale;
use super::profile::{NodeProfile, ProfileError, Source};
use super::replaced_cas::has_another_ca;
use super::{Config, WorkerError, server_name};
use crate::host::join_token::KNOWN_WITHIN;
use crate::status::problems::{Reporter, Severity};

/// How long to wait for the cluster to reject the stored credentials. Without an answer, the node keeps using them.
const REJECTED_WITHIN: Duration = Duration::from_secs(5);

/// This node's connection to the Kubernetes API.
pub(super) struct Connection {
    pub access: ApiAccess,
    /// URL for the kubelet and for k0s itself.
    pub server: String,
    /// Set while a worker that joins again still has its old certificate.
    rejoin: Option<Rejoin>,
}

struct Rejoin {
    reason: Stale,
    /// The CAs that the worker has trusted so far.
    trusted: Vec<u8>,
}

impl Connection {
    pub async fn open(
        config: &Config,
        source: &Source,
        controllers: &mut ControllerPorts,
    ) -> Result<Connection, WorkerError> {
        let paths = &config.paths;
        let kubelet_dir = &config.kubelet.root_dir;
        let access = ApiAccess::find(paths, kubelet_dir, &config.join)?;
        let stale = Stale::of(kubelet_dir, &config.kubelet.node_name());
        let Join::Cluster(token) = &config.join else {
            if let Some(stale) = stale {
                if paths.kubelet_kubeconfig().exists() {
                    stale.log_new_certificate();
                }
                access.forget_certificates(paths)?;
            }
            // A controller's node connects directly to its own API server.
            return Ok(Connection { server: access.server().to_owned(), access, rejoin: None });
        };
        if !access.has_joined() {
            return Connection::through_port(access, None, &[], controllers).await;
        }

        let trusted = access.ca_certificate();
        let given = ApiAccess::to_join(paths, kubelet_dir, token.as_ref()).ok();
        let has_token = given.is_some();
        let offered = given.map(|given| given.without_replaced_cas(&trusted)).transpose()?.flatten();
        let is_same_cluster = offered.as_ref().is_some_and(|offered| offered.shares_a_ca_with(&access));
        // The controller that this node joined through may be gone, so also try the controller whose address is in the new token.
        let named = offered.as_ref().filter(|_| is_same_cluster).map(ApiAccess::server_address);
        let known = source.read_cache().unwrap_or_default().api_server_addresses;
        // Don't ask the cluster about an expired certificate, because the controllers may start later than this worker.
        let has_expired = Certificate::read(&certificates::client_file(kubelet_dir))
            .is_some_and(|certificate| certificate.not_after < OffsetDateTime::now_utc());
        let reason = match stale.or((has_expired && offered.is_some()).then_some(Stale::Rejected)) {
            Some(stale) => stale,
            None => {
                let stored = Connection::through_port(access, named, &known, controllers).await?;
                match &offered {
                    Some(offered) if stored.must_join_again(offered).await => Stale::Rejected,
                    Some(_) if !is_same_cluster => {
                        tracing::warn!(
                            "the join token is ignored, because it is for another cluster, not the cluster that this node has joined: \
                             to move the node to another \
                             cluster, run `k0s reset` first"
                        );
                        return Ok(stored);
                    }
                    None if has_token && stored.failure().await == Some(Failure::OtherCa) => {
                        tracing::error!("the controller has an unknown CA, and {}", replaced_ca());
                        return Ok(stored);
                    }
                    _ => return Ok(stored),
                }
            }
        };
        let offered = offered.ok_or_else(|| if has_token { replaced_ca() } else { refusal(&reason) })?;
        let known = if is_same_cluster { known.as_slice() } else { &[] };
        let connection = Connection::through_port(offered, None, known, controllers).await?;
        Ok(Connection { rejoin: Some(Rejoin { reason, trusted }), ..connection })
    }

    async fn through_port(
        access: ApiAccess,
        named: Option<String>,
        known: &[String],
        controllers: &mut ControllerPorts,
    ) -> Result<Connection, WorkerError> {
        let given = std::iter::once(access.server_address()).chain(named).collect();
        *controllers = ControllerPorts::of_worker(given, known);
        let port = controllers.open_for_kubelet().await?;
        Ok(Connection { access, server: format!("https://127.0.0.1:{port}"), rejoin: None })
    }

    /// True if these stored credentials fail in a way that joining with `offered` can fix.
    async fn must_join_again(&self, offered: &ApiAccess) -> bool {
        let is_fixable = match self.failure().await {
            Some(Failure::Unauthorized) => true,
            Some(Failure::OtherCa) => {
                has_another_ca(&offered.ca_certificate(), &self.access.ca_certificate())
            }
            _ => false,
        };
        is_fixable && server_name::needed(&self.access).await.is_none()
    }

    /// The failure of a request with these credentials. `None` if it succeeds or gets no answer.
    async fn failure(&self) -> Option<Failure> {
        let client = self.client().await.ok()?;
        let answer = tokio::time::timeout(REJECTED_WITHIN, client.list_core_api_versions()).await;
        Some(Failure::of(&answer.ok()?.err()?))
    }

    pub async fn client(&self) -> Result<Client, AccessError> {
        self.access.shared_client(&self.server).await
    }

    /// Gets the worker profile. If the worker is joining again, success proves that its token is valid, so its old certificates
    /// are deleted.
    pub async fn profile(&mut self, source: &Source) -> Result<NodeProfile, WorkerError> {
        loop {
            tokio::select! {
                named = server_name::until_needed(&self.access) => self.access.take_server_name(&named),
                profile = self.prove(source) => return profile.inspect(|_| self.rejoin = None),
            }
        }
    }

    async fn prove(&self, source: &Source) -> Result<NodeProfile, WorkerError> {
        let client = self.client().await?;
        let Some(Rejoin { reason, trusted }) = &self.rejoin else {
            return Ok(self.load(source, &client).await?);
        };
        let profile = match source.load_or(&client, None).await {
            Err(ProfileError::Unauthorized { .. }) => return Err(refusal(reason).into()),
            loaded => loaded?,
        };
        reason.log_new_certificate();
        self.access.note_replaced(trusted)?;
        self.access.forget_certificates(&source.paths)?;
        Ok(profile)
    }

    /// Loads the profile. A new worker retries for a while if the cluster does not know its token yet.
    async fn load(&self, source: &Source, client: &Client) -> Result<NodeProfile, ProfileError> {
        let problem = Reporter::new("node");
        let mut first_refusal = None;
        loop {
            match source.load_or(client, source.read_cache()).await {
                Err(error @ ProfileError::Unauthorized { .. })
                    if !self.access.has_joined()
                        && first_refusal.get_or_insert_with(Instant::now).elapsed() < KNOWN_WITHIN =>
                {
                    problem.report(
                        Severity::NotReady,
                        format!("{error} (this is temporary if the token is pre-shared and its Secret is still being created)"),
                        "",
                    );
                }
                loaded => return loaded,
            }
        }
    }
}

fn refusal(stale: &Stale) -> AccessError {
    AccessError::Stale { reason: stale.to_string(), remedy: stale.remedy() }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::net::Ipv4Addr;

    use tokio::net::{TcpListener, TcpStream};

    use super::super::iptables::ModeChoice;
    use super::super::kubelet::KubeletOptions;
    use super::*;
    use crate::host::join_token::{BootstrapToken, JoinToken, Role};
    use crate::host::paths::{PathChoices, Paths};

    /// Test setup: a worker that joined through a controller that is now gone, and a listener that simulates the remaining controller.
    struct Joined {
        config: Config,
        source: Source,
        other: TcpListener,
        _dir: tempfile::TempDir,
    }

    impl Joined {
        async fn new() -> Joined {
            let dir = tempfile::tempdir().unwrap();
            let choices = PathChoices { data_dir: Some(dir.path().to_owned()), ..Default::default() };
            let paths = Paths::resolve(choices, false).unwrap();
            let kubeconfig = "clusters: [{name: c, cluster: {server: 'https://127.0.0.1:1', certificate-authority-data: Q0E=}}]";
            fs::write(paths.kubelet_kubeconfig(), kubeconfig).unwrap();
            let kubelet = KubeletOptions { root_dir: paths.kubelet_dir(), ..Default::default() };
            certificates::tests::write(&certificates::client_file(&kubelet.root_dir), &kubelet.node_name());
            let config = Config {
                join: Join::Cluster(None),
                kubelet,
                profile: "default".into(),
                kubernetes_minor: "1.37".into(),
                k0s_number: None,
                has_selinux: false,
                own_runtime: None,
                pause_image: String::new(),
                iptables_mode: ModeChoice::Auto,
                containerd_log_level: String::new(),
                environment: Vec::new(),
                paths,
            };
            Joined {
                source: config.profile_source(),
                config,
                other: TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap(),
                _dir: dir,
            }
        }

        fn give_token(&mut self) {
            self.config.join = Join::Cluster(Some(JoinToken {
                role: Role::Worker,
                server: format!("https://{}", self.other.local_addr().unwrap()),
                ca_certificate: "CA".to_owned(),
                bootstrap: BootstrapToken::parse("abcdef.0123456789abcdef").unwrap(),
            }));
        }

        async fn reaches_the_other_controller(&self) -> Connection {
            let mut ports = ControllerPorts::default();
            let connection = Connection::open(&self.config, &self.source, &mut ports).await.unwrap();
            let _client = TcpStream::connect(connection.server.trim_start_matches("https://")).await.unwrap();
            self.other.accept().await.unwrap();
            connection
        }
    }

    #[tokio::test]
    async fn a_restarted_worker_reaches_another_controller_than_the_one_it_joined_through() {
        let joined = Joined::new().await;
        let known = joined.other.local_addr().unwrap();
        let profile =
            format!("name: worker-config-default-1.37\nprofile: {{apiServerAddresses: ['{known}']}}\n");
        fs::write(joined.config.paths.profile_cache(), profile).unwrap();
        joined.reaches_the_other_controller().await;
    }

    #[tokio::test]
    async fn a_new_token_leads_a_worker_to_controllers_with_new_addresses() {
        let mut joined = Joined::new().await;
        joined.give_token();
        assert!(joined.reaches_the_other_controller().await.access.has_joined());
    }

    #[tokio::test]
    async fn a_renamed_worker_needs_a_token_and_keeps_its_certificate_until_that_is_accepted() {
        let mut joined = Joined::new().await;
        joined.config.kubelet.extra_args.insert("hostname-override".into(), "renamed".into());
        let refused = Connection::open(&joined.config, &joined.source, &mut ControllerPorts::default()).await;
        let error = refused.err().unwrap().to_string();
        assert!(error.contains("host name has changed") && error.contains("To join as renamed"), "{error}");
        joined.give_token();
        assert!(!joined.reaches_the_other_controller().await.access.has_joined());
        assert!(certificates::client_file(&joined.config.kubelet.root_dir).exists());
    }
}
