//! Resolves names in a client pod as an application does, with the pod's search list, and explains the findings.
//!
//! The controller requests this test through an environment variable, and the pod adds one line of JSON to its results. A node of
//! an earlier release ignores the variable, and a controller of an earlier release does not set it.

use futures::future::join4;
use serde::{Deserialize, Serialize};
use worker::host::resolver::{Resolution, Resolver, WILDCARD_REMEDY};

use crate::health::check::{Fault, Outcomes};
use crate::operation::probe::Probe;

/// The environment variable that requests this test. Its value is the cluster's domain.
pub const VARIABLE: &str = "K0S_CHECK_CLUSTER_DOMAIN";
const SHORT: &str = "kubernetes.default";
/// A name outside the cluster. RFC 2606 reserves it for examples, and it resolves to real addresses.
const EXTERNAL: &str = "example.com";

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Finding {
    /// A search domain has answered for a name that does not belong to it.
    Captured {
        name: String,
        domain: String,
    },
    ShortNameUnknown,
    SilentDomain(String),
    ExternalNameUnknown,
}

/// Runs in the pod, and returns the line for its results.
pub async fn resolve(resolv_conf: &str, cluster_domain: &str) -> String {
    let resolver = Resolver::parse(resolv_conf);
    let full = format!("{SHORT}.svc.{cluster_domain}");
    let absolute = format!("{full}.");
    let (exact, of_short, of_full, of_external) = join4(
        resolver.resolve(&absolute),
        resolver.resolve(SHORT),
        resolver.resolve(&full),
        resolver.resolve(EXTERNAL),
    )
    .await;
    let found = examine(&exact, [(SHORT, of_short), (&full, of_full), (EXTERNAL, of_external)]);
    serde_json::to_string(&found).expect("it has plain values only")
}

/// `exact` is the resolution of the API's service without the search list. Only the worst finding is returned.
fn examine(exact: &Resolution, names: [(&str, Resolution); 3]) -> Option<Finding> {
    // If the cluster's DNS does not answer at all, return no finding, because the other DNS probes report that failure.
    let right = exact.addresses.first()?;
    let [(_, short), (_, full), (_, external)] = &names;
    let captured = names.iter().find_map(|(name, found)| {
        let domain = found.domain.clone().filter(|_| !found.addresses.contains(right))?;
        Some(Finding::Captured { name: (*name).to_owned(), domain })
    });
    captured
        .or((short.addresses.is_empty() && short.silent.is_empty()).then_some(Finding::ShortNameUnknown))
        .or(full.silent.last().cloned().map(Finding::SilentDomain))
        .or(external.addresses.is_empty().then_some(Finding::ExternalNameUnknown))
}

/// Adds to `outcomes` the finding in `line`, a line of JSON that a client pod on `node` has written.
pub fn judge(node: &str, line: &str, outcomes: &Outcomes) {
    let Ok(Some(finding)) = serde_json::from_str(line) else { return };
    // Give each warning a separate subject. Under the node's subject, the warning would hide the successful result for the
    // cluster's own names.
    let warn = |cause: String| {
        let remedy = "in an air-gapped cluster this is expected; otherwise check the DNS servers in the node's /etc/resolv.conf, \
            and see `k0s kubectl -n kube-system logs -l k8s-app=kube-dns`";
        outcomes.warn(Probe::Dns, &format!("{node} to {EXTERNAL}"), Fault::new(cause, remedy));
    };
    let fail =
        |cause: String, remedy| outcomes.fail_outside_trials(Probe::Dns, node, Fault::new(cause, remedy));
    match finding {
        Finding::Captured { name, domain } => fail(
            format!(
                "a pod gets a wrong address for {name}, because the search domain {domain} has a wildcard record"
            ),
            WILDCARD_REMEDY,
        ),
        Finding::ShortNameUnknown => fail(
            format!("a pod cannot resolve {SHORT}, because its search list lacks the cluster's domain"),
            "remove --cluster-domain from the node's --kubelet-extra-args, or set it to spec.network.clusterDomain",
        ),
        Finding::SilentDomain(domain) => warn(format!(
            "no DNS server answers for the search domain {domain}, so pods resolve external and fully qualified names slowly or not at all"
        )),
        Finding::ExternalNameUnknown => warn("a pod cannot resolve this external name".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(last_byte: u8, domain: Option<&str>) -> Resolution {
        let mut found = Resolution::default();
        found.addresses.push([192, 0, 2, last_byte].into());
        found.domain = domain.map(Into::into);
        found
    }

    fn with(short: Resolution, full: Resolution, external: Resolution) -> Option<Finding> {
        examine(&at(1, None), [("short", short), ("full", full), ("external", external)])
    }

    #[test]
    fn the_search_list_must_lead_to_the_right_address() {
        let short = || at(1, Some("svc.cluster.local"));
        assert_eq!(with(short(), at(1, None), at(2, None)), None);
        let captured = |name: &str| Some(Finding::Captured { name: name.into(), domain: "lan".into() });
        assert_eq!(with(short(), at(9, Some("lan")), at(9, Some("lan"))), captured("full"));
        assert_eq!(with(short(), at(1, None), at(9, Some("lan"))), captured("external"));
        assert_eq!(with(Resolution::default(), at(1, None), at(2, None)), Some(Finding::ShortNameUnknown));
        let mut slow = at(1, None);
        slow.silent.push("lan".into());
        assert_eq!(with(short(), slow, at(2, None)), Some(Finding::SilentDomain("lan".into())));
    }

    #[test]
    fn an_external_name_that_does_not_resolve_is_only_a_warning() {
        let found = with(at(1, Some("svc.cluster.local")), at(1, None), Resolution::default());
        let outcomes = Outcomes::default();
        judge("a", &serde_json::to_string(&found).unwrap(), &outcomes);
        let summary = outcomes.summary(std::time::Duration::ZERO);
        assert!(
            summary.passed && summary.to_string().contains("a to example.com: a pod cannot"),
            "{summary}"
        );
    }
}
