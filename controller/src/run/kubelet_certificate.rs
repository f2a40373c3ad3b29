//! Issues the first client certificate of a controller's own kubelet, to speed up the first start.
//!
//! kube-controller-manager would issue it several seconds after the kubelet has started, and the kubelet's API clients would then
//! back off for several more. The kubelet later renews the certificate in the usual way.

use std::fs;
use std::path::Path;
use std::time::Duration;

use time::OffsetDateTime;
use worker::role::bootstrap::{certificate_dir, store_first_certificate};

use super::ControllerOptions;
use crate::pki::certificate::{Authority, LeafSpec, Subject};

/// The lifetime that kube-controller-manager gives certificates by default.
const LIFETIME: Duration = Duration::from_secs(365 * 24 * 3600);

/// Issues the certificate, unless the kubelet has run before or the user has configured the signer. In those cases, a kubelet
/// without a certificate requests one itself.
pub(super) fn provide(options: &ControllerOptions, ca: &Authority) {
    let Some(kubelet) = options.worker.as_ref().map(|worker| &worker.kubelet) else { return };
    let manager = &options.config.spec.controller_manager;
    let mut arguments = manager
        .extra_args
        .keys()
        .chain(&manager.raw_args)
        .chain(options.controller_manager_extra_args.keys());
    if fs::symlink_metadata(certificate_dir(&kubelet.root_dir)).is_err()
        && !arguments.any(|argument| argument.contains("cluster-signing"))
        && let Err(error) = issue(&kubelet.root_dir, &kubelet.node_name(), ca)
    {
        tracing::debug!("cannot issue the kubelet's first certificate: {error}");
    }
}

fn issue(kubelet_dir: &Path, node: &str, ca: &Authority) -> Result<(), Box<dyn std::error::Error>> {
    let subject =
        Subject { common_name: format!("system:node:{node}"), organization: Some("system:nodes".to_owned()) };
    let spec = LeafSpec { subject, names: Default::default(), lifetime: LIFETIME };
    let pair = ca.issue(&spec, rcgen::KeyPair::generate()?.serialize_pem(), OffsetDateTime::now_utc())?;
    Ok(store_first_certificate(kubelet_dir, pair.certificate.as_bytes(), &pair.key)?)
}
