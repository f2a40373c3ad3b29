//! Starts and commands that must fail. Each prints `Error:` on stderr, exits with status 1, and leaves no process behind.

use std::fs;
use std::io::Read;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use testkit::node::Cluster;
use testkit::programs::{bin_dir, k0s};
use testkit::wait::PATIENCE;

/// Runs a command that must fail, and returns its error message.
pub fn error_of(mut command: Command) -> String {
    let mut process = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let deadline = Instant::now() + PATIENCE;
    let status = loop {
        if let Some(status) = process.try_wait().unwrap() {
            break status;
        }
        if Instant::now() > deadline {
            process.kill().unwrap();
            panic!("{command:?} runs, although it should refuse to");
        }
        std::thread::sleep(Duration::from_millis(20));
    };
    let mut error = String::new();
    process.stderr.take().unwrap().read_to_string(&mut error).unwrap();
    assert_eq!(status.code(), Some(1), "{error}");
    assert!(error.starts_with("Error: "), "{error}");
    error
}

#[test]
fn a_port_in_use_names_its_holder() {
    let cluster = Cluster::new();
    let _listener = TcpListener::bind(("0.0.0.0", cluster.port)).unwrap();
    let error = error_of(cluster.controller(&[]));
    let expected = format!("Error: port {} of kube-apiserver is in use by ", cluster.port);
    assert!(error.starts_with(&expected), "{error}");
    assert!(error.contains(&format!("(pid {})", std::process::id())), "{error}");
    assert!(error.contains("spec.api.port"), "{error}");
    assert_eq!(cluster.process_names(), [""; 0]);
}

#[test]
fn every_bad_field_of_a_configuration_is_named() {
    let cluster = Cluster::new();
    fs::write(cluster.config(), "spec: {api: {port: 99999, adress: 1.2.3.4}, network: {podCIDR: x}}")
        .unwrap();
    let error = error_of(cluster.controller(&[]));
    for part in ["k0s.yaml", "spec.api.port", "spec.api.adress", "spec.network.podCIDR"] {
        assert!(error.contains(part), "{part}: {error}");
    }
    assert!(!cluster.data_dir().exists());

    let mut missing = Command::new(k0s());
    missing.args(["controller", "--config", "/nonexistent/k0s.yaml"]);
    assert!(error_of(missing).contains("/nonexistent/k0s.yaml"));
}

#[test]
fn error_for_a_wrong_data_source_does_not_show_its_password() {
    let cluster = Cluster::new();
    let config = fs::read_to_string(cluster.config()).unwrap();
    let source = "mysql://root:hunter2@udp(127.0.0.1:1)/k8s";
    fs::write(
        cluster.config(),
        format!("{config}  storage: {{type: kine, kine: {{dataSource: '{source}'}}}}\n"),
    )
    .unwrap();
    let mut command = cluster.command(&["controller"]);
    command.arg("--config").arg(cluster.config()).arg("--bin-dir").arg(bin_dir());
    let error = error_of(command);
    assert!(error.contains("spec.storage.kine.dataSource: Invalid value: <hidden>"), "{error}");
    assert!(!error.contains("hunter2"), "{error}");
}

#[test]
fn error_for_a_missing_executable_says_how_to_get_it() {
    let cluster = Cluster::new();
    let empty = cluster.dir().join("empty");
    fs::create_dir(&empty).unwrap();
    let mut command = cluster.command(&["controller", "--storage=sqlite"]);
    command.arg("--config").arg(cluster.config()).arg("--bin-dir").arg(&empty).env("PATH", &empty);
    let error = error_of(command);
    assert!(error.starts_with("Error: kube-apiserver was not found in "), "{error}");
    assert!(error.contains("--bin-dir DIR") && error.contains("k0s fetch"), "{error}");
}

#[test]
fn error_of_a_component_that_cannot_start_has_its_last_lines() {
    let cluster = Cluster::new();
    let config = fs::read_to_string(cluster.config()).unwrap();
    fs::write(cluster.config(), config.replace("api: {", "api: {extraArgs: {no-such-flag: x}, ")).unwrap();
    let error = error_of(cluster.controller(&[]));
    assert!(error.starts_with("Error: kube-apiserver failed: exited with code 1"), "{error}");
    assert!(error.contains("unknown flag: --no-such-flag"), "{error}");
    assert_eq!(cluster.process_names(), [""; 0]);
}

#[test]
fn a_directory_that_cannot_be_written_is_named_with_its_flag() {
    let is_root = rustix::process::geteuid().is_root();
    let mut cluster = match is_root {
        // Root can write everywhere, so run as an ordinary user.
        true => Cluster::through(&["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"]),
        false => Cluster::new(),
    };
    cluster.use_executables_others_can_reach();
    fs::set_permissions(cluster.dir(), fs::Permissions::from_mode(0o555)).unwrap();
    let error = error_of(cluster.controller(&[]));
    fs::set_permissions(cluster.dir(), fs::Permissions::from_mode(0o755)).unwrap();
    assert!(error.contains("choose another directory with --data-dir"), "{error}");
    assert!(error.contains("Permission denied"), "{error}");
}

#[test]
fn a_corrupt_database_is_named_and_left_alone() {
    let cluster = Cluster::new();
    let database = cluster.data_dir().join("db/state.db");
    fs::create_dir_all(database.parent().unwrap()).unwrap();
    let nonsense = b"this is no database ".repeat(1000);
    fs::write(&database, &nonsense).unwrap();
    let error = error_of(cluster.controller(&[]));
    assert!(error.contains("db/state.db"), "{error}");
    assert_eq!(fs::read(&database).unwrap(), nonsense);
    assert_eq!(cluster.process_names(), [""; 0]);
}

