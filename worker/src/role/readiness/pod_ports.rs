//! Finds port conflicts: a system pod in the host's network needs a port, but another process listens on it.
//!
//! The ports are read from the pod's arguments, variables and configuration, so that they follow the cluster's settings. A process
//! belongs to a pod if its cgroup has the pod's uid in its name.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use serde_json::Value;

use super::diagnosis::{Reason, failed, is_unready, items, text};
use crate::host::ports::{self, Holder, Listener, PortClaim};
use crate::status::problems::{Reporter, Severity};

const LOOPBACK: Option<IpAddr> = Some(IpAddr::V4(Ipv4Addr::LOCALHOST));

pub(super) struct PodPorts {
    /// The uid of kube-proxy's pod, and the configuration that this pod was started with.
    pub kube_proxy: (String, Value),
    /// Caches the process of each relevant listening socket, by the socket's inode. Finding a process requires reading the
    /// descriptors of all processes.
    holders: BTreeMap<u64, Holder>,
    reporter: Reporter,
}

impl PodPorts {
    pub fn new() -> PodPorts {
        PodPorts {
            kube_proxy: Default::default(),
            holders: BTreeMap::new(),
            reporter: Reporter::new("ports"),
        }
    }

    /// Reports the port conflicts. Returns a reason for each pod that has a conflict, keyed by the pod's name.
    pub fn follow(&mut self, pods: &[Value]) -> BTreeMap<String, Reason> {
        let listeners = ports::listeners();
        self.holders.retain(|inode, _| listeners.iter().any(|listener| listener.inode == *inode));
        let mut conflicts = BTreeMap::new();
        let mut severity = Severity::Warning;
        for pod in pods.iter().filter(|pod| pod["metadata"]["deletionTimestamp"].is_null()) {
            let found = claims(pod, &self.kube_proxy.1).into_iter().find_map(|claim| {
                let holder = self.other_holder(&claim, &listeners, pods)?;
                Some(conflict(&claim, &holder))
            });
            if let Some(reason) = found {
                severity = if is_unready(pod) { Severity::Error } else { severity };
                conflicts.insert(text(&pod["metadata"]["name"]).to_owned(), reason);
            }
        }
        let messages: Vec<_> = conflicts.values().map(|reason| reason.message.as_str()).collect();
        match conflicts.values().next() {
            Some(first) => self.reporter.report(severity, messages.join("; "), &first.remedy),
            None => self.reporter.resolve(),
        }
        conflicts
    }

    fn other_holder(&mut self, claim: &PortClaim, listeners: &[Listener], pods: &[Value]) -> Option<Holder> {
        // During an update, the port may still belong to the pod's predecessor.
        let own = || pods.iter().filter(|pod| app(pod) == claim.component);
        listeners.iter().filter(|listener| listener.blocks(claim.address, claim.port)).find_map(|listener| {
            let holder = self.holders.get(&listener.inode).cloned().or_else(|| listener.holder())?;
            self.holders.insert(listener.inode, holder.clone());
            (!own().any(|pod| holder.is_in_pod(text(&pod["metadata"]["uid"])))).then_some(holder)
        })
    }
}

pub(super) fn app(pod: &Value) -> &str {
    text(&pod["metadata"]["labels"]["k8s-app"])
}

fn conflict(claim: &PortClaim, holder: &Holder) -> Reason {
    let remedy = match claim.configured_by {
        "" => "stop that process".to_owned(),
        setting => format!("stop that process, or choose another port ({setting})"),
    };
    failed(format!("port {} of {} is in use by {holder}", claim.port, claim.component), remedy)
}

