//! Parses the names of objects from the datastore's keys, and selects objects with kubectl's syntax. Needs no API server.

use std::fmt;

pub const DEFINITIONS: &str = "customresourcedefinitions.apiextensions.k8s.io";
/// Resources whose key prefix differs from their name. Each pair has the name in the key, and the resource's real name.
const RENAMED: [(&str, &str); 5] = [
    ("services/specs/", "services/"),
    ("services/endpoints/", "endpoints/"),
    ("minions/", "nodes/"),
    ("controllers/", "replicationcontrollers/"),
    ("ingress/", "ingresses/"),
];
const NO_OBJECTS: [&str; 3] = ["masterleases", "peerserverleases", "ranges"];
/// Resources that change all the time. They are selected only if the user names their kind.
const NOISY: [&str; 2] = ["events", "leases"];
/// API groups whose name does not appear in the datastore keys of their objects.
const BUILT_IN_GROUPS: [&str; 4] = ["apps", "autoscaling", "batch", "policy"];
const SHORT_NAMES: &str = "cj=cronjobs cm=configmaps crd=customresourcedefinitions crds=customresourcedefinitions \
    csr=certificatesigningrequests deploy=deployments ds=daemonsets ep=endpoints ev=events hpa=horizontalpodautoscalers \
    ing=ingresses limits=limitranges netpol=networkpolicies no=nodes ns=namespaces pc=priorityclasses pdb=poddisruptionbudgets \
    po=pods pv=persistentvolumes pvc=persistentvolumeclaims quota=resourcequotas rc=replicationcontrollers rs=replicasets \
    sa=serviceaccounts sc=storageclasses sts=statefulsets svc=services";
/// Resources that are created first, because other objects refer to them.
const FIRST: &str = "namespaces customresourcedefinitions.apiextensions.k8s.io priorityclasses runtimeclasses storageclasses \
    servicecidrs persistentvolumes serviceaccounts secrets configmaps clusterroles roles persistentvolumeclaims services";
/// Resources that are created last, because they can refuse or change other objects.
const LAST: &str = "limitranges resourcequotas apiservices.apiregistration.k8s.io mutatingadmissionpolicybindings \
    validatingadmissionpolicybindings mutatingwebhookconfigurations validatingwebhookconfigurations";

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    /// The resource's plural name. For an extension, a dot and its API group follow.
    pub resource: String,
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    pub name: String,
}

#[derive(Debug, Clone, Default)]
pub struct Selection {
    pub namespace: Option<String>,
    /// `KIND` or `KIND/NAME`; several kinds are separated by commas.
    pub object: Option<String>,
}

/// True for the resource of a CustomResourceDefinition.
pub fn is_custom(resource: &str) -> bool {
    resource.contains('.') && ![DEFINITIONS, "apiservices.apiregistration.k8s.io"].contains(&resource)
}

impl Name {
    pub fn of(key: &[u8]) -> Option<Name> {
        let path = std::str::from_utf8(key).ok()?.strip_prefix("/registry/")?;
        let renamed =
            RENAMED.iter().find_map(|(stored, real)| Some(format!("{real}{}", path.strip_prefix(stored)?)));
        let (first, rest) = renamed.as_deref().unwrap_or(path).split_once('/')?;
        let (resource, rest) = match first.contains('.') {
            true => rest.split_once('/').map(|(plural, rest)| (format!("{plural}.{first}"), rest))?,
            false => (first.to_owned(), rest),
        };
        let (namespace, name) = rest.split_once('/').unwrap_or(("", rest));
        (!NO_OBJECTS.contains(&first)).then(|| Name {
            resource,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        })
    }

    /// Returns the name of a cluster-scoped object.
    pub fn global(resource: &str, name: &str) -> Name {
        Name { resource: resource.to_owned(), namespace: String::new(), name: name.to_owned() }
    }

    /// True for events and leases, which change all the time.
    pub fn is_noisy(&self) -> bool {
        NOISY.contains(&self.resource.as_str())
    }