#[test]
fn commands_without_a_running_k0s_explain_themselves() {
    let cluster = Cluster::new();
    assert!(error_of(cluster.command(&["status"])).contains("k0s is not running"));
    assert_eq!(error_of(cluster.command(&["stop"])), "Error: already stopped\n");
    let error = error_of(cluster.command(&["kubeconfig", "admin"]));
    assert!(error.contains("pki/ca.crt"), "{error}");

    let error = error_of(cluster.kubectl_command(&["get", "namespaces"]));
    assert!(
        error.starts_with(&format!("Error: there is no cluster in {}", cluster.data_dir().display())),
        "{error}"
    );
    assert!(error.contains("--data-dir DIR"), "{error}");
    let link = cluster.dir().join("kubectl");
    std::os::unix::fs::symlink(k0s(), &link).unwrap();
    let mut kubectl = Command::new(link);
    kubectl.args(["get", "namespaces", "--data-dir"]).arg(cluster.data_dir()).env_remove("KUBECONFIG");
    assert!(error_of(kubectl).starts_with("Error: there is no cluster in "));
}

#[test]
fn a_join_token_has_one_source() {
    let cluster = Cluster::new();
    let file = cluster.dir().join("token");
    fs::write(&file, "of the file").unwrap();
    let of_file = ["--token-file", file.to_str().unwrap()];
    let of_variable = |mut command: Command| {
        command.env("K0S_TOKEN", "of the variable");
        command
    };
    let of_stdin = |mut command: Command| {
        command.stdin(fs::File::open(&file).unwrap());
        command
    };
    for command in [
        cluster.controller(&["of the argument"]),
        cluster.controller(&of_file),
        of_variable(cluster.controller(&[])),
        of_stdin(cluster.controller(&["--token-file", "-"])),
    ] {
        let error = error_of(command);
        assert!(error.contains("the join token is damaged"), "{error}");
    }
    for command in [cluster.controller(&["of the argument", of_file[0], of_file[1]]), {
        of_variable(cluster.controller(&of_file))
    }] {
        let error = error_of(command);
        assert!(error.contains("you can only pass one token source"), "{error}");
    }
    let error = error_of(cluster.controller(&["--single", "of the argument"]));
    assert!(error.contains("leave out --single or the join token"), "{error}");
}

#[test]
fn validation_reports_what_a_start_would_refuse() {
    let cluster = Cluster::new();
    let validate = || {
        let mut validate = Command::new(k0s());
        validate
            .args(["config", "validate", "--config"])
            .arg(cluster.config())
            .arg("--data-dir")
            .arg(cluster.data_dir());
        validate
    };
    fs::write(cluster.config(), Command::new(k0s()).args(["config", "create"]).output().unwrap().stdout)
        .unwrap();
    let output = validate().output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    fs::write(cluster.config(), "spec: {storage: {type: kine, kine: {dataSource: 'nats://'}}}").unwrap();
    assert!(error_of(validate()).contains("spec.storage.kine.dataSource"));
    fs::write(cluster.config(), "spec: {api: {extraArgs: {secure-port: '1'}}}").unwrap();
    assert!(error_of(validate()).contains("use spec.api.port"));
    fs::write(cluster.config(), "spec: {storage: {type: postgres}}").unwrap();
    assert!(error_of(validate()).contains("spec.storage.kine.dataSource: Required value"));

    for (spec, expected) in [
        ("api: {port: 9443}", "(spec.api.k0sApiPort) would both listen on port 9443"),
        ("konnectivity: {adminPort: 10259}", "would both listen on port 10259"),
        ("scheduler: {rawArgs: [--secure-port, '70000']}", "must be a number up to 65535"),
        ("network: {podCIDR: 10.244.0.0/25}", "cannot divide it into a /24 for each node"),
        ("network: {podCIDR: 10.100.0.0/16}", "no node gets addresses for pods"),
        ("controllerManager: {extraArgs: {node-cidr-mask-size-ipv6: '64'}}", "node-cidr-mask-size alone"),
        (
            "api: {extraArgs: {no-such-flag: x}}",
            "kube-apiserver refuses its arguments: unknown flag: --no-such-flag",
        ),
        ("featureGates: [{name: Nope, components: [kube-scheduler]}]", "unrecognized feature gate: Nope"),
    ] {
        fs::write(cluster.config(), format!("spec: {{{spec}}}")).unwrap();
        let mut validate = validate();
        validate.env("PATH", bin_dir());
        let error = error_of(validate);
        assert!(error.contains(expected), "{spec}: {error}");
    }

    // A missing address is only a warning for `config validate`, because the file may be meant for another machine.
    fs::write(cluster.config(), "spec: {api: {address: 192.0.2.77, onlyBindToAddress: true}}").unwrap();
    let missing = "spec.api.address: this machine does not have the address 192.0.2.77";
    let output = validate().output().unwrap();
    assert!(
        output.status.success() && String::from_utf8_lossy(&output.stderr).contains(missing),
        "{output:?}"
    );
    assert!(error_of(cluster.controller(&[])).contains(missing));
}

#[test]
fn an_empty_configuration_is_named() {
    let cluster = Cluster::new();
    std::fs::write(cluster.config(), "# nothing\n").unwrap();
    let output =
        cluster.command(&["config", "validate"]).arg("--config").arg(cluster.config()).output().unwrap();
    let warning = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success() && warning.contains(".yaml is empty"), "{warning}");
}
