//! Validates a node's labels and taints early. With an invalid label or taint, the kubelet would exit or keep failing to register.

const NAME_BYTES_MAX: usize = 63;
/// Labels that a kubelet may give its own node, although their prefix is reserved for Kubernetes.
const ALLOWED: [&str; 10] = [
    "kubernetes.io/arch",
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/instance-type",
    "beta.kubernetes.io/os",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
];

/// Checks the key and the value of a label or a taint.
pub fn check_pair(key: &str, value: &str) -> Result<(), &'static str> {
    let is_name = |name: &str| {
        let is_inner = |c: char| "-_.".contains(c);
        name.len() <= NAME_BYTES_MAX
            && name.trim_matches(is_inner) == name
            && name.chars().all(|c| c.is_ascii_alphanumeric() || is_inner(c))
    };
    let (domain, name) = key.split_once('/').unwrap_or(("a", key));
    let is_domain = domain.split('.').all(|part| super::identity::check_name(part).is_ok());
    match is_domain && !name.is_empty() && is_name(name) && is_name(value) {
        true => Ok(()),
        false => Err(
            "must have a key like name or example.com/name. The name and the value may each have at most 63 characters (letters, \
             digits, '-', '_' and '.'), and must begin and end with a letter or digit",
        ),
    }
}

/// Checks `key=value`.
pub fn check_label(label: &str) -> Result<(), &'static str> {
    let (key, value) = label.split_once('=').filter(|(key, _)| !key.is_empty()).ok_or("must be key=value")?;
    // The kubelet trims both the key and the value.
    let key = key.trim();
    check_pair(key, value.trim())?;
    let domain = format!(".{}", key.split_once('/').map_or("", |(domain, _)| domain));
    let is_below = |parents: [&str; 2]| parents.iter().any(|parent| domain.ends_with(parent));
    let is_allowed = ALLOWED.contains(&key) || is_below([".kubelet.kubernetes.io", ".node.kubernetes.io"]);
    match is_below([".kubernetes.io", ".k8s.io"]) && !is_allowed {
        true => Err(
            "is reserved by Kubernetes, so a node may not set it on itself: set it with `k0s kubectl label node`",
        ),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_those_that_a_kubelet_takes() {
        for good in [
            "a=",
            "example.com/Rack_1=7.a",
            "node.kubernetes.io/pool=x",
            "topology.kubernetes.io/zone=a",
            " a = b",
        ] {
            assert_eq!(check_label(good), Ok(()), "{good}");
        }
        for bad in [
            "a",
            "=b",
            "a=b c",
            "a/b/c=d",
            "A.com/b=c",
            "a=-b",
            "node-role.kubernetes.io/worker=",
            "k8s.io/a=b",
        ] {
            assert!(check_label(bad).is_err(), "{bad}");
        }
    }
}
