//! `spec.network.controlPlaneLoadBalancing`: controllers share a virtual address.
//!
//! Upstream fills in the defaults of this section during validation. Here they are ordinary defaults.

use std::net::IpAddr;
use std::time::Duration;

use serde_json::{Value, json};

use super::address::{Cidr, Port};
use super::duration::GoDuration;
use super::field::{Field, choice, read_integer, section};
use super::problem::{FieldPath, Report, quoted};
use super::secret::{HIDDEN, Secret};

const INSTANCES: &str = "spec.network.controlPlaneLoadBalancing.keepalived.vrrpInstances";
/// Limits of the fields in VRRP's packets.
const ADDRESSES_MAX: usize = 255;
const INTERVAL_IPV4_MAX: Duration = Duration::from_secs(255);
const INTERVAL_IPV6_MAX: Duration = Duration::from_secs(40);

section! {
    pub struct ControlPlaneLoadBalancing {
        /// Share the virtual addresses with the other controllers.
        enabled "enabled": bool = false,
        /// VRRP is a part of the k0s process, and works beside keepalived.
        kind "type" (zero_is_default): ControlPlaneType = ControlPlaneType::Keepalived,
        keepalived "keepalived": Option<Keepalived> = None,
    }
}

choice! {
    pub enum ControlPlaneType {
        Keepalived = "Keepalived",
    }
}

section! {
    pub struct Keepalived: rules {
        vrrp_instances "vrrpInstances": Vec<VrrpInstance> = Vec::new(),
        /// Not supported: they need IPVS. Without them, k0s spreads the connections itself.
        virtual_servers "virtualServers": Vec<VirtualServer> = Vec::new(),
        /// A second port of the virtual addresses that leads to the Kubernetes API.
        user_space_proxy_bind_port "userSpaceProxyBindPort" (zero_is_default): Port = Port::of(6444),
        /// Only the virtual address, without a load balancer.
        disable_load_balancer "disableLoadBalancer": bool = false,
        /// Not supported: it needs keepalived.
        config_template_vrrp "configTemplateVRRP": String = String::new(),
        /// Not supported: it needs keepalived.
        config_template_vs "configTemplateVS": String = String::new(),
    }
}

section! {
    pub struct VrrpInstance: rules {
        /// Addresses with the length of their prefix.
        virtual_ips "virtualIPs": Vec<Cidr> = Vec::new(),
        /// Name or MAC address of the network interface. By default the interface of the default route.
        interface "interface": String = String::new(),
        /// 0 chooses 51 plus the index of this instance in the list.
        virtual_router_id "virtualRouterID": i32 = 0,
        advert_interval_seconds "advertIntervalSeconds" (zero_is_default): i32 = 1,
        /// Distinguishes the clusters on one network. It is sent in clear text, and only with IPv4.
        auth_pass "authPass": Secret = Secret::default(),
        /// If this list is empty, multicast is used.
        unicast_peers "unicastPeers": Vec<String> = Vec::new(),
        unicast_source_ip "unicastSourceIP": String = String::new(),
        /// Has no effect: a virtual address is never chosen as the source address of a connection.
        address_label "addressLabel" (zero_is_default): AddressLabel = AddressLabel(10_000),
    }
}

section! {
    pub struct VirtualServer: rules {
        ip_address "ipAddress": String = String::new(),
        /// Precise to the microsecond.
        delay_loop "delayLoop": GoDuration = GoDuration::from_secs(60),
        lb_algo "lbAlgo" (zero_is_default): LbAlgo = LbAlgo::Rr,
        lb_kind "lbKind" (zero_is_default): LbKind = LbKind::Dr,
        persistence_timeout_seconds "persistenceTimeoutSeconds" (zero_is_default): i32 = 360,
    }
}

choice! {
    pub enum LbAlgo {
        Rr = "rr", Wrr = "wrr", Lc = "lc", Wlc = "wlc", Lblc = "lblc", Dh = "dh", Sh = "sh", Sed = "sed", Nq = "nq",
    }
}

