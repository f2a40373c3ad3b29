//! Flags of a member of a raft group: where it keeps its log, and how the other members reach it.

use super::first_start::FirstStart;
use super::listeners::MADE_FOR_PEERS;
use super::{Flags, VerifyError};
use crate::backend::{RaftOptions, Suggestions};
use crate::config::Tls;
use raftstore::{Address, AllowedNames, TlsFiles};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// With `--strict-reconfig-check`, a change of members needs a quorum that has been connected for this long.
const CONNECTED_FOR: Duration = Duration::from_secs(5);

/// Paths of the system's CA bundle. Each distribution uses one of them.
const SYSTEM_AUTHORITIES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// # Errors
/// When a peer URL can't be listened on, or needs a certificate that is not given.
pub fn options(
    flags: &Flags<'_>,
    first_start: &FirstStart,
    data_dir: &Path,
) -> Result<RaftOptions, VerifyError> {
    let mut listen = Vec::new();
    let mut is_secure = false;
    for url in flags.list("listen-peer-urls") {
        let Some((_, with_tls)) = Address::parse(&url) else {
            let reason = "it names neither a port nor a socket";
            return Err(VerifyError::Url { flag: "listen-peer-urls", url, reason });
        };
        is_secure |= with_tls;
        listen.push(url);
    }
    let file = |flag| Some(flags.0.text(flag)).filter(|path| !path.is_empty()).map(PathBuf::from);
    let names = AllowedNames {
        common: flags.list("peer-cert-allowed-cn"),
        hosts: flags.list("peer-cert-allowed-hostname"),
    };
    // As in etcd, the system's CAs are trusted if `--peer-trusted-ca-file` is not given.
    let authority = file("peer-trusted-ca-file").or_else(system_authorities);
    let tls = match (file("peer-cert-file"), file("peer-key-file"), authority) {
        _ if !is_secure => None,
        (Some(certificate), Some(key), Some(authority)) => {
            let revocations = file("peer-crl-file");
            let for_clients = match (file("peer-client-cert-file"), file("peer-client-key-file")) {
                (Some(certificate), Some(key)) => Some((certificate, key)),
                (None, None) => None,
                _ => {
                    let given = |flag| flags.0.text(flag).to_owned();
                    let (key, cert) = (given("peer-client-key-file"), given("peer-client-cert-file"));
                    return Err(VerifyError::HalfPair { key, cert });
                }
            };
            Some(TlsFiles { certificate, key, for_clients, authority: Some(authority), revocations, names })
        }
        (None, None, _) if flags.bool("peer-auto-tls") => {
            let Tls { cert_file: certificate, key_file: key, .. } =
                Tls::made_in(&data_dir.join(MADE_FOR_PEERS));
            let names = AllowedNames::default();
            Some(TlsFiles { certificate, key, for_clients: None, authority: None, revocations: None, names })
        }
        _ => return Err(VerifyError::NoPeerCertificate(flags.0.text("listen-peer-urls").to_owned())),
    };
    // After members have changed their addresses, these flags give the new address of this member and those of the other members.
    let advertised = flags.list("initial-advertise-peer-urls").into_iter().next();
    let suggestions = Suggestions::default();
    let members = flags.list("initial-cluster");
    let members = members.iter().filter_map(|member| member.split_once('='));
    suggestions
        .replace(members.map(|(name, url)| (Some(name.trim().to_owned()), url.trim().to_owned())).collect());
    Ok(RaftOptions {
        advertised: advertised.filter(|_| flags.0.is_given("initial-advertise-peer-urls")),
        suggestions,
        fsync: !flags.bool("unsafe-no-fsync"),
        force_new_cluster: flags.bool("force-new-cluster"),
        listen,
        may_be_unreachable: !flags.0.is_given("listen-peer-urls"),
        tls,
        heartbeat: Duration::from_millis(flags.uint("heartbeat-interval")),
        election: Duration::from_millis(flags.uint("election-timeout")),
        learners_max: flags.int("max-learners").try_into().unwrap_or(0),
        connected_for: flags.bool("strict-reconfig-check").then_some(CONNECTED_FOR),
        ..RaftOptions::in_data_dir(data_dir, first_start.in_empty_dir())
    })
}

fn system_authorities() -> Option<PathBuf> {
    SYSTEM_AUTHORITIES.iter().map(PathBuf::from).find(|path| path.exists())
}
