//! `spec.network.kubeProxy`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde_json::Value;

use super::duration::GoDuration;
use super::field::{Field, choice, section};
use super::patches::Patch;
use super::problem::{FieldPath, Report, quoted};

section! {
    pub struct KubeProxy: rules {
        /// Do not run kube-proxy.
        disabled "disabled": bool = false,
        /// `userspace` is refused: Kubernetes has removed it.
        mode "mode": Mode = Mode::Iptables,
        metrics_bind_address "metricsBindAddress": String = "0.0.0.0:10249".to_owned(),
        healthz_bind_address "healthzBindAddress": String = "0.0.0.0:10256".to_owned(),
        /// As in kube-proxy's own configuration.
        iptables "iptables": Iptables = Iptables::default(),
        /// As in kube-proxy's own configuration.
        ipvs "ipvs": Ipvs = Ipvs::default(),
        /// As in kube-proxy's own configuration.
        nftables "nftables": Nftables = Nftables::default(),
        /// Ranges of the addresses on which node ports are served.
        node_port_addresses "nodePortAddresses": Vec<String> = Vec::new(),
        /// Flags of kube-proxy without their dashes; they replace those that k0s sets.
        extra_args "extraArgs": BTreeMap<String, String> = BTreeMap::new(),
        /// Arguments of kube-proxy, appended as they are.
        raw_args "rawArgs": Vec<String> = Vec::new(),
        /// Changes to the objects of its stack.
        patches "patches": Vec<Patch> = Vec::new(),
    }
}

choice! {
    pub enum Mode {
        Iptables = "iptables",
        Ipvs = "ipvs",
        Userspace = "userspace",
        Nftables = "nftables",
    }
}

section! {
    pub struct Iptables {
        masquerade_bit "masqueradeBit": Option<i32> = None,
        masquerade_all "masqueradeAll": bool = false,
        localhost_node_ports "localhostNodePorts": Option<bool> = None,
        sync_period "syncPeriod": GoDuration = GoDuration::ZERO,
        min_sync_period "minSyncPeriod": GoDuration = GoDuration::ZERO,
    }
}

section! {
    pub struct Ipvs {
        sync_period "syncPeriod": GoDuration = GoDuration::ZERO,
        min_sync_period "minSyncPeriod": GoDuration = GoDuration::ZERO,
        scheduler "scheduler": String = String::new(),
        exclude_cidrs "excludeCIDRs": Vec<String> = Vec::new(),
        strict_arp "strictARP": bool = false,
        tcp_timeout "tcpTimeout": GoDuration = GoDuration::ZERO,
        tcp_fin_timeout "tcpFinTimeout": GoDuration = GoDuration::ZERO,
        udp_timeout "udpTimeout": GoDuration = GoDuration::ZERO,
    }
}

section! {
    pub struct Nftables {
        sync_period "syncPeriod": GoDuration = GoDuration::ZERO,
        masquerade_bit "masqueradeBit": Option<i32> = None,
        masquerade_all "masqueradeAll": bool = false,
        min_sync_period "minSyncPeriod": GoDuration = GoDuration::ZERO,
    }
}

impl KubeProxy {
    /// The settings of each mode, under their names in KubeProxyConfiguration.
    pub fn mode_settings(&self) -> [(&'static str, Value); 3] {
        [
            ("iptables", self.iptables.write()),
            ("ipvs", self.ipvs.write()),
            ("nftables", self.nftables.write()),
        ]
    }

    fn rules(&self, at: &FieldPath, report: &mut Report) {
        if self.disabled {
            return;
        }
        if self.mode == Mode::Userspace {
            report.invalid(&at.child("mode"), quoted("userspace"), "was removed from Kubernetes 1.26");
        }
        let addresses = [
            ("metricsBindAddress", &self.metrics_bind_address),
            ("healthzBindAddress", &self.healthz_bind_address),
        ];
        for (name, address) in addresses {
            if !address.is_empty() && address.parse::<SocketAddr>().is_err() {
                report.invalid(&at.child(name), quoted(address), "must be an IP address and a port");
            }
        }
    }
}
