//! The certificates of this node's components and of users, and the kubeconfigs that embed them.
//!
//! Invariant: every certificate is issued anew at each start, and again when a third of its life is left. A renewal keeps the
//! private key, so replacing one file is enough and a component that reloads its files never sees a pair that does not match.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use time::OffsetDateTime;
use worker::host::files::{self, Access};
use worker::host::kubeconfig::Kubeconfig;

use super::authorities::{self, Signers};
use super::certificate::{self, Authority, BACKDATED, CertifiedKey, LeafSpec, Subject};
use super::journal::Journal;
use super::names::Name;
use super::succession::Key;
use super::{CERTIFICATE_MODE, PairFiles, PairOwners, PkiError, Request, SECRET_MODE, read};
use crate::os::accounts::Account;

/// If a full disk prevents the replacement of the old certificates, k0s assumes that they stay valid for this long.
const KEPT_FOR: Duration = Duration::from_secs(6 * 3600);

/// Names and addresses in a certificate.
#[derive(Clone, Copy)]
enum Names {
    None,
    ApiServer,
    /// This member's address, which is also the common name.
    Peer,
}

struct Leaf {
    name: &'static str,
    signer: Key,
    common_name: &'static str,
    organization: &'static str,
    names: Names,
    owner: Account,
    /// The kubeconfig that embeds this certificate.
    kubeconfig: Option<&'static str>,
}

const LEAVES: [Leaf; 9] = [
    Leaf {
        name: "front-proxy-client",
        signer: Key::FrontProxy,
        common_name: "front-proxy-client",
        organization: "front-proxy-client",
        names: Names::None,
        owner: Account::KubeApiserver,
        kubeconfig: None,
    },
    Leaf {
        name: "apiserver-kubelet-client",
        signer: Key::Cluster,
        common_name: "apiserver-kubelet-client",
        organization: "system:masters",
        names: Names::None,
        owner: Account::KubeApiserver,
        kubeconfig: None,
    },
    Leaf {
        name: "server",
        signer: Key::Cluster,
        common_name: "kubernetes",
        organization: "kubernetes",
        names: Names::ApiServer,
        owner: Account::KubeApiserver,
        kubeconfig: None,
    },
    Leaf {
        name: "admin",
        signer: Key::Cluster,
        common_name: "kubernetes-admin",
        organization: "system:masters",
        names: Names::None,
        owner: Account::Root,
        kubeconfig: Some("admin.conf"),
    },
    Leaf {
        name: "ccm",
        signer: Key::Cluster,
        common_name: "system:kube-controller-manager",
        organization: "system:kube-controller-manager",
        names: Names::None,
        owner: Account::KubeApiserver,
        kubeconfig: Some("ccm.conf"),
    },
    Leaf {
        name: "scheduler",
        signer: Key::Cluster,
        common_name: "system:kube-scheduler",
        organization: "system:kube-scheduler",
        names: Names::None,
        owner: Account::KubeScheduler,
        kubeconfig: Some("scheduler.conf"),
    },
    Leaf {
        name: JOIN_API,
        signer: Key::Cluster,
        common_name: "k0s-api",
        organization: "kubernetes",
        names: Names::ApiServer,
        owner: Account::Root,
        kubeconfig: None,
    },
    Leaf {
        name: "etcd/peer",
        signer: Key::Datastore,
        common_name: "",
        organization: "etcd-peer",
        names: Names::Peer,
        owner: Account::Root,
        kubeconfig: None,
    },
    // The konnectivity server also shows this certificate to the agents, because its user may not read the API server's key.
    Leaf {
        name: "konnectivity",
        signer: Key::Cluster,
        common_name: "system:konnectivity-server",
        organization: "kubernetes",
        names: Names::ApiServer,
        owner: Account::Konnectivity,
        kubeconfig: Some("konnectivity.conf"),
    },
];

/// The certificate of the join API.
pub const JOIN_API: &str = "k0s-api";

