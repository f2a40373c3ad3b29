//! The files of `make release` on a fresh host: the install script, a node, an upgrade, and a controller in a pod.

use testkit::node::host::{self, Host};
use testkit::requirement;
use testkit::wait::until;

const TEST: &str = "a_release_installs_upgrades_and_runs_in_a_pod";

/// Waits until a script succeeds.
fn eventually(host: &Host, script: &str) {
    until(script, || {
        host.run(&format!("if ({script}) >/dev/null 2>&1; then echo yes; fi")).contains("yes").then_some(())
    });
}

#[test]
fn a_release_installs_upgrades_and_runs_in_a_pod() {
    let files = std::env::var("K0S_TEST_RELEASE").unwrap_or_default();
    let needs = "K0S_TEST_RELEASE, the directory that make release writes";
    if !requirement::is_met(!files.is_empty(), needs, TEST) || !host::is_possible(TEST) {
        return;
    }
    let dir = testkit::dir::Dir::new();
    let host = Host::start(dir.path(), "fresh", None);
    let architecture = controller::release::architecture();

    // containerd does not work on the host's overlay file system.
    host.run(&format!(
        "mkdir -p {0}/data /var/lib/k0s; mount --bind {0}/data /var/lib/k0s",
        dir.path().display()
    ));

    let refusal = host.run(&format!(
        "cp -r '{files}' /opt/changed; cd /opt/changed; file=$(ls k0s-v*-{architecture})
         echo >>$file; sha256sum $file >$file.sha256
         ! sh install.sh . 2>&1; test ! -e /usr/local/bin/k0s"
    ));
    assert!(refusal.contains("is not signed with the trusted key"), "{refusal}");

    host.run(&format!(
        "sh '{files}/install.sh' '{files}'
         cp '{files}'/k0s-image-*-{architecture} /var/lib/k0s/images/
         setsid k0s controller --single </dev/null >/var/log/k0s.log 2>&1 &"
    ));
    eventually(&host, "k0s status | grep -x 'Ready: true'");

    let refusal = host.run(&format!("! k0s upgrade /opt/changed/k0s-v*-{architecture} 2>&1"));
    assert!(refusal.contains("/etc/k0s/release.pub"), "{refusal}");
    host.run(&format!("k0s upgrade '{files}'/k0s-v*-{architecture}; test -e /usr/local/bin/k0s.previous"));

    host.run(
        r#"k0s kubectl run inner --image="localhost/k0s:$(k0s version | tr + -)" --image-pull-policy=Never"#,
    );
    eventually(&host, "k0s kubectl exec inner -- k0s status | grep -x 'Ready: true'");
    host.run("k0s kubectl exec inner -- k0s kubectl create configmap inside");
    assert!(!host.run("k0s kubectl get configmaps").contains("inside"));
}
