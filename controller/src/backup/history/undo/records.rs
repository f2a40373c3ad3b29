//! Keeps `k0s history undo` from reverting k0s's own records of machines, releases and keys. Pure.
//!
//! An undo changes only the datastore. The machines and their files stay as they are.
//! `docs/internals/going-back.md` lists every record.

use serde_json::Value;

use crate::backup::history::manifest::remove;
use crate::backup::history::names::{Name, Selection};
use crate::kubernetes::resources::plan::{ATTEMPT, HISTORY, PAUSED};

const PLANS: &str = "plans.autopilot.k0sproject.io";
const CONTROL_NODES: &str = "controlnodes.autopilot.k0sproject.io";
const MEMBERS: &str = "etcdmembers.etcd.k0sproject.io";
/// Resources that describe machines and operations. An undo restores them only if the user names their kind.
const OF_MACHINES: [&str; 10] = [
    "nodes",
    "csinodes",
    "volumeattachments",
    "resourceslices",
    "certificatesigningrequests",
    "podcertificaterequests",
    "updateconfigs.autopilot.k0sproject.io",
    PLANS,
    CONTROL_NODES,
    MEMBERS,
];
/// Prefixes of the annotations and labels with which k0s and Autopilot describe the present state of a machine.
const MACHINE_STATE: [&str; 3] =
    ["k0s.k0sproject.io/", "k0sproject.io/autopilot-", "autopilot.k0sproject.io/"];
/// Annotation of a Node that a Plan has cordoned.
const CORDONED: &str = "autopilot.k0sproject.io/cordoned";
const NEVER: &str = "an undo never restores this object. The object must match the current machines, releases and keys, which an undo \
    does not change";

/// How much of an object's kind and name the user must specify before an undo restores the object.
#[derive(Debug, PartialEq, Eq)]
enum Needs {
    Nothing,
    Kind,
    KindAndName,
    /// The object is never restored.
    Impossible,
}

fn needs(object: &Name) -> Needs {
    let name = object.name.as_str();
    match (object.resource.as_str(), object.namespace.as_str()) {
        ("configmaps", "kube-system")
            if ["k0s-upgrade", "k0s-certificates", "k0s-images", "extension-apiserver-authentication"]
                .contains(&name)
                || name.starts_with("k0s-kubernetes-1.")
                || name.starts_with("worker-config-") =>
        {
            Needs::Impossible
        }
        ("secrets", "kube-system") if name == "k0s-key-rotation" => Needs::Impossible,
        // A join token is invalidated by deleting its Secret, so restore that Secret only if the user names it.
        ("secrets", "kube-system") if name.starts_with("bootstrap-token-") => Needs::KindAndName,
        ("leases", "kube-node-lease") => Needs::Impossible,
        (resource, _) if OF_MACHINES.contains(&resource) => Needs::Kind,
        _ => Needs::Nothing,
    }
}

/// True if the undo may restore the object. Fails with the reason if the selection names an object that is never restored.
pub fn may_return(object: &Name, selection: &Selection) -> Result<bool, String> {
    let given = selection.object.as_ref().filter(|_| selection.has(object));
    let has_name = given.is_some_and(|given| given.contains('/'));
    match needs(object) {
        Needs::Nothing => Ok(true),
        Needs::Kind => Ok(given.is_some()),
        Needs::KindAndName => Ok(has_name),
        Needs::Impossible if has_name => Err(NEVER.to_owned()),
        Needs::Impossible => Ok(false),
    }
}