/// True if every start writes this file. The path is relative to `pki`.
pub(crate) fn is_issued_at_start(file: &Path) -> bool {
    let is_of_pair = file.extension().is_some_and(|extension| extension == "crt" || extension == "key");
    LEAVES.iter().any(|leaf| {
        is_of_pair && file.with_extension("") == Path::new(leaf.name)
            || leaf.kubeconfig.is_some_and(|name| file == Path::new(name))
    })
}

/// When the certificates were issued, and for how long.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Issued {
    at: OffsetDateTime,
    lifetime: Duration,
}

impl Issued {
    /// Returns true if the certificates have a third of their lifetime or less left, or if the clock was set back to a time before
    /// they become valid.
    pub fn are_due(&self, now: OffsetDateTime) -> bool {
        now < self.at - BACKDATED || now >= self.at + self.lifetime / 3 * 2
    }

    /// The interval between two checks of the clock. It is short, because the clock may be set at any time, for example on a
    /// machine without a clock battery.
    pub fn check_every(&self) -> Duration {
        const LONGEST: Duration = Duration::from_secs(5);
        (self.lifetime / 6).min(LONGEST)
    }
}

/// Issues every certificate of this node and writes it with its kubeconfig.
pub fn issue(
    dir: &Path,
    signers: &Signers,
    request: &Request,
    now: OffsetDateTime,
) -> Result<Issued, PkiError> {
    complete_keys(dir, request)?;
    let lifetime =
        needed(request).map(|leaf| leaf.lifetime(request)).min().expect("every node has certificates");
    let renew = |leaf: &Leaf| {
        let key = read(&PairFiles::new(dir, leaf.name).key)?.unwrap_or_default();
        write((leaf, key), dir, signers, request, now)
    };
    match needed(request).try_for_each(renew) {
        // The disk is full, so keep the old certificates. The API server must still start, or nobody could delete objects.
        Err(PkiError::File(error))
            if error.source.kind() == io::ErrorKind::StorageFull
                && needed(request).all(|leaf| PairFiles::new(dir, leaf.name).certificate.exists()) =>
        {
            tracing::warn!(
                "the disk is full, so the certificates of the last start stay in use: {error}: {}",
                error.source
            );
            Ok(Issued { at: now, lifetime: lifetime.min(KEPT_FOR) })
        }
        written => written.map(|()| Issued { at: now, lifetime }),
    }
}

/// Gives new keys to the certificates that these CAs sign. The components must restart afterwards.
pub(crate) fn replace_keys(
    dir: &Path,
    signers: &Signers,
    request: &Request,
    of: &BTreeSet<Key>,
) -> Result<(), PkiError> {
    let leaves: Vec<_> = needed(request).filter(|leaf| of.contains(&leaf.signer)).collect();
    let keys = certificate::generate_keys(leaves.len())?;
    let mut pairs = leaves.into_iter().zip(keys.iter().map(rcgen::KeyPair::serialize_pem));
    pairs.try_for_each(|pair| write(pair, dir, signers, request, OffsetDateTime::now_utc()))
}

fn write(
    (leaf, key): (&Leaf, String),
    dir: &Path,
    signers: &Signers,
    request: &Request,
    now: OffsetDateTime,
) -> Result<(), PkiError> {
    let files = PairFiles::new(dir, leaf.name);
    let mut pair = signers.of(leaf.signer).issue(&leaf.spec(request), key, now)?;
    if let Some(journal) = Journal::read(dir)? {
        pair.certificate += journal.bridge(leaf.signer);
    }
    let owners = PairOwners { key: leaf.owner, certificate: leaf.owner };
    files.write(&pair, &request.accounts, owners)?;
    if let Some(kubeconfig) = leaf.kubeconfig {
        let ca = &signers.cluster.pem.certificate;
        let text = Kubeconfig::local(&request.local_api_url, ca, &pair.certificate, &pair.key).to_string();
        let access = Access::owned_by(SECRET_MODE, request.accounts.owner(leaf.owner));
        files::ensure(&dir.join(kubeconfig), text.as_bytes(), access)?;
    }
    Ok(())
}

/// The certificates of this node.
fn needed(request: &Request) -> impl Iterator<Item = &'static Leaf> {
    LEAVES.iter().filter(|leaf| match leaf.signer {
        Key::Datastore => request.peer.is_some(),
        _ => leaf.name != JOIN_API || request.serves_join_api,
    })
}

