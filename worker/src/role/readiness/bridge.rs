//! Restarts the pods that have lost kube-router's bridge, for example because a network manager deleted the bridge. Nothing else
//! would connect those pods to the new bridge.

use std::os::unix::net::UnixDatagram;

use rustix::io::Errno;
use rustix::net::netdevice::name_to_index;

use crate::host::routes::contains;
use crate::role::containerd::client::Client;
use crate::role::failures::Failures;

const NAME: &str = "kube-bridge";

pub(super) struct Bridge {
    /// The bridge's interface index at the last check.
    index: Option<u32>,
    failures: Failures,
}

impl Bridge {
    pub fn new() -> Bridge {
        Bridge { index: None, failures: Failures::new("look for the bridge of the pod network") }
    }

    /// `ranges` are the pod CIDRs in the Node object.
    pub async fn follow(&mut self, ranges: &[&str], runtime: &Client) {
        let found = UnixDatagram::unbound().and_then(|socket| match name_to_index(&socket, NAME) {
            Err(Errno::NODEV) => Ok(None),
            index => Ok(Some(index?)),
        });
        let Some(index) = self.failures.note(found) else { return };
        if std::mem::replace(&mut self.index, index).is_some_and(|last| Some(last) != index) {
            tracing::warn!("{NAME} was deleted: this node's pods are started again");
            let is_cut_off = |address| ranges.iter().any(|range| contains(range, address).unwrap_or(false));
            if let Err(error) = runtime.stop_pods_with(is_cut_off).await {
                tracing::error!(
                    "cannot stop the pods that were connected to {NAME}: {}; delete these pods",
                    error.message()
                );
            }
        }
    }
}