/// Edits `stored` so that restoring it triggers no action on a machine, such as an upgrade or leaving the cluster. `live` is null
/// if the object is missing.
pub fn protect(object: &Name, stored: &mut Value, live: &Value) {
    match object.resource.as_str() {
        "nodes" | CONTROL_NODES => {
            if [&*stored, live].iter().any(|node| node["metadata"]["annotations"][CORDONED].is_string()) {
                keep_live(stored, live, "/spec", |field| field == "unschedulable");
            }
            for place in ["/metadata/annotations", "/metadata/labels"] {
                keep_live(stored, live, place, |key| {
                    MACHINE_STATE.iter().any(|start| key.starts_with(start))
                });
            }
        }
        PLANS => {
            keep_live(stored, live, "/metadata/annotations", |key| [ATTEMPT, HISTORY, PAUSED].contains(&key));
            // Pause the old Plan, which would otherwise run again and might install an older release.
            if stored["spec"] != live["spec"] {
                stored["metadata"]["annotations"][PAUSED] = "true".into();
            }
        }
        MEMBERS => keep_live(stored, live, "/spec", |field| field == "leave"),
        _ => {}
    }
}

/// Copies the chosen fields below the path `place` from `live` to `stored`.
fn keep_live(stored: &mut Value, live: &Value, place: &str, is_chosen: impl Fn(&str) -> bool) {
    let chosen = |object: &Value| -> Vec<(String, Value)> {
        let fields = object.pointer(place).and_then(Value::as_object).into_iter().flatten();
        fields.filter(|(key, _)| is_chosen(key)).map(|(key, value)| (key.clone(), value.clone())).collect()
    };
    for (key, _) in chosen(stored) {
        remove(stored, place, &[key.as_str()]);
    }
    for (key, value) in chosen(live) {
        place.split('/').skip(1).fold(&mut *stored, |parent, field| &mut parent[field])[key] = value;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn records_of_releases_and_keys_never_come_back_and_join_tokens_only_by_name() {
        for (key, given, expected) in [
            ("configmaps/kube-system/coredns", None, Some(true)),
            ("configmaps/shop/k0s-upgrade", None, Some(true)),
            ("configmaps/kube-system/k0s-upgrade", None, Some(false)),
            ("configmaps/kube-system/k0s-certificates", Some("cm"), Some(false)),
            ("configmaps/kube-system/extension-apiserver-authentication", None, Some(false)),
            ("configmaps/kube-system/k0s-kubernetes-1.37", Some("cm/k0s-kubernetes-1.37"), None),
            ("secrets/kube-system/k0s-key-rotation", Some("secret/k0s-key-rotation"), None),
            ("secrets/kube-system/bootstrap-token-abc", Some("secrets"), Some(false)),
            ("secrets/kube-system/bootstrap-token-abc", Some("secret/bootstrap-token-abc"), Some(true)),
            ("leases/kube-node-lease/box", Some("leases"), Some(false)),
            ("autopilot.k0sproject.io/updateconfigs/site", None, Some(false)),
            ("minions/box", None, Some(false)),
            ("minions/box", Some("nodes"), Some(true)),
        ] {
            let object = Name::of(format!("/registry/{key}").as_bytes()).unwrap();
            let selection = Selection { namespace: None, object: given.map(str::to_owned) };
            assert_eq!(may_return(&object, &selection).ok(), expected, "{key} with {given:?}");
        }
    }

    #[test]
    fn a_restored_object_makes_no_machine_act() {
        let protected = |resource, mut stored: Value, live: Value| {
            protect(&Name::global(resource, "name"), &mut stored, &live);
            stored
        };
        let release = "k0s.k0sproject.io/release";
        let annotations =
            json!({"team": "a", release: "old", CORDONED: "true", "k0s.k0sproject.io/go-back": "1"});
        assert_eq!(
            protected(
                "nodes",
                json!({"metadata": {"annotations": annotations}, "spec": {"unschedulable": true}}),
                json!({"metadata": {"annotations": {release: "new"}}})
            ),
            json!({"metadata": {"annotations": {"team": "a", release: "new"}}, "spec": {}})
        );
        let plan = json!({"metadata": {"name": "autopilot"}, "spec": {"id": "old"}});
        assert_eq!(protected(PLANS, plan.clone(), plan.clone()), plan);
        assert_eq!(protected(PLANS, plan, Value::Null)["metadata"]["annotations"][PAUSED], "true");
        let member = |leave| json!({"spec": {"leave": leave}});
        assert_eq!(protected(MEMBERS, member(true), member(false)), member(false));
    }
}
