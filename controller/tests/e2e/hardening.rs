//! On a node with `spec.hardening: cis`, the manual's commands for each CIS item print what the manual says.
//! The checks in the module `powers` run on the same cluster.

use std::fs;

use testkit::node::{Cluster, host};
use testkit::process::stderr;
use testkit::wait::until;

use crate::scheduled::PASSWORD;

const PAGE: &str = include_str!("../../../docs/operating/hardening.md");
const CONFIG: &str = "
spec:
  hardening: cis
  api: {extraArgs: {enable-admission-plugins: PodNodeSelector}}
  extensions:
    helm:
      repositories: [{name: own, url: 'http://me:hunter2@127.0.0.1:9'}]
      charts: [{name: app, chartname: own/app, namespace: default}]
";

#[test]
fn a_hardened_node_matches_the_manuals_cis_evidence_and_table_of_permissions() {
    if !host::is_possible("a_hardened_node_matches_the_manuals_cis_evidence_and_table_of_permissions") {
        return;
    }
    let mut cluster = Cluster::on_own_host("hardened", None);
    cluster.use_default_storage();
    (cluster.has_konnectivity, cluster.port) = (true, 6443);
    cluster.arguments =
        ["--enable-worker", "--no-taints", "--enable-dynamic-config", "--enable-metrics-scraper"]
            .map(str::to_owned)
            .into();
    fs::write(cluster.config(), CONFIG).unwrap();
    cluster.start();
    cluster.wait_until_up();
    cluster.wait_until_ready();

    the_evidence_is_true(&cluster);
    let privileged = stderr(&cluster.try_kubectl(&["run", "a", "--image=k0s.test/tools:1", "--privileged"]));
    assert!(privileged.contains("baseline"), "{privileged}");
    assert!(cluster.k0s(&["secrets-encrypt", "status"]).contains("in clear text: 0"));
    until("the password to reach the chart's Secret", || {
        let secret =
            cluster.try_kubectl(&["-nkube-system", "get", "secret/k0s-addon-chart-app-repository", "-oyaml"]);
        String::from_utf8_lossy(&secret.stdout).contains(PASSWORD).then_some(())
    });
    let audit = fs::read_to_string(cluster.data_dir().join("audit/audit.log")).unwrap();
    assert!(audit.contains("secrets/k0s-addon-chart-app-repository"));
    let (status, objects) = (
        cluster.k0s(&["status", "-o", "json"]),
        cluster.kubectl(&["get", "-A", "-oyaml", "clusterconfigs,charts,configmaps,events,leases"]),
    );
    assert!(status.contains(r#""hardening": "cis""#), "{status}");
    for text in [audit, status, objects, cluster.log()] {
        assert!(!text.contains("hunter2") && !text.contains(PASSWORD));
    }
    crate::powers::each_credential_has_what_the_page_says(&cluster);
}

/// Runs the script of each section of the manual's page. Each code span in the last column of the section's table must occur in the
/// script's output. A span that follows the word "no" must not occur.
fn the_evidence_is_true(cluster: &Cluster) {
    let (data, run) = (cluster.data_dir().display().to_string(), cluster.run_dir().display().to_string());
    let mut checked = 0;
    for section in PAGE.split("\n### ").skip(1) {
        let Some((script, rows)) = section.split_once("```sh\n").and_then(|(_, rest)| rest.split_once("```"))
        else {
            continue;
        };
        let source = cluster.host().run(&script.replace("/var/lib/k0s", &data).replace("/run/k0s", &run));
        for evidence in rows.lines().filter_map(|row| row.strip_suffix(" |")?.rsplit('|').next()) {
            for pair in evidence.split('`').collect::<Vec<_>>().chunks_exact(2) {
                assert_eq!(source.contains(pair[1]), !pair[0].ends_with(" no "), "{evidence}\n{source}");
                checked += 1;
            }
        }
    }
    assert!(checked > 60, "{checked}");
}