/// The TCP ports that the pod listens on in the host's network.
fn claims(pod: &Value, kube_proxy: &Value) -> Vec<PortClaim> {
    if pod["spec"]["hostNetwork"] != true {
        return Vec::new();
    }
    let container = &pod["spec"]["containers"][0];
    let flag = |name: &str| {
        let words = items(&container["command"]).chain(items(&container["args"])).map(text);
        words.filter_map(|word| word.strip_prefix("--")?.strip_prefix(name)?.strip_prefix('=')).last()
    };
    let variable =
        |name: &str| items(&container["env"]).find(|found| found["name"] == name)?["value"].as_str();
    let port =
        |given: Option<&str>, default: u16| given.and_then(|port| port.parse().ok()).unwrap_or(default);
    let (component, wanted) = match app(pod) {
        "kube-proxy" => {
            let fields = [
                ("metricsBindAddress", "spec.network.kubeProxy.metricsBindAddress"),
                ("healthzBindAddress", "spec.network.kubeProxy.healthzBindAddress"),
            ];
            let bound = |(field, setting): (&str, &'static str)| {
                let address: SocketAddr = text(&kube_proxy[field]).parse().ok()?;
                Some((Some(address.ip()), address.port(), setting))
            };
            ("kube-proxy", fields.into_iter().filter_map(bound).collect())
        }
        "kube-router" => {
            let mut wanted = vec![
                (None, port(flag("metrics-port"), 0), "spec.network.kuberouter.metricsPort"),
                (None, port(flag("health-port"), 20244), ""),
            ];
            if flag("run-router") != Some("false") {
                let admin = port(flag("gobgp-admin-port"), 50051);
                wanted.extend([
                    (None, port(flag("bgp-port"), 179), "bgp-port in spec.network.kuberouter.extraArgs"),
                    (LOOPBACK, admin, "gobgp-admin-port in spec.network.kuberouter.extraArgs"),
                ]);
            }
            ("kube-router", wanted)
        }
        "calico-node" => {
            let health = port(variable("FELIX_HEALTHPORT"), 9099);
            let mut wanted = vec![(LOOPBACK, health, "FELIX_HEALTHPORT in spec.network.calico.envVars")];
            if variable("FELIX_PROMETHEUSMETRICSENABLED") == Some("true") {
                let metrics = port(variable("FELIX_PROMETHEUSMETRICSPORT"), 9091);
                wanted.push((None, metrics, "FELIX_PROMETHEUSMETRICSPORT in spec.network.calico.envVars"));
            }
            wanted.extend((variable("CALICO_NETWORKING_BACKEND") == Some("bird")).then_some((None, 179, "")));
            ("calico-node", wanted)
        }
        "konnectivity-agent" => {
            let health = port(flag("health-server-port"), 8093);
            let admin = port(flag("admin-server-port"), 8094);
            ("konnectivity-agent", vec![(None, health, ""), (LOOPBACK, admin, "")])
        }
        _ => return Vec::new(),
    };
    let claim = |(address, port, configured_by)| PortClaim { component, address, port, configured_by };
    wanted.into_iter().map(claim).filter(|claim| claim.port != 0).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(app: &str, container: Value) -> Value {
        json!({
            "metadata": {"name": "p", "uid": "1-2", "labels": {"k8s-app": app}},
            "spec": {"hostNetwork": true, "containers": [container]},
        })
    }

    #[test]
    fn the_ports_follow_the_settings_of_the_pod() {
        let proxy = json!({"metricsBindAddress": "0.0.0.0:10249", "healthzBindAddress": "[::]:7"});
        let ports = |pod: &Value| Vec::from_iter(claims(pod, &proxy).iter().map(|claim| claim.port));
        assert_eq!(ports(&pod("kube-proxy", json!({}))), [10249, 7]);
        let router = json!({"args": ["--metrics-port=8080", "--gobgp-admin-port=0"]});
        assert_eq!(ports(&pod("kube-router", router)), [8080, 20244, 179]);
        assert_eq!(ports(&pod("kube-router", json!({"args": ["--run-router=false"]}))), [20244]);
        let calico = json!({"env": [{"name": "CALICO_NETWORKING_BACKEND", "value": "bird"}]});
        assert_eq!(ports(&pod("calico-node", calico)), [9099, 179]);
        let mut agent = pod("konnectivity-agent", json!({}));
        assert_eq!(ports(&agent), [8093, 8094]);
        agent["spec"]["hostNetwork"] = false.into();
        assert!(ports(&agent).is_empty());
    }

    #[test]
    fn a_process_outside_of_the_pod_is_named() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let mut ports = PodPorts::new();
        ports.kube_proxy.1 = json!({"metricsBindAddress": address.to_string()});
        let pods = [pod("kube-proxy", json!({}))];
        let message = ports.follow(&pods).remove("p").unwrap().message;
        assert!(message.starts_with(&format!("port {} of kube-proxy is in use by", address.port())));
        assert!(message.ends_with(&format!("(pid {})", std::process::id())), "{message}");
        ports.holders.values_mut().for_each(|holder| holder.cgroups = "0::/kubepods-pod1_2.slice/c".into());
        assert!(ports.follow(&pods).is_empty());
    }
}
