//! A running cluster renews its certificates before they expire, and also serves a certificate that the user supplies.

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use rcgen::{CertifiedKey, generate_simple_self_signed};
use testkit::node::Cluster;
use testkit::wait::until;

/// Lifetime of the certificates, which are renewed when a third of it is left. It must be long enough for a slow start.
const LIFETIME: Duration = Duration::from_secs(90);

/// The console is a full pipe that is never read. k0s must keep working although it cannot write a log line there.
#[test]
fn a_cluster_outlives_its_certificates_and_needs_no_console() {
    let mut cluster = Cluster::new();
    let custom = custom_certificate(&cluster);
    let (_unread, mut console) = io::pipe().unwrap();
    rustix::io::ioctl_fionbio(&console, true).unwrap();
    while console.write(&[b'x'; 4096]).is_ok() {}
    rustix::io::ioctl_fionbio(&console, false).unwrap();
    cluster.start_on(console.into());
    let started = Instant::now();
    let certificate = |cluster: &Cluster| fs::read(cluster.data_dir().join("pki/server.crt")).unwrap();

    let pids = |cluster: &Cluster| {
        let ready =
            |name| cluster.component(name).filter(|(.., state)| state == "ready").map(|(pid, ..)| pid);
        Some([ready("kube-apiserver")?, ready("kube-controller-manager")?, ready("kube-scheduler")?])
    };
    let before = until("all components to be ready", || pids(&cluster));
    let first = certificate(&cluster);
    for (name, trusted) in
        [("api.example.com", &custom), ("localhost", &cluster.data_dir().join("pki/ca.crt"))]
    {
        assert!(namespaces(&cluster, name, trusted).contains("kube-system"), "{name}");
    }

    until("a renewal", || (certificate(&cluster) != first).then_some(()));
    let after = until("restarted components to be ready", || {
        pids(&cluster).filter(|now| now[1] != before[1] && now[2] != before[2])
    });
    until("the first certificates to expire", || (started.elapsed() > LIFETIME).then_some(()));
    // kube-apiserver reloads its certificates without a restart.
    assert_eq!(after[0], before[0]);
    assert!(cluster.kubectl(&["get", "namespaces"]).contains("kube-system"));

    cluster.k0s(&["stop"]);
    let (status, _) = cluster.wait_until_ended();
    assert!(status.success(), "{status}");
}

/// Configures a certificate whose names overlap those that the cluster's own clients use.
fn custom_certificate(cluster: &Cluster) -> std::path::PathBuf {
    let names = ["api.example.com", "localhost", "127.0.0.1"].map(str::to_owned);
    let CertifiedKey { cert, signing_key } = generate_simple_self_signed(names).unwrap();
    let (certificate, key) = (cluster.dir().join("custom.crt"), cluster.dir().join("custom.key"));
    fs::write(&certificate, cert.pem()).unwrap();
    fs::write(&key, signing_key.serialize_pem()).unwrap();
    let config = fs::read_to_string(cluster.config()).unwrap();
    let api = format!(
        "api: {{ca: {{certificatesExpireAfter: {LIFETIME:?}}}, extraArgs: {{tls-cert-file: {}, tls-private-key-file: {}}}, ",
        certificate.display(),
        key.display()
    );
    fs::write(cluster.config(), config.replace("api: {", &api)).unwrap();
    certificate
}

/// Lists the namespaces as a client that connects by `name` and trusts only `ca`.
fn namespaces(cluster: &Cluster, name: &str, ca: &Path) -> String {
    let server = format!("--server=https://127.0.0.1:{}", cluster.port);
    let (name, ca) =
        (format!("--tls-server-name={name}"), format!("--certificate-authority={}", ca.display()));
    cluster.kubectl(&["get", "namespaces", &server, &name, &ca])
}
