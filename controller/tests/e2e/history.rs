//! The local history of a cluster that has no `spec.backup`.

use std::fs;
use std::process::Command;

use testkit::effort;
use testkit::node::Cluster;
use testkit::process::run;

use crate::pods::apply;
use crate::refusals::error_of;
use crate::sandbox;
use crate::scheduled::{PASSWORD, SHOP};

#[test]
fn a_new_cluster_undoes_a_deletion_without_any_set_up() {
    let mut cluster = Cluster::new();
    cluster.run_api_alone();
    let config =
        fs::read_to_string(cluster.config()).unwrap().replace("api: {", "api: {encryptSecrets: true, ");
    fs::write(cluster.config(), &config).unwrap();
    cluster.start();
    cluster.wait_until_up();
    apply(&cluster, SHOP);
    let listed = on_terminal(&cluster.command(&["history", "list", "-n", "shop", "deploy"]));
    assert!(listed.contains(" BY ") && listed.contains("created  kubectl"), "{listed}");
    assert!(!cluster.k0s(&["history", "list", "-n", "shop"]).contains("kubectl"));

    let time = jiff::Timestamp::now().to_string();
    cluster.kubectl(&["-n", "shop", "delete", "deployment/web", "configmap/prices", "secret/login"]);
    cluster.kubectl(&["-n", "shop", "label", "service/web", "wrong=1"]);
    // After two rotations, the key that encrypted the deleted Secret is no longer in the keyring. The rotations take minutes, so only
    // `make test-long` runs them.
    for _ in 0..effort::choose(0, 2) {
        cluster.k0s(&["secrets-encrypt", "rotate"]);
    }
    cluster.kill();
    cluster.start();
    cluster.wait_until_up();
    let history = cluster.data_dir().join("db/history");
    assert!(!stored_text(&history).contains("hunter2"));
    assert!(stored_text(&history).contains("prices"));
    assert!(!cluster.k0s(&["status"]).contains("Backup"));

    assert!(cluster.k0s(&["history", "diff", "-n", "shop", "--from", &time]).contains("\n-kind: Deployment"));
    assert!(!cluster.k0s(&["history", "show", "-n", "shop", "--at", &time]).contains(PASSWORD));
    assert!(
        error_of(cluster.command(&["history", "show", "cm", "--at-revision=0"])).contains("it begins at")
    );
    let undone = cluster.k0s(&["history", "undo", "-n", "shop", "--at", &time]);
    assert!(
        undone.contains("services/web in shop: replaced")
            && undone.contains("deployments/web in shop: created"),
        "{undone}"
    );
    assert_eq!(cluster.kubectl_json(&["-n", "shop", "get", "secret/login"])["data"]["password"], PASSWORD);

    sandbox::a_copy_of_a_backup_is_browsed_and_reaches_nothing(&cluster);

    cluster.kill();
    fs::write(cluster.config(), format!("{config}  history: {{enabled: false}}\n")).unwrap();
    cluster.start();
    cluster.wait_until_up();
    assert!(!history.exists());
    assert!(error_of(cluster.command(&["history", "list"])).contains("spec.history.enabled"));
}

fn on_terminal(command: &Command) -> String {
    let words =
        [command.get_program()].into_iter().chain(command.get_args()).map(|word| word.to_str().unwrap());
    run(Command::new("script").args([
        "--quiet",
        "--return",
        "--command",
        &shlex::try_join(words).unwrap(),
        "/dev/null",
    ]))
}

/// Decompresses every zstd frame in the files of `directory`, and returns all their text.
fn stored_text(directory: &std::path::Path) -> String {
    const MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
    let mut text = Vec::new();
    for file in fs::read_dir(directory).unwrap() {
        let bytes = fs::read(file.unwrap().path()).unwrap();
        for start in (0..bytes.len()).filter(|start| bytes[*start..].starts_with(&MAGIC)) {
            std::io::copy(&mut zstd::Decoder::new(&bytes[start..]).unwrap().single_frame(), &mut text).ok();
        }
    }
    String::from_utf8_lossy(&text).into_owned()
}
