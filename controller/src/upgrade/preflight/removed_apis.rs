//! Finds the APIs that a minor release of Kubernetes removes, and the objects and clients that still use them.
//!
//! No table of APIs is needed, because an API server's metrics name each deprecated API that was requested, with the release that
//! removes it. This check never lists a resource that has a stable version, because the check itself would then appear in the
//! metrics as a client.

use std::collections::{BTreeMap, BTreeSet};

use hyper::Request;
use kube::Client;
use kube::api::ListParams;
use serde_json::Value;
use worker::host::causes::with_causes;
use worker::role::readiness::diagnosis::{items, text};

use super::{Finding, Kind};
use crate::kubernetes::api_client;
use crate::kubernetes::reconcile::{Describe, Failure};
use crate::upgrade::trial::probes::Prober;

/// Group and resource.
type Resource = (String, String);
/// The versions of each resource.
type Versions = BTreeMap<Resource, BTreeSet<String>>;

pub async fn in_use(prober: &Prober, minor: u32) -> Result<Vec<Finding>, Failure> {
    let client = prober.client()?;
    let served = built_in(&client).await?;
    let mut examples = BTreeMap::new();
    for (id @ (group, resource), versions) in
        served.iter().filter(|(_, versions)| versions.iter().all(|version| !is_stable(version)))
    {
        // List the newest version, which kube-controller-manager lists anyway.
        let Some(version) = versions.last() else { continue };
        let request = kube::core::Request::new(format!("/apis/{group}/{version}/{resource}"))
            .list_metadata(&ListParams::default().limit(1));
        let list: Value = client.request(request.map_err(kube::Error::BuildRequest)?).await?;
        examples.extend(
            items(&list["items"]).map(|object| (id.clone(), text(&object["metadata"]["name"]).to_owned())),
        );
    }
    let mut removed = Versions::new();
    for (url, _) in prober.servers().await?.iter().filter(|(_, served)| served.is_some()) {
        let server = api_client::admin_at(&prober.paths, url).map_err(|error| with_causes(&error))?;
        let metrics =
            server.request_text(get("/metrics")).await.describe("cannot read the API server's metrics")?;
        for (resource, version) in metrics.lines().filter_map(|line| removed_by(line, minor)) {
            removed.entry(resource).or_default().insert(version);
        }
    }
    Ok(findings(&served, &removed, &examples, minor))
}

fn is_stable(version: &str) -> bool {
    !version.contains("alpha") && !version.contains("beta")
}

fn get(path: &str) -> Request<Vec<u8>> {
    Request::get(path).body(Vec::new()).expect("the path is valid")
}

/// Returns the built-in Kubernetes resources that can be listed, except those of the core group.
async fn built_in(client: &Client) -> kube::Result<Versions> {
    let own = "/apis/apiregistration.k8s.io/v1/apiservices?labelSelector=kube-aggregator.kubernetes.io/automanaged%3Donstart";
    let services = client.request::<Value>(get(own)).await?;
    let mut served = Versions::new();
    let groups: Vec<_> = items(&services["items"])
        .map(|service| ["group", "version"].map(|field| text(&service["spec"][field])))
        .collect();
    for [group, version] in groups.into_iter().filter(|[group, _]| !group.is_empty()) {
        let listed = crate::kubernetes::reconcile::api::optional(
            client.list_api_group_resources(&format!("{group}/{version}")).await,
        )?;
        for resource in listed.unwrap_or_default().resources {
            if resource.verbs.iter().any(|verb| verb == "list") {
                served.entry((group.to_owned(), resource.name)).or_default().insert(version.to_owned());
            }
        }
    }
    Ok(served)
}

fn removed_by(line: &str, minor: u32) -> Option<(Resource, String)> {
    let labels = line.strip_prefix("apiserver_requested_deprecated_apis{")?;
    let label = |name: &str| {
        labels.split(',').find_map(|label| label.strip_prefix(name)?.split('"').nth(1)).map(str::to_owned)
    };
    let removal: u32 = label("removed_release=")?.strip_prefix("1.")?.parse().ok()?;
    (removal <= minor).then_some(((label("group=")?, label("resource=")?), label("version=")?))
}

fn findings(
    served: &Versions,
    removed: &Versions,
    examples: &BTreeMap<Resource, String>,
    minor: u32,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (id @ (group, resource), gone) in removed {
        let api = format!(
            "Kubernetes 1.{minor} removes {resource}.{group} {}",
            Vec::from_iter(gone.iter().cloned()).join(" and ")
        );
        let is_all_gone = served
            .get(id)
            .is_some_and(|all| !all.iter().any(|version| is_stable(version)) && all.last() == gone.last());
        let text = match (is_all_gone, examples.get(id)) {
            (true, Some(example)) => {
                format!("{api}, and the cluster has such objects, for example {example}: delete them")
            }
            (true, None) => continue,
            _ => format!(
                "{api}, which a client has used since the API server's last start: \
                 update that client (the audit log marks its requests with k8s.io/removed-release)"
            ),
        };
        findings.push(Finding { refusal: Some(Kind::RemovedApis), text });
    }
    for (id @ (group, resource), example) in examples {
        if !removed.contains_key(id) && served[id].iter().all(|version| version.contains("alpha")) {
            let text = format!(
                "{resource}.{group} is an alpha API, which any release may remove, and the cluster has the object {example}: \
                 read the release notes of Kubernetes 1.{minor}"
            );
            findings.push(Finding { refusal: None, text });
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_count_if_no_version_stays_and_clients_otherwise() {
        let line = r#"apiserver_requested_deprecated_apis{group="g",removed_release="1.37",resource="r",subresource="",version="v1beta1"} 1"#;
        assert_eq!([removed_by(line, 36), removed_by(&line.replace("1.37", ""), 37)], [None, None]);
        let (id, version) = removed_by(line, 37).unwrap();
        for (versions, example, expected) in [
            (&["v1", "v1beta1"][..], None, &["r.g v1beta1, which a client"][..]),
            (&["v1beta1", "v1beta2"], Some("mine"), &["a client"]),
            (&["v1alpha1", "v1beta1"], Some("mine"), &["for example mine"]),
            (&["v1beta1"], None, &[]),
        ] {
            let served = [(id.clone(), versions.iter().map(ToString::to_string).collect())].into();
            let examples = example.iter().map(|name| (id.clone(), name.to_string())).collect();
            let found = findings(&served, &[(id.clone(), [version.clone()].into())].into(), &examples, 37);
            assert!(
                found.len() == expected.len()
                    && found.iter().zip(expected).all(|(found, text)| found.text.contains(text)),
                "{found:?}"
            );
        }
    }
}