choice! {
    pub enum LbKind {
        Dr = "DR",
        Nat = "NAT",
        Tun = "TUN",
    }
}

/// An address label of the kernel: any 32-bit value except `u32::MAX`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressLabel(pub u32);

impl Field for AddressLabel {
    fn read(&mut self, node: Value, at: &FieldPath, report: &mut Report) {
        let max = i64::from(u32::MAX) - 1;
        if let Some(label) = read_integer(&node, 0, max, at, report) {
            self.0 = label as u32;
        }
    }

    fn write(&self) -> Value {
        Value::from(self.0)
    }

    fn schema() -> Value {
        json!({"type": "integer", "format": "int64"})
    }
}

const FIRST_ROUTER_ID: usize = 51;
const ROUTER_ID_MAX: usize = 255;

/// The addresses of a VRRP instance that belong to one address family, with the instance's defaults filled in.
#[derive(Debug, Clone)]
pub struct VirtualRouter {
    /// The path of this VRRP instance in the configuration.
    pub field: FieldPath,
    pub id: u8,
    pub interface: String,
    pub interval: Duration,
    /// Never empty.
    pub addresses: Vec<Cidr>,
    pub password: Secret,
    /// Empty for multicast.
    pub peers: Vec<IpAddr>,
    pub source: Option<IpAddr>,
}

impl VirtualRouter {
    pub fn is_ipv6(&self) -> bool {
        self.addresses[0].is_ipv6()
    }
}

impl ControlPlaneLoadBalancing {
    pub(super) fn in_use(&self) -> Option<&Keepalived> {
        self.keepalived.as_ref().filter(|settings| self.enabled && !settings.vrrp_instances.is_empty())
    }

    /// Checks the rules that upstream leaves to keepalived. `own` is `spec.api.address`.
    pub(super) fn rules_in_use(&self, own: IpAddr, report: &mut Report) {
        if self.enabled && self.in_use().is_none() {
            report
                .warn_of(&INSTANCES.into(), format!("{INSTANCES} is empty, so there is no virtual address"));
        }
        let routers = self.in_use().map(Keepalived::routers).unwrap_or_default();
        for (n, router) in routers.iter().enumerate() {
            let at = &router.field;
            let is_ipv6 = router.is_ipv6();
            if router.addresses.iter().any(|address| address.address() == own) {
                let detail = "is spec.api.address, which must stay with this machine: put the virtual address into spec.api.externalAddress";
                report.invalid(&at.child("virtualIPs"), quoted(&own.to_string()), detail);
            }
            if router.addresses.len() > ADDRESSES_MAX {
                report.forbidden(
                    &at.child("virtualIPs"),
                    format!("must have at most {ADDRESSES_MAX} addresses"),
                );
            }
            let longest = if is_ipv6 { INTERVAL_IPV6_MAX } else { INTERVAL_IPV4_MAX };
            if router.interval > longest {
                let detail = format!("must be at most {}", longest.as_secs());
                report.invalid(&at.child("advertIntervalSeconds"), router.interval.as_secs(), detail);
            }
            if let Some(other) =
                router.peers.iter().chain(&router.source).find(|other| other.is_ipv6() != is_ipv6)
            {
                let detail = "is not of the same IP family as the virtual address: use one VRRP instance for each family";
                report.invalid(&at.child("unicastPeers"), quoted(&other.to_string()), detail);
            }
            let place = |router: &VirtualRouter| (router.id, router.is_ipv6(), router.interface.clone());
            if routers[..n].iter().any(|earlier| place(earlier) == place(router)) {
                report.invalid(
                    &at.child("virtualRouterID"),
                    router.id,
                    "an earlier VRRP instance on this interface already uses this ID",
                );
            }
        }
    }
}

