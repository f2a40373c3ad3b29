//! Restarts the pods that have lost kube-router's bridge, as when a network manager has deleted it. Nothing connects them to the next one.

use std::os::unix::net::UnixDatagram;

use rustix::io::Errno;
use rustix::net::netdevice::name_to_index;

use crate::host::routes::contains;
use crate::role::containerd::client::Client;

const NAME: &str = "kube-bridge";

/// The index that the bridge had at the last look.
#[derive(Default)]
pub(super) struct Bridge(Option<u32>);

impl Bridge {
    /// `ranges` are those of the Node object.
    pub async fn follow(&mut self, ranges: &[&str], runtime: &Client) {
        let index = match UnixDatagram::unbound().map(|socket| name_to_index(&socket, NAME)) {
            Ok(Ok(index)) => Some(index),
            Ok(Err(Errno::NODEV)) => None,
            _ => return,
        };
        if std::mem::replace(&mut self.0, index).is_some_and(|last| Some(last) != index) {
            tracing::warn!("{NAME} was deleted: this node's pods are started again");
            let is_cut_off = |address| ranges.iter().any(|range| contains(range, address).unwrap_or(false));
            if let Err(error) = runtime.stop_pods_with(is_cut_off).await {
                tracing::error!("cannot stop the pods without {NAME}: {}; delete them", error.message());
            }
        }
    }
}