    /// A sort key for the order in which objects are created.
    pub fn rank(&self) -> (u8, usize) {
        let place = |list: &str| list.split_whitespace().position(|resource| resource == self.resource);
        match (place(FIRST), place(LAST)) {
            (Some(place), _) => (0, place),
            (_, Some(place)) => (2, place),
            _ => (1, self.resource.contains('.').into()),
        }
    }

    /// The reverse of [`Name::of`].
    pub fn key(&self) -> String {
        let real = match self.resource.split_once('.') {
            Some((plural, group)) => format!("{group}/{plural}/"),
            None => format!("{}/", self.resource),
        };
        let directory =
            RENAMED.iter().find(|(_, of)| *of == real).map_or(real.as_str(), |(stored, _)| stored);
        format!(
            "/registry/{directory}{}{}{}",
            self.namespace,
            if self.namespace.is_empty() { "" } else { "/" },
            self.name
        )
    }

    fn is_of_kind(&self, given: &str) -> bool {
        let given = given.to_lowercase();
        let (kind, wanted_group) = given.split_once('.').unwrap_or((&given, ""));
        let (plural, group) = self.resource.split_once('.').unwrap_or((&self.resource, ""));
        let is_built_in = BUILT_IN_GROUPS.contains(&wanted_group) || wanted_group.ends_with(".k8s.io");
        let is_short =
            SHORT_NAMES.split_whitespace().any(|pair| pair.split_once('=') == Some((kind, plural)));
        let is_long = plural.strip_prefix(kind).is_some_and(|ending| ["", "s", "es"].contains(&ending))
            || kind.strip_suffix('y').is_some_and(|stem| plural.strip_suffix("ies") == Some(stem));
        (is_short || is_long)
            && (wanted_group.is_empty() || wanted_group == group || group.is_empty() && is_built_in)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.resource, self.name)?;
        if self.namespace.is_empty() { Ok(()) } else { write!(f, " in {}", self.namespace) }
    }
}

impl Selection {
    pub fn has(&self, object: &Name) -> bool {
        let Some(given) = &self.object else {
            // Selecting a namespace also selects the Namespace object itself.
            let home = if object.resource == "namespaces" { &object.name } else { &object.namespace };
            return !object.is_noisy() && self.namespace.as_ref().is_none_or(|wanted| wanted == home);
        };
        let (kinds, name) = given.split_once('/').unwrap_or((given, &object.name));
        let is_inside = object.namespace.is_empty()
            || self.namespace.as_ref().is_none_or(|wanted| *wanted == object.namespace);
        is_inside && name == object.name && kinds.split(',').any(|kind| object.is_of_kind(kind))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_are_found_by_the_names_that_kubectl_takes() {
        let keys = [
            "services/specs/shop/web",
            "services/endpoints/shop/web",
            "deployments/shop/web",
            "networkpolicies/shop/web",
            "ingress/shop/web",
            "example.com/widgets/shop/web",
            "namespaces/shop",
            "minions/web",
            "leases/shop/web",
            "ranges/serviceips",
            "configmaps/other/web",
        ];
        let selected = |object: Option<&str>| {
            let selection =
                Selection { namespace: Some("shop".to_owned()), object: object.map(str::to_owned) };
            let is_selected = |n: &usize| {
                Name::of(format!("/registry/{}", keys[*n]).as_bytes())
                    .is_some_and(|name| selection.has(&name))
            };
            (0..keys.len()).filter(is_selected).collect::<Vec<_>>()
        };
        assert_eq!(selected(None), [0, 1, 2, 3, 4, 5, 6]);
        for (n, given) in [
            "svc",
            "endpoints/web",
            "Deployment.apps",
            "networkpolicy",
            "ingress",
            "widget.example.com",
            "ns/shop",
            "node",
            "lease",
        ]
        .iter()
        .enumerate()
        {
            assert_eq!(selected(Some(given)), [n], "{given}");
        }
        assert_eq!(selected(Some("svc,deploy")), [0, 2]);
        assert!(
            selected(Some("services.serving.knative.dev")).is_empty()
                && selected(Some("svc/other")).is_empty()
        );
    }
}