impl Keepalived {
    pub fn routers(&self) -> Vec<VirtualRouter> {
        let mut routers = Vec::new();
        for (n, instance) in self.vrrp_instances.iter().enumerate() {
            let peers: Vec<IpAddr> =
                instance.unicast_peers.iter().filter_map(|peer| peer.parse().ok()).collect();
            let (ipv6, ipv4): (Vec<Cidr>, _) =
                instance.virtual_ips.iter().partition(|address| address.is_ipv6());
            routers.extend([ipv4, ipv6].into_iter().filter(|addresses| !addresses.is_empty()).map(
                |addresses| VirtualRouter {
                    field: FieldPath::from(INSTANCES).index(n),
                    id: if instance.virtual_router_id == 0 {
                        (FIRST_ROUTER_ID + n) as u8
                    } else {
                        instance.virtual_router_id as u8
                    },
                    interface: instance.interface.clone(),
                    interval: Duration::from_secs(instance.advert_interval_seconds.max(1) as u64),
                    addresses,
                    password: instance.auth_pass.clone(),
                    source: instance.unicast_source_ip.parse().ok().filter(|_| !peers.is_empty()),
                    peers: peers.clone(),
                },
            ));
        }
        routers
    }

    fn rules(&self, at: &FieldPath, report: &mut Report) {
        for (n, instance) in self.vrrp_instances.iter().enumerate() {
            if instance.virtual_router_id == 0 && FIRST_ROUTER_ID + n > ROUTER_ID_MAX {
                let path = at.child("vrrpInstances").index(n).child("virtualRouterID");
                report.required(&path, "no router ID is left to choose automatically");
            }
        }
    }
}

impl VrrpInstance {
    fn rules(&self, at: &FieldPath, report: &mut Report) {
        const AUTH_PASS_MAX: usize = 8;
        if self.virtual_ips.is_empty() {
            report.required(&at.child("virtualIPs"), "must have at least one address");
        }
        if !(0..=ROUTER_ID_MAX as i32).contains(&self.virtual_router_id) {
            let detail = "must be between 1 and 255, inclusive";
            report.invalid(&at.child("virtualRouterID"), self.virtual_router_id, detail);
        }
        if self.advert_interval_seconds < 1 {
            report.invalid(
                &at.child("advertIntervalSeconds"),
                self.advert_interval_seconds,
                "must be at least 1",
            );
        }
        match self.auth_pass.reveal().len() {
            0 => report.required(&at.child("authPass"), "must be specified"),
            1..=AUTH_PASS_MAX => {}
            _ => report.invalid(&at.child("authPass"), HIDDEN, "must be 8 characters or less"),
        }
        self.unicast_rules(at, report);
    }

    fn unicast_rules(&self, at: &FieldPath, report: &mut Report) {
        if self.unicast_peers.is_empty() {
            return;
        }
        let source: Option<IpAddr> = self.unicast_source_ip.parse().ok();
        if source.is_none() {
            let detail = "must be an IP address if there are unicastPeers";
            report.invalid(&at.child("unicastSourceIP"), quoted(&self.unicast_source_ip), detail);
        }
        for (n, peer) in self.unicast_peers.iter().enumerate() {
            let path = at.child("unicastPeers").index(n);
            match peer.parse::<IpAddr>() {
                Err(_) => report.invalid(&path, quoted(peer), "invalid IP address"),
                Ok(peer) if Some(peer) == source => {
                    report.invalid(&path, quoted(&peer.to_string()), "must not be unicastSourceIP");
                }
                Ok(_) => {}
            }
        }
    }
}

impl VirtualServer {
    fn rules(&self, at: &FieldPath, report: &mut Report) {
        const PERSISTENCE_MAX: i32 = 2_678_400;
        if self.ip_address.parse::<IpAddr>().is_err() {
            report.invalid(&at.child("ipAddress"), quoted(&self.ip_address), "invalid IP address");
        }
        if self.delay_loop.is_negative() {
            report.invalid(&at.child("delayLoop"), quoted(&self.delay_loop.to_string()), "must be positive");
        }
        if !(1..=PERSISTENCE_MAX).contains(&self.persistence_timeout_seconds) {
            let detail = format!("must be between 1 and {PERSISTENCE_MAX}, inclusive");
            report.invalid(&at.child("persistenceTimeoutSeconds"), self.persistence_timeout_seconds, detail);
        }
    }
}
