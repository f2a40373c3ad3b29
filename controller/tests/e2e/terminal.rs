//! The everyday commands on a terminal. `service` tests the commands that need a service manager.

use std::fs;
use std::process::Command;

use testkit::node::Cluster;
use testkit::wait::until;

/// Returns a shell command that runs `line` on a terminal with this many columns. The terminal has no input.
pub fn on_terminal(columns: usize, line: &str) -> String {
    let inside = format!("stty cols {columns}; TERM=xterm {line}");
    format!(
        "env -u NO_COLOR script --quiet --return --command {} /dev/null </dev/null",
        shlex::try_quote(&inside).unwrap()
    )
}

/// Returns what a command shows on a terminal of 60 columns, even if it fails. `variables` are shell assignments, such as `NO_COLOR=1`.
fn shown(cluster: &Cluster, variables: &str, arguments: &[&str]) -> String {
    let command = cluster.command(arguments);
    let words =
        [command.get_program()].into_iter().chain(command.get_args()).map(|word| word.to_str().unwrap());
    let line = on_terminal(60, &format!("{variables} {}", shlex::try_join(words).unwrap()));
    let output = Command::new("sh").args(["-c", &line]).output().unwrap();
    String::from_utf8(output.stdout).unwrap().replace("\r\n", "\n")
}

#[test]
fn a_controller_is_checked_restarted_pruned_and_stopped_on_a_terminal() {
    let mut cluster = Cluster::new();
    cluster.run_api_alone();
    cluster.start();
    until("the status socket", || cluster.run_dir().join("status.sock").exists().then_some(()));
    the_check_waits_for_the_start(&cluster);
    the_status_begins_with_its_verdict(&cluster);
    a_changed_configuration_needs_a_restart(&cluster);
    a_prune_counts_down(&cluster);

    assert!(shown(&cluster, "", &["stop"]).contains("Stopped k0s"));
    assert!(cluster.wait_until_ended().0.success());
    let again = shown(&cluster, "", &["stop"]).replace('\n', " ");
    assert!(again.contains("nothing was changed") && again.contains("Error: already stopped"), "{again}");
    assert!(shown(&cluster, "", &["restart"]).contains("k0s is not running"));
}

fn the_check_waits_for_the_start(cluster: &Cluster) {
    // Only an API server that is ready can say that the node does not exist.
    let refusal = shown(cluster, "", &["check", "--node=a\x1b[2J"]);
    assert!(
        refusal.contains("Error: --node: the cluster has no node") && !refusal.contains("\x1b[2J"),
        "{refusal}"
    );
    let table = shown(cluster, "", &["check"]);
    assert!(table.contains("\x1b[32mpassed\x1b[0m   write\n") && table.contains(" 0 failed"), "{table}");
}

fn the_status_begins_with_its_verdict(cluster: &Cluster) {
    assert!(cluster.wait_until_ready().starts_with("Version: "));
    let coloured = shown(cluster, "", &["status"]);
    assert!(coloured.starts_with("\x1b[32mReady: true\x1b[0m"), "{coloured}");
    let plain = shown(cluster, "NO_COLOR=1", &["status"]);
    assert!(
        plain.starts_with("Ready: true (this controller ") && plain.contains("\nRole: controller\n"),
        "{plain}"
    );
    let table = shown(cluster, "NO_COLOR=1", &["status", "components"]);
    assert_eq!(table, "COMPONENT       STATE  RESTARTS\nkube-apiserver  ready  0\n");
    assert!(cluster.k0s(&["status", "components"]).starts_with("healthProbes:"));
    assert!(shown(cluster, "", &["status", "-o", "json"]).starts_with("{\n"));
    // The error contains the raw file name, so its control characters must be replaced for the terminal.
    let error = shown(cluster, "", &["config", "validate", "--config=/missing\x1b]0;title\x07"]);
    assert!(error.contains("/missing?]0;title?"), "{error}");
}

fn a_changed_configuration_needs_a_restart(cluster: &Cluster) {
    let warned =
        |text: &str| until(text, || Some(cluster.k0s(&["status"])).filter(|status| status.contains(text)));
    let original = fs::read_to_string(cluster.config()).unwrap();
    fs::write(cluster.config(), original.replace("api: {", "api: {sans: 5, ")).unwrap();
    warned("has changed and is not valid");
    let refusal = shown(cluster, "", &["restart"]);
    assert!(refusal.contains("k0s was not restarted") && refusal.contains("spec.api.sans"), "{refusal}");

    fs::write(cluster.config(), original.replace("api: {", "api: {sans: [new.example.com], ")).unwrap();
    warned("these settings need a restart: spec.api.sans\n  Remedy: run `k0s restart`");
    let said = shown(cluster, "", &["restart"]);
    assert!(said.contains("Restarted k0s."), "{said}");
    assert!(!cluster.wait_until_ready().contains("k0s.yaml"));
    assert!(cluster.k0s(&["status", "-o", "json"]).contains("new.example.com"));
}

fn a_prune_counts_down(cluster: &Cluster) {
    let old = cluster.data_dir().join("db/retired-0000000000000001");
    for (flag, counts_down, removes) in
        [("--dry-run", false, false), ("--yes=false", true, true), ("--yes", false, true)]
    {
        fs::create_dir_all(&old).unwrap();
        let said = shown(cluster, "", &["datastore", "prune", flag]);
        let (before, _) = said.split_once("5... 4... 3... 2... 1...").unwrap_or_default();
        assert_eq!((before.contains("db/retired-"), !old.exists()), (counts_down, removes), "{flag}: {said}");
    }
    assert_eq!(shown(cluster, "", &["datastore", "prune"]), "nothing to remove\n");
}