/// Replaces keys that are missing or cannot be read.
fn complete_keys(dir: &Path, request: &Request) -> Result<(), PkiError> {
    let mut missing: Vec<PathBuf> = Vec::new();
    for leaf in needed(request) {
        let path = PairFiles::new(dir, leaf.name).key;
        if read(&path)?.is_none_or(|pem| certificate::read_key(&pem).is_err()) {
            missing.push(path);
        }
    }
    for (path, key) in missing.iter().zip(certificate::generate_keys(missing.len())?) {
        files::replace(path, key.serialize_pem().as_bytes(), Access::new(SECRET_MODE))?;
    }
    Ok(())
}

impl Signers {
    fn of(&self, signer: Key) -> &Authority {
        match signer {
            Key::Cluster => &self.cluster,
            Key::FrontProxy => &self.front_proxy,
            Key::Datastore => self.datastore.as_ref().expect("it was established for the same request"),
            Key::ServiceAccount => unreachable!("it signs no certificate"),
        }
    }
}

impl Leaf {
    fn spec(&self, request: &Request) -> LeafSpec {
        let peer = request.peer.as_ref().map_or("", |peer| &peer.address);
        let (common_name, names) = match self.names {
            Names::None => (self.common_name, BTreeSet::new()),
            Names::ApiServer => (self.common_name, request.server_names.clone()),
            Names::Peer => (peer, [Name::parse(peer)].into()),
        };
        LeafSpec {
            subject: Subject {
                common_name: common_name.to_owned(),
                organization: Some(self.organization.to_owned()),
            },
            names,
            lifetime: self.lifetime(request),
        }
    }

    fn lifetime(&self, request: &Request) -> Duration {
        match (self.names, &request.peer) {
            (Names::Peer, Some(peer)) => peer.leaf_lifetime,
            _ => request.leaf_lifetime,
        }
    }
}

/// A client certificate for a person or a program, and the CA that the client must trust.
pub struct Client {
    pub pair: CertifiedKey,
    pub ca_certificate: String,
}

/// Issues a client certificate. It is also saved as `<pki>/<user>.{crt,key}`, unless the user's name is not a valid file name
/// or k0s uses that name for its own files.
pub fn issue_client(
    dir: &Path,
    subject: Subject,
    lifetime: Duration,
    now: OffsetDateTime,
) -> Result<Client, PkiError> {
    let user = subject.common_name.clone();
    if user.is_empty() {
        return Err(PkiError::UserName { name: user, reason: "it is empty" });
    }
    let ca = PairFiles::new(dir, authorities::NAMES[0]);
    let (Some(certificate), Some(key)) = (read(&ca.certificate)?, read(&ca.key)?) else {
        return Err(PkiError::NoAuthority { certificate: ca.certificate, key: ca.key });
    };
    let ca = Authority::load(CertifiedKey { certificate, key }, now)
        .map_err(|source| PkiError::Unusable { path: ca.certificate, source })?;
    let spec = LeafSpec { subject, names: BTreeSet::new(), lifetime };
    let key = certificate::generate_keys(1)?.remove(0);
    let pair = ca.issue(&spec, key.serialize_pem(), now)?;
    if is_free_file_name(&user) {
        let files = PairFiles::new(dir, &user);
        files::replace(&files.key, pair.key.as_bytes(), Access::new(SECRET_MODE))?;
        files::replace(&files.certificate, pair.certificate.as_bytes(), Access::new(CERTIFICATE_MODE))?;
    }
    Ok(Client { pair, ca_certificate: ca.pem.certificate })
}

fn is_free_file_name(user: &str) -> bool {
    const OF_UPSTREAM: &str = "apiserver-etcd-client";
    let mut taken = authorities::NAMES
        .into_iter()
        .chain(LEAVES.iter().map(|leaf| leaf.name))
        .chain([OF_UPSTREAM, "keyring"]);
    !user.starts_with('.') && !user.contains(['/', '\0']) && taken.all(|name| name != user)
}
