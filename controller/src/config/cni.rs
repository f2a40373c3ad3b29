//! `spec.network.kuberouter` and `spec.network.calico`: settings of the pod network providers.

use std::collections::BTreeMap;

use super::field::{choice, section};
use super::patches::Patch;

choice! {
    /// Cannot be changed once the cluster has one.
    pub enum Provider {
        KubeRouter = "kuberouter",
        Calico = "calico",
        /// The user installs a provider.
        Custom = "custom",
    }
}

section! {
    pub struct KubeRouter {
        /// Let kube-router choose the MTU of pods.
        auto_mtu "autoMTU" (always): bool = true,
        /// Used only without `autoMTU`.
        mtu "mtu": i32 = 0,
        /// Port of its metrics; 0 turns them off.
        metrics_port "metricsPort": i32 = 8080,
        /// Whether a pod can reach itself through a service.
        hairpin "hairpin": Hairpin = Hairpin::Enabled,
        /// Deprecated: use `hairpin`.
        hairpin_mode "hairpinMode": bool = false,
        /// Let the bridge plugin masquerade the traffic of pods.
        ip_masq "ipMasq": bool = false,
        /// Deprecated: use `extraArgs`.
        peer_router_asns "peerRouterASNs": String = String::new(),
        /// Deprecated: use `extraArgs`.
        peer_router_ips "peerRouterIPs": String = String::new(),
        /// Flags of kube-router without their dashes; they replace those that k0s sets.
        extra_args "extraArgs": BTreeMap<String, String> = BTreeMap::new(),
        /// Arguments of kube-router, appended as they are.
        raw_args "rawArgs": Vec<String> = Vec::new(),
        /// Changes to the objects of its stack.
        patches "patches": Vec<Patch> = Vec::new(),
    }
}

choice! {
    pub enum Hairpin {
        Enabled = "Enabled",
        Allowed = "Allowed",
        Disabled = "Disabled",
        /// Wins over `hairpinMode`.
        Legacy = "",
    }
}

section! {
    pub struct Calico {
        mode "mode" (zero_is_default): CalicoMode = CalicoMode::Vxlan,
        overlay "overlay" (zero_is_default): Overlay = Overlay::Always,
        vxlan_port "vxlanPort" (always): i32 = 4789,
        vxlan_vni "vxlanVNI" (always): i32 = 4096,
        mtu "mtu" (always): i32 = 1450,
        wireguard "wireguard" (always): bool = false,
        flex_volume_driver_path "flexVolumeDriverPath" (always): String =
            "/usr/libexec/k0s/kubelet-plugins/volume/exec/nodeagent~uds".to_owned(),
        ip_autodetection_method "ipAutodetectionMethod": String = String::new(),
        /// Falls back to the IPv4 one.
        ipv6_autodetection_method "ipV6AutodetectionMethod": String = String::new(),
        env_vars "envVars": BTreeMap<String, String> = BTreeMap::new(),
        patches "patches": Vec<Patch> = Vec::new(),
    }
}

choice! {
    pub enum CalicoMode {
        Vxlan = "vxlan",
        Bird = "bird",
        /// Deprecated name of `bird`.
        Ipip = "ipip",
    }
}

choice! {
    pub enum Overlay {
        Always = "Always",
        Never = "Never",
        CrossSubnet = "CrossSubnet",
    }
}
