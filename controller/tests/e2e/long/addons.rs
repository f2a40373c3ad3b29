//! Real add-ons, installed by their own charts as the manual says. `cargo xtask addons` builds them.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use testkit::node::host;
use testkit::wait::until;

use crate::pods::apply;
use crate::releases::Site;

const LOAD_BALANCER: &str = include_str!("../../../../docs/operating/load-balancer.md");
const STORAGE_CLASS: &str = include_str!("../../../../docs/operating/storage-class.md");
/// Our build of cert-manager lacks the startup API check and the controller's health port, so the values disable both.
const CERTIFICATES: &str = "
apiVersion: helm.k0sproject.io/v1beta1
kind: Chart
metadata: {name: cert-manager, namespace: kube-system}
spec:
  chartName: ./charts/cert-manager
  namespace: cert-manager
  values: '{crds: {enabled: true}, startupapicheck: {enabled: false}, livenessProbe: {enabled: false}}'
---
{apiVersion: cert-manager.io/v1, kind: Issuer, metadata: {name: own}, spec: {selfSigned: {}}}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: web}
spec: {secretName: web, commonName: web.test, issuerRef: {name: own}}
";
/// A pod that copies its certificate to its volume and serves it from there, behind a Service of type LoadBalancer.
const WEB: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: web}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  terminationGracePeriodSeconds: 1
  volumes: [{name: www, persistentVolumeClaim: {claimName: web}}, {name: tls, secret: {secretName: web}}]
  containers:
    - name: web
      image: k0s.test/tools:1
      args: [-c, 'cat /tls/tls.crt >>/www/index.html && exec httpd -f -h /www']
      volumeMounts: [{name: www, mountPath: /www}, {name: tls, mountPath: /tls}]
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 80}]}}
";
const POLICY: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: none}, spec: {podSelector: {}}}";

fn example(page: &str) -> &str {
    page.split("```").nth(1).unwrap().trim_start_matches("yaml")
}

#[test]
fn a_pod_serves_an_issued_certificate_from_a_volume_through_a_load_balancer() {
    if !host::is_possible("a_pod_serves_an_issued_certificate_from_a_volume_through_a_load_balancer") {
        return;
    }
    let built = PathBuf::from(std::env::var_os("K0S_TEST_ADDONS").expect("run make test-long PART=addons"));
    // The controller runs no pods, so it reaches the webhooks through konnectivity. It also acts as the client outside the cluster.
    let site = Site::new(&["controller-1", "worker-1", "worker-2"], |machine| {
        machine.has_konnectivity = true;
        symlink(built.join("images.tar"), machine.data_dir().join("images/addons.tar")).unwrap();
    });
    let controller = &site.machines[0];
    let (outside, stack) = (controller.host(), controller.data_dir().join("manifests/site"));
    let subnet = outside.address.rsplit_once('.').unwrap().0;
    symlink(&built, controller.data_dir().join("charts")).unwrap();
    fs::create_dir(&stack).unwrap();
    let objects = [&example(LOAD_BALANCER).replace("192.0.2", subnet), example(STORAGE_CLASS), CERTIFICATES];
    fs::write(stack.join("addons.yaml"), objects.join("\n---\n")).unwrap();
    for chart in ["chart/metallb", "chart/local-path", "chart/cert-manager"] {
        until(chart, || {
            controller
                .try_kubectl(&["-nkube-system", "wait", "--for=condition=Ready", chart])
                .status
                .success()
                .then_some(())
        });
    }
    for starts in [1, 2] {
        apply(controller, WEB);
        let page = until("the page", || outside.page(&format!("{subnet}.240:80")));
        assert_eq!(page.matches("BEGIN CERTIFICATE").count(), starts, "{page}");
        controller.kubectl(&["delete", "pod/web"]);
    }
    let refused = controller.try_kubectl(&[
        "patch",
        "certificate/web",
        "--type=merge",
        "-p",
        r#"{"spec": {"duration": "1s"}}"#,
    ]);
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("\"webhook.cert-manager.io\" denied"),
        "{refused:?}"
    );
}

#[test]
fn calico_connects_two_nodes_and_enforces_a_policy() {
    if !host::is_possible("calico_connects_two_nodes_and_enforces_a_policy") {
        return;
    }
    let images = std::env::var_os("K0S_TEST_CALICO_IMAGES")
        .expect("run make test-long PART=addons-calico K0S_TEST_PULLS=1");
    for mode in ["vxlan", "bird"] {
        let site = Site::new(&["controller-1", "worker-1", "worker-2"], |machine| {
            fs::write(
                machine.config(),
                format!("spec: {{network: {{provider: calico, calico: {{mode: {mode}}}}}}}"),
            )
            .unwrap();
            symlink(&images, machine.data_dir().join("images/calico.tar")).unwrap();
            machine.has_konnectivity = true;
        });
        let controller = &site.machines[0];
        site.ends_on(controller::release::K0S);
        for name in ["server", "client"] {
            controller.kubectl(&[
                "run",
                name,
                "--image=k0s.test/tools:1",
                "--expose",
                "--port=80",
                "--",
                "-c",
                "httpd -f -h /etc",
            ]);
        }
        let answers = || {
            controller
                .try_kubectl(&["exec", "client", "--", "timeout", "3", "wget", "-O-", "server/hostname"])
                .status
                .success()
        };
        until("the server to answer", || answers().then_some(()));
        apply(controller, POLICY);
        until("the policy to hold", || (!answers()).then_some(()));
    }
}
