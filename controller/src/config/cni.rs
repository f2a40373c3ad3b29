//! `spec.network.kuberouter` and `spec.network.calico`: settings of the pod network providers.

use std::collections::BTreeMap;

use super::field::{choice, section};
use super::patches::Patch;
use super::problem::{FieldPath, Report, quoted};

choice! {
    /// The provider of the pod network. It cannot be changed once the cluster has a provider.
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
        /// The MTU of pods. It takes effect only if `autoMTU` is false.
        mtu "mtu": i32 = 0,
        /// Port of its metrics; 0 turns them off.
        metrics_port "metricsPort": i32 = 8080,
        /// Lets a pod reach itself through a service.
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
        /// An empty `hairpin`. Only with this value does the deprecated `hairpinMode` have an effect.
        Legacy = "",
    }
}

section! {
    pub struct Calico {
        /// `vxlan`, or `bird` for routes over BGP, which dual stack needs. `ipip` is an old name of `bird`.
        mode "mode" (zero_is_default): CalicoMode = CalicoMode::Vxlan,
        /// Chooses which traffic between nodes goes through a tunnel. It takes effect only when Calico creates its IP pools.
        overlay "overlay" (zero_is_default): Overlay = Overlay::Always,
        /// UDP port of mode `vxlan`.
        vxlan_port "vxlanPort" (always): i32 = 4789,
        /// Network identifier of mode `vxlan`.
        vxlan_vni "vxlanVNI" (always): i32 = 4096,
        /// MTU of pods and tunnels; 0 lets Calico choose it.
        mtu "mtu" (always): i32 = 1450,
        /// Encrypt the IPv4 and IPv6 traffic between nodes.
        wireguard "wireguard" (always): bool = false,
        /// Not used, as in upstream k0s.
        flex_volume_driver_path "flexVolumeDriverPath" (always): String =
            "/usr/libexec/k0s/kubelet-plugins/volume/exec/nodeagent~uds".to_owned(),
        /// How Calico finds a node's address, such as `interface=eth.*`.
        ip_autodetection_method "ipAutodetectionMethod": String = String::new(),
        /// The detection method for IPv6 addresses. By default the method for IPv4.
        ipv6_autodetection_method "ipV6AutodetectionMethod": String = String::new(),
        /// Variables of calico-node; they replace those that k0s sets.
        env_vars "envVars": BTreeMap<String, String> = BTreeMap::new(),
        /// Changes to the objects of its stack.
        patches "patches": Vec<Patch> = Vec::new(),
    }
}

impl Calico {
    pub(super) fn check(&self, at: &FieldPath, report: &mut Report) {
        let numbers = [
            ("vxlanPort", self.vxlan_port, 0xffff),
            ("vxlanVNI", self.vxlan_vni, 0xff_ffff),
            ("mtu", self.mtu, 0xffff),
        ];
        for (name, value, max) in numbers {
            if !(0..=max).contains(&value) {
                report.invalid(&at.child(name), value, format!("must be between 0 and {max}, inclusive"));
            }
        }
        /// The smallest MTU that IPv4 needs.
        const MTU_MIN: i32 = 576;
        if (1..MTU_MIN).contains(&self.mtu) {
            report.warn_of(
                &at.child("mtu"),
                format!("{at}.mtu: {} is too small for IP: set 0 to let Calico choose the MTU", self.mtu),
            );
        }
        if self.mode == CalicoMode::Vxlan && self.overlay == Overlay::Never {
            report.warn_of(
                &at.child("overlay"),
                format!(
                    "{at}.overlay: with Never and mode vxlan, nothing routes between nodes; use mode bird"
                ),
            );
        }
        let methods = [
            ("ipAutodetectionMethod", &self.ip_autodetection_method),
            ("ipV6AutodetectionMethod", &self.ipv6_autodetection_method),
        ];
        for (name, method) in methods {
            if !method.contains('=')
                && !["", "first-found", "kubernetes-internal-ip"].contains(&method.as_str())
            {
                report.warn_of(
                    &at.child(name),
                    format!(
                        "{at}.{name}: {} is not a detection method: write a method such as interface=eth0",
                        quoted(method)
                    ),
                );
            }
        }
        for name in self.env_vars.keys().filter(|name| name.is_empty() || name.contains('=')) {
            report.invalid(&at.child("envVars"), quoted(name), "a name must not be empty or contain '='");
        }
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
