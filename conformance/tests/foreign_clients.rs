//! Runs the client programs in `conformance/clients`, which are written in other languages. Each runs on our server, and on a
//! real etcd to show that the program is right.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use testkit::server::{Flavor, Options, Server, upstream_path};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{ChildStdin, ChildStdout, Command};
use tokio::time::timeout;

/// Time limit for a client program. It is far longer than the half minute that the slowest program takes.
const DEADLINE: Duration = Duration::from_secs(300);

/// Runs a program to its end. Whenever the program prints the line "kill", this function kills and restarts the server, and then
/// tells the program to continue.
async fn run(command: &mut Command, server: &mut Server) -> String {
    let mut program = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut errors = program.stderr.take().unwrap();
    let printed = follow(program.stdout.take().unwrap(), program.stdin.take().unwrap(), server);
    let mut complaints = String::new();
    let all = async { tokio::join!(printed, errors.read_to_string(&mut complaints)) };
    let (printed, _) = timeout(DEADLINE, all).await.expect("the program ends");
    let status = program.wait().await.unwrap();
    assert!(status.success(), "{status}\n{printed}\n{complaints}");
    printed + &complaints
}

async fn follow(stdout: ChildStdout, mut stdin: ChildStdin, server: &mut Server) -> String {
    let mut lines = BufReader::new(stdout).lines();
    let mut printed = String::new();
    while let Some(line) = lines.next_line().await.unwrap() {
        if line == "kill" {
            server.kill().unwrap();
            server.resume().await.unwrap();
            stdin.write_all(b"killed\n").await.unwrap();
        }
        printed.push_str(&line);
        printed.push('\n');
    }
    printed
}

/// Tests Go's client/v3 and its packages. Auth tokens live for one second, so that a token expires during the test.
async fn go(flavor: Flavor) {
    let etcd_flags = vec!["--auth-token-ttl=1".to_owned()];
    let mut server = Server::start(flavor, Options { etcd_flags, ..Options::default() }).await.unwrap();
    let mut program = Command::new(upstream_path("go-client").unwrap());
    let printed = run(program.args(["--endpoint", &server.address()]), &mut server).await;
    assert!(printed.contains("\nPASS\n") && !printed.contains("no tests to run"), "{printed}");
}

#[tokio::test]
async fn the_go_client_finds_etcd_as_expected() {
    go(Flavor::Etcd).await;
}

#[tokio::test]
async fn the_go_client_finds_ours_as_expected() {
    go(Flavor::KineAsEtcd).await;
}

/// Python's etcd3gw over the JSON gateway and etcd3 over gRPC.
async fn python(flavor: Flavor) {
    let mut server = Server::start(flavor, Options::default()).await.unwrap();
    let address = server.address();
    let (host, port) = address.split_once(':').unwrap();
    let mut program = Command::new(upstream_path("python/bin/python").unwrap());
    program
        .args(["-B", "-m", "unittest", "discover", "--start-directory"])
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/python"))
        .envs([("HOST", host), ("PORT", port)]);
    let printed = run(&mut program, &mut server).await;
    // The exit status shows that the tests passed. The last lines are not checked, because threads that etcd3 leaves running
    // after it is closed may print errors there.
    assert!(printed.contains("Ran ") && !printed.contains("Ran 0 tests"), "{printed}");
}

#[tokio::test]
async fn python_clients_find_etcd_as_expected() {
    python(Flavor::Etcd).await;
}

#[tokio::test]
async fn python_clients_find_ours_as_expected() {
    python(Flavor::KineAsEtcd).await;
}
