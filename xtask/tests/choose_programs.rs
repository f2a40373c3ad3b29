//! Tests how `make run` chooses the source of its programs, with a mirror on loopback and a fake micromamba.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use tempfile::TempDir;

const MICROMAMBA: &str = "#!/bin/sh\n[ -z \"$OFFLINE\" ] && mkdir -p \"$5/bin\"\n";

/// The URL of a server that answers every request with this status.
fn mirror(status: u16) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            BufReader::new(&client).lines().map_while(Result::ok).find(String::is_empty);
            write!(client, "HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n").ok();
        }
    });
    url
}

/// Runs the script. Returns the source that the script has chosen, without its directory (or `refused`), and the script's message to
/// the user. `data` is the Kubernetes release of an existing cluster, or empty.
fn choose(mirror_status: u16, data: &str, variables: &[(&str, &str)]) -> (String, String) {
    let home = TempDir::new().unwrap();
    let home = home.path();
    fs::write(home.join("micromamba"), MICROMAMBA).unwrap();
    fs::set_permissions(home.join("micromamba"), fs::Permissions::from_mode(0o755)).unwrap();
    fs::create_dir(home.join("db")).unwrap();
    if !data.is_empty() {
        // A cluster also has the worker profile of the release that k0s was built for.
        let keys = [format!("k0s-kubernetes-{data}"), "worker-config-default-1.37".to_owned()];
        let keys = keys.map(|name| format!("\0/registry/configmaps/kube-system/{name}"));
        fs::write(home.join("db/state.db"), keys.concat()).unwrap();
    }
    let output = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/choose-programs.sh"))
        .arg(home)
        .arg(env!("CARGO_BIN_EXE_xtask"))
        .env_clear()
        .env("PATH", format!("{}:{}", home.display(), std::env::var("PATH").unwrap()))
        .env("K0S_CACHE_DIR", home)
        .env("MIRROR", mirror(mirror_status))
        .envs(variables.iter().copied())
        .output()
        .unwrap();
    let chosen = String::from_utf8(output.stdout).unwrap().split('/').next().unwrap().trim().to_owned();
    (
        if output.status.success() { chosen } else { "refused".to_owned() },
        String::from_utf8(output.stderr).unwrap(),
    )
}

#[test]
fn the_fastest_source_that_works_is_taken_and_named_in_one_line() {
    for (status, variables, expected, words) in [
        (200, &[][..], "published", "published files"),
        (404, &[], "conda", "older than the three releases"),
        (404, &[("OFFLINE", "1")], "built", "compiled on this machine"),
        (200, &[("PROGRAMS", "built")], "built", "compiled on this machine"),
        (200, &[("PROGRAMS", "conda")], "conda", "conda-forge"),
        (404, &[("K0S_KUBERNETES", "1.36")], "built 1.36", "Kubernetes 1.36"),
        (200, &[("PROGRAMS", "conda"), ("K0S_KUBERNETES", "1.36")], "refused", "KUBERNETES is 1.36"),
    ] {
        let (chosen, said) = choose(status, "", variables);
        assert_eq!(chosen, expected, "{variables:?}: {said}");
        assert!(said.contains(words) && said.contains("PROGRAMS=") && said.lines().count() == 1, "{said}");
    }
}

#[test]
fn an_existing_cluster_keeps_its_minor_release() {
    for (status, data, variables, expected) in [
        (200, "1.34", &[][..], "conda"),
        (200, "1.34", &[("PROGRAMS", "built")], "refused"),
        (200, "1.34", &[("K0S_KUBERNETES", "1.35")], "published 1.35"),
        (200, "1.34", &[("LACKS_APT", "1")], "conda"),
        (404, "1.36", &[("LACKS_APT", "1")], "published 1.36"),
        (200, "1.36", &[], "published 1.36"),
        (404, "1.36", &[], "built 1.36"),
        (404, "1.37", &[], "built"),
        (404, "1.37", &[("PROGRAMS", "conda")], "refused"),
    ] {
        let (chosen, said) = choose(status, data, variables);
        assert_eq!(chosen, expected, "{data} with {variables:?}: {said}");
    }
}
