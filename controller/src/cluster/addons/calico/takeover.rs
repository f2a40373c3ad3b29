//! Keeps the pods that upstream k0s has started for Calico.
//!
//! Upstream's pod templates differ from ours in details, and any difference would replace the pods on all nodes. So a running template
//! stays while it has the images and the variables that the configuration asks for.

use std::collections::BTreeMap;

use kube::api::{DynamicObject, GroupVersionKind};
use kube::discovery::ApiResource;
use kube::{Api, Client, ResourceExt};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::cluster::objects::LAST_APPLIED;
use crate::reconcile::api;

/// Annotation of a workload, with the digest of our template that its own stands for.
const STANDS_FOR: &str = "k0s.k0sproject.io/template-digest";
/// The first differs in layout, and its settings are in other variables, too. Releases of upstream lack the others.
const NOT_COMPARED: [&str; 7] = [
    "CNI_NETWORK_CONFIG",
    "CALICO_ROUTER_ID",
    "FELIX_BPFCONNECTTIMELOADBALANCING",
    "FELIX_BPFHOSTNETWORKEDNATWITHOUTCTLB",
    "FELIX_DebugSkipCTLBCleanup",
    "FELIX_VXLANMTUV6",
    "FELIX_WIREGUARDMTUV6",
];

/// Gives each workload among `objects` the template that runs, if that has the same settings.
pub async fn keep_running_pods(client: &Client, objects: &mut [Value]) -> kube::Result<()> {
    for object in objects.iter_mut().filter(|object| object["spec"]["template"].is_object()) {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let kind = ApiResource::from_gvk(&GroupVersionKind::gvk("apps", "v1", &text(&object["kind"])));
        let workloads: Api<DynamicObject> = Api::namespaced_with(client.clone(), "kube-system", &kind);
        let live = api::optional(workloads.get_metadata(&text(&object["metadata"]["name"])).await)?;
        let manifest = live.and_then(|live| serde_json::from_str(live.annotations().get(LAST_APPLIED)?).ok());
        keep_template(object, &manifest.unwrap_or_default());
    }
    Ok(())
}

/// `running` is the manifest that was applied last.
fn keep_template(wanted: &mut Value, running: &Value) {
    let (ours, theirs) = (&wanted["spec"]["template"], &running["spec"]["template"]);
    let digest = hex::encode(Sha256::digest(ours.to_string()));
    let is_equivalent = match running["metadata"]["annotations"][STANDS_FOR].as_str() {
        Some(earlier) => earlier == digest,
        None => settings(ours) == settings(theirs),
    };
    if is_equivalent {
        wanted["spec"]["template"] = theirs.clone();
    }
    wanted["metadata"]["annotations"][STANDS_FOR] = digest.into();
}

/// Images and variables, by container and name. Of two variables with one name the last counts.
fn settings(template: &Value) -> BTreeMap<(Option<&str>, Option<&str>), &Value> {
    let containers = ["initContainers", "containers"].map(|list| template["spec"][list].as_array());
    let mut settings = BTreeMap::new();
    for container in containers.into_iter().flatten().flatten() {
        let of = container["name"].as_str();
        settings.extend(["image", "imagePullPolicy"].map(|field| ((of, Some(field)), &container[field])));
        let variables = container["env"].as_array().into_iter().flatten();
        let compared = variables.filter(|variable| NOT_COMPARED.iter().all(|name| variable["name"] != *name));
        settings.extend(compared.map(|variable| ((of, variable["name"].as_str()), &variable["value"])));
    }
    settings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn workload(image: &str, variables: &[(&str, &str)], probe: &str) -> Value {
        let env: Vec<_> =
            variables.iter().map(|(name, value)| json!({"name": name, "value": value})).collect();
        let container = json!({"name": "node", "image": image, "env": env, "livenessProbe": probe});
        json!({"spec": {"template": {"spec": {"containers": [container]}}}})
    }

    fn applied(image: &str, variables: &[(&str, &str)], running: &Value) -> Value {
        let mut wanted = workload(image, variables, "ours");
        keep_template(&mut wanted, running);
        wanted
    }

    #[test]
    fn a_running_template_stays_until_its_settings_change() {
        let upstream = workload(
            "a:1",
            &[("MTU", "1"), ("MINE", "x"), ("MTU", "2"), ("CNI_NETWORK_CONFIG", "")],
            "theirs",
        );
        let variables = [("MTU", "2"), ("MINE", "x")];
        let taken_over = applied("a:1", &variables, &upstream);
        assert_eq!(taken_over["spec"], upstream["spec"]);
        assert_eq!(applied("a:1", &variables, &taken_over), taken_over);
        for (image, variables, running) in [
            ("a:2", &variables[..], &upstream),
            ("a:1", &[("MTU", "1")], &upstream),
            ("a:1", &[("NEW", "1")], &upstream),
            ("a:1", &variables[..1], &upstream),
            ("a:1", &variables[..1], &taken_over),
            ("a:1", &variables, &Value::Null),
        ] {
            assert_eq!(
                applied(image, variables, running)["spec"],
                workload(image, variables, "ours")["spec"]
            );
        }
    }
}
