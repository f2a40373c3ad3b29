//! Reports two faults of the DNS settings that pods get from this machine: a search domain with a wildcard record, and a CoreDNS
//! pod that still forwards to the machine's earlier DNS servers.
//!
//! Queries go only to the cluster's DNS, like the queries of pods. `resolv_conf` chooses the settings.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tower::BoxError;

use super::Config;
use super::failures::Failures;
use super::profile::NodeProfile;
use crate::host::dns::{self, Answer};
use crate::host::resolver::{Resolver, WILDCARD_REMEDY};
use crate::status::problems::{Reporter, Severity};

const LOOK_EVERY: Duration = Duration::from_secs(10);
/// Interval at which search domains are queried again if they had no wildcard record or gave no answer. It is long, because CoreDNS
/// logs each query that it cannot forward.
const SEARCH_EVERY: Duration = Duration::from_secs(60);
const PORT: u16 = 53;
const RECREATE: &str = "recreate the CoreDNS pods: run `k0s kubectl -n kube-system delete pods -l k8s-app=kube-dns` on a controller";

pub(super) async fn follow(config: &Config, profile: &NodeProfile) -> Infallible {
    let search_domains = Reporter::new("search domains");
    let servers = Reporter::new("DNS servers");
    let failures = Failures::new("compare the DNS settings of pods with those of this machine");
    let name = format!("kubernetes.default.svc.{}", profile.cluster_domain());
    // The search domains that had no wildcard at the last check, and the time of that check.
    let mut sound = (Vec::new(), Instant::now());
    loop {
        sleep(LOOK_EVERY).await;
        let Some(wanted) = failures.note(for_new_pods(config)) else { continue };
        match of_core_dns(config).await {
            Ok(used) => {
                servers.show(Severity::Warning, used.and_then(|used| stale(&used, &wanted)), RECREATE)
            }
            // Only log this, because the readiness check already reports a runtime that does not answer.
            Err(error) => tracing::debug!("cannot read the DNS settings of CoreDNS: {error}"),
        }
        let Some(server) = profile.cluster_dns().map(|address| SocketAddr::new(address, PORT)) else {
            continue;
        };
        if wanted.search.is_empty() || wanted.search == sound.0 && sound.1.elapsed() < SEARCH_EVERY {
            search_domains.resolve();
        } else if dns::answers(server, &name).await {
            let found = wildcard(server, &name, &wanted.search).await;
            sound = (if found.is_none() { wanted.search } else { Vec::new() }, Instant::now());
            search_domains.show(Severity::Warning, found, WILDCARD_REMEDY);
        }
    }
}

fn for_new_pods(config: &Config) -> Result<Resolver, BoxError> {
    let file = config.kubelet.resolv_conf_in_use(&config.paths)?;
    // An empty path gives pods no DNS settings of the machine.
    let text = if file.as_os_str().is_empty() { Vec::new() } else { fs::read(file)? };
    Ok(Resolver::parse(&String::from_utf8_lossy(&text)))
}

/// The settings that this node's CoreDNS pod got when it was created. `None` if the node has no such pod.
async fn of_core_dns(config: &Config) -> Result<Option<Resolver>, BoxError> {
    let runtime = config.runtime_client();
    let containers = runtime.running_containers().await?;
    let found =
        containers.iter().find(|found| found.is_of_system() && found.fact("container.name") == "coredns");
    let Some(container) = found else { return Ok(None) };
    let Some(pid) = runtime.process_of(container).await? else { return Ok(None) };
    Ok(Some(Resolver::parse(&fs::read_to_string(format!("/proc/{pid}/root/etc/resolv.conf"))?)))
}

fn stale(used: &Resolver, wanted: &Resolver) -> Option<String> {
    let list = |resolver: &Resolver| {
        let sorted = BTreeSet::from_iter(resolver.servers.iter().map(|server| server.ip().to_string()));
        Vec::from_iter(sorted).join(", ")
    };
    let old = list(used);
    let new = list(wanted);
    (old != new && !new.is_empty()).then(|| {
        format!("the DNS servers of this machine have changed to {new}, but its CoreDNS pod still forwards to {old}")
    })
}

/// Describes the first search domain under which `name` resolves, although `name` is already fully qualified.
async fn wildcard(server: SocketAddr, name: &str, domains: &[String]) -> Option<String> {
    let ask = async |domain: &String| match dns::look_up(server, &format!("{name}.{domain}")).await {
        Answer::Exists(addresses) if addresses.is_empty() => Some(format!(
            "the DNS server claims that every name exists under the search domain {domain}, so pods with the C library musl, \
             such as those of Alpine images, cannot resolve {name} and external names"
        )),
        Answer::Exists(_) => Some(format!(
            "the search domain {domain} has a wildcard record, so pods resolve {name} and external names to the address in that record"
        )),
        Answer::NoSuchName | Answer::Silent => None,
    };
    join_all(domains.iter().map(ask)).await.into_iter().flatten().next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_other_servers_make_core_dns_stale() {
        let used = Resolver::parse("nameserver 192.0.2.1\nnameserver 192.0.2.2");
        let with = |text| stale(&used, &Resolver::parse(text));
        assert_eq!(
            with("search lan\nnameserver 192.0.2.2\nnameserver 192.0.2.1\nnameserver 192.0.2.1"),
            None
        );
        let message = with("nameserver 192.0.2.3").unwrap();
        assert!(message.contains("to 192.0.2.3, but") && message.ends_with("to 192.0.2.1, 192.0.2.2"));
    }

    #[tokio::test]
    async fn a_domain_is_named_only_if_every_name_exists_under_it() {
        let server = dns::tests::serve().await;
        let with = async |domain: &str| wildcard(server, "api.test", &["lan".into(), domain.into()]).await;
        assert_eq!(with("failing").await, None);
        assert!(with("wild").await.unwrap().contains("domain wild has a wildcard"));
        assert!(with("empty").await.unwrap().contains("domain empty, so pods with the C library musl"));
    }
}
