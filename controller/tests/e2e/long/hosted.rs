//! A control plane as k0smotron hosts it. It runs in an unprivileged container that loses its data directory at every start. It uses an
//! external etcd and the keys of Cluster API, and sits behind an ingress that routes by the TLS server name.

use std::fs;
use std::io;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::thread;

use serde_json::{Value, json};
use testkit::node::network::{Network, address};
use testkit::node::{Cluster, host};
use testkit::process::Process;
use testkit::programs::upstream;
use testkit::wait::until;

use crate::programs::field;

const NAME: &str = "api.tenant.test";
/// The machine that runs etcd and the ingress. Each of the other machines stands for one start of the control plane's pod.
const MANAGEMENT: usize = 1;
const CAPABILITIES: &str = "-all,+chown,+dac_override,+fowner,+fsetid,+kill,+setgid,+setuid,+setpcap,+net_bind_service,+net_raw,+sys_chroot,+mknod,+audit_write,+setfcap";
const KEYS: &str = "
for name in ca front-proxy-ca etcd-ca apiserver-etcd-client sa; do openssl genrsa -traditional -out $name.key 2048; done
for name in ca front-proxy-ca etcd-ca; do
    openssl req -x509 -key $name.key -subj /CN=kubernetes -days 3650 -addext keyUsage=digitalSignature,keyEncipherment,keyCertSign -out $name.crt
done
openssl req -x509 -CA etcd-ca.crt -CAkey etcd-ca.key -key apiserver-etcd-client.key -subj /CN=etcd -days 365 \
    -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:$etcd -out apiserver-etcd-client.crt
openssl rsa -in sa.key -pubout -out sa.pub
chmod 644 *";
/// A proxy on each node serves the API to pods. Until a proxy runs, the Endpoints have an unreachable address.
const ENDPOINTS: &str = "{apiVersion: v1, kind: Endpoints, metadata: {name: kubernetes}, \
    subsets: [{addresses: [{ip: 192.0.2.4}], ports: [{name: https, port: 7443}]}]}";

fn spec() -> Value {
    let api = json!({"port": 30443, "sans": [NAME], "externalAddress": format!("{NAME}:443"), "extraArgs": {"endpoint-reconciler-type": "none"}});
    json!({"api": api, "konnectivity": {"agentPort": 30132, "externalAddress": "tunnel.tenant.test:443"}})
}

fn pod(network: &Network, machine: usize, keys: &Path) -> Cluster {
    let container = format!(
        "hostname kmc-0; mount -o bind,ro $STACK $STACK; exec setpriv --bounding-set={CAPABILITIES} \"$@\""
    );
    let on = network.on(machine);
    let mut pod = Cluster::through(&Vec::from_iter(
        on.iter().map(String::as_str).chain(["unshare", "--mount", "sh", "-ec", &container, "sh"]),
    ));
    let (data, keys) = (pod.data_dir().display().to_string(), keys.display());
    // Lay out the files with the symlinks that the kubelet creates when it mounts a ConfigMap.
    network.run(machine, &format!(
        "mkdir -p {data}/pki {data}/manifests/ingress/..1; cp {keys}/*.* {data}/pki; cd {data}/manifests/ingress
         echo '{ENDPOINTS}' >..1/0.yaml; ln -s ..1 ..data; ln -s ..data/0.yaml ."
    ));
    pod.set_variable("STACK", &format!("{data}/manifests/ingress"));
    let mut spec = spec();
    spec["storage"]["etcd"]["externalCluster"] = json!({
        "endpoints": [format!("https://{}:2379", address(MANAGEMENT))],
        "etcdPrefix": "tenant",
        "caFile": format!("{data}/pki/etcd-ca.crt"),
        "clientCertFile": format!("{data}/pki/apiserver-etcd-client.crt"),
        "clientKeyFile": format!("{data}/pki/apiserver-etcd-client.key"),
    });
    fs::write(pod.config(), json!({"spec": spec}).to_string()).unwrap();
    pod.use_default_storage();
    pod.has_konnectivity = true;
    pod.arguments = vec!["--enable-dynamic-config".into(), "--disable-components=endpoint-reconciler".into()];
    pod.start();
    pod.wait_until_up();
    pod
}

/// Forwards a connection to the pod if its TLS server name is [`NAME`].
fn forward(client: &TcpStream) -> Option<()> {
    let mut hello = [0; 4096];
    client.peek(&mut hello).ok().filter(|_| String::from_utf8_lossy(&hello).contains(NAME))?;
    let server =
        &[2, 3].into_iter().find_map(|machine| TcpStream::connect((address(machine), 30443)).ok())?;
    thread::scope(|scope| {
        for (mut from, mut to) in [(client, server), (server, client)] {
            scope.spawn(move || (io::copy(&mut from, &mut to), to.shutdown(Shutdown::Both)));
        }
    });
    Some(())
}

#[test]
fn a_worker_joins_a_hosted_control_plane_and_outlasts_its_pod() {
    if !host::is_possible("a_worker_joins_a_hosted_control_plane_and_outlasts_its_pod") {
        return;
    }
    let (network, keys, management) = (Network::new(3), tempfile::tempdir().unwrap(), address(MANAGEMENT));
    network.run(MANAGEMENT, &format!("cd {}; etcd={management}{KEYS}", keys.path().display()));
    let mut worker = Cluster::on_own_host("worker", Some(&network));
    let flags = format!(
        "--data-dir=data --listen-client-urls=https://{management}:2379 --advertise-client-urls=https://{management}:2379 \
         --client-cert-auth --trusted-ca-file=etcd-ca.crt --cert-file=apiserver-etcd-client.crt --key-file=apiserver-etcd-client.key"
    );
    let _etcd = Process::start(
        network.command(MANAGEMENT).arg(upstream("etcd")).args(flags.split(' ')).current_dir(&keys),
        &worker.dir().join("etcd.log"),
    );
    let mut first = pod(&network, 2, keys.path());
    first.wait_until_ready();
    assert!(first.k0s(&["kubeconfig", "create", "admin", "--groups", "system:masters"]).contains(NAME));

    fs::remove_dir_all(worker.data_dir().join("images")).unwrap();
    worker
        .host()
        .run(&format!("echo {management} {NAME} >>/etc/hosts; ip address add {}/24 dev eth0", address(9)));
    worker.be_a_worker();
    worker.arguments.push(first.k0s(&["token", "create", "--role=worker", "--expiry=0s"]).trim().to_owned());
    worker.start();
    network.enter(MANAGEMENT);
    let ingress = TcpListener::bind((management, 443)).unwrap();
    thread::spawn(move || {
        ingress.incoming().flatten().for_each(|client| drop(thread::spawn(move || forward(&client))))
    });
    field(&first, "default", "node/worker", ".kind");

    // k0smotron merges its whole configuration into the ClusterConfig, including the fields that apply to only one controller.
    let mut spec = spec();
    spec["network"]["kuberouter"]["metricsPort"] = 8765.into();
    first.kubectl(&[
        "-nkube-system",
        "patch",
        "clusterconfig/k0s",
        "--type=merge",
        "-p",
        &json!({"spec": spec}).to_string(),
    ]);
    until("the change", || {
        field(&first, "kube-system", "daemonset/kube-router", "..args").contains("8765").then_some(())
    });

    worker.kill();
    first.kubectl(&["delete", "node/worker"]);
    first.kill();
    worker.start();
    until("the worker to start alone", || worker.component("kubelet"));
    let second = pod(&network, 3, keys.path());
    field(&second, "default", "node/worker", ".kind");
    until("the new pod to lead", || second.log().contains("stack ingress has").then_some(()));
}
