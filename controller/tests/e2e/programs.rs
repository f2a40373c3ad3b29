//! Kubernetes' programs say what they are, and k0s follows their release.

use testkit::node::Cluster;

pub fn the_server_names_its_build(cluster: &Cluster) {
    let version = cluster.kubectl_json(&["version"]);
    for side in ["clientVersion", "serverVersion"] {
        assert_eq!(version[side]["gitVersion"], format!("v{}+k0s", controller::release::KUBERNETES));
    }
}
