//! Compares statuses, headers and bodies of plain HTTP requests with etcd's, on the client, peer and metrics listeners.

use crate::process::{Ports, Program, etcds, post, same};
use std::net::SocketAddr;
use testkit::http::{Answer, ask, get};
use testkit::ports::free_port;
use testkit::server::STORAGE_VERSION_UNSETTLED;

fn request(address: SocketAddr, line: &str, headers: &str) -> Answer {
    let mut answer = ask(address, &format!("{line} HTTP/1.1\r\nHost: localhost\r\n{headers}"), "");
    // etcd reports its checks in any order.
    if answer.body.starts_with("[+]") {
        let mut lines: Vec<_> = answer.body.lines().collect();
        lines.sort_unstable();
        answer.body = lines.join("\n");
    }
    answer
}

/// Sends the same requests to a listener of both servers, and checks that the answers are equal.
fn compare(flags: &[&str], listener: impl Fn(Ports) -> SocketAddr, requests: &[(&str, &str)]) -> Vec<Answer> {
    let ports = Ports::new();
    same(&etcds(), |program| {
        let running = program.start(ports, flags);
        // etcd sets its storage version to the cluster version only a moment after it starts serving.
        let unsettled = format!(r#""storage":"{STORAGE_VERSION_UNSETTLED}""#);
        while get(listener(ports), "/version").body.contains(&unsettled) {
            std::thread::yield_now();
        }
        let answers: Vec<_> =
            requests.iter().map(|(line, headers)| request(listener(ports), line, headers)).collect();
        running.end();
        answers
    })
}

#[test]
fn the_client_port_answers_the_same() {
    let websocket = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                     Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
    let answers = compare(
        &[],
        |ports| ports.client(),
        &[
            ("GET /version", ""),
            ("GET /health", ""),
            ("GET /health?serializable=true", ""),
            ("POST /health", ""),
            ("GET /livez", ""),
            ("GET /livez?verbose", ""),
            ("GET /readyz?verbose", ""),
            ("GET /readyz/linearizable_read?verbose", ""),
            ("GET /readyz?verbose&exclude=non_learner", ""),
            ("GET /nope", ""),
            ("GET /debug/pprof/", ""),
            ("GET /debug/requests", ""),
            ("GET /debug/events", ""),
            ("OPTIONS /v3/kv/range", "Origin: http://a\r\n"),
            ("OPTIONS /nope", ""),
            (
                "GET /version",
                "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABkAAQAAP__\r\n",
            ),
            ("POST /etcdserverpb.KV/Range", "Content-Type: application/grpc\r\n"),
            ("GET /v3/watch", "Connection: Upgrade\r\nUpgrade: websocket\r\n"),
            ("GET /v3/watch", &websocket.replace("dGhlIHNhbXBsZSBub25jZQ==", "c2hvcnQ=")),
            ("GET /v3/watch", &websocket.replace("13", "8")),
            ("POST /v3/watch", websocket),
            ("GET /version", websocket),
        ],
    );
    assert_eq!(answers[0].body, r#"{"etcdserver":"3.7.1","etcdcluster":"3.7.0","storage":"3.7.0"}"#);
    assert_eq!(answers[18].status, 400);
}

#[test]
fn the_gateway_refuses_the_same() {
    // Our server repeats the error message in a second field for old clients, so only `code` and `message` are compared.
    let ports = Ports::new();
    same(&etcds(), |program| {
        let running = program.start(ports, &[]);
        let answers: Vec<_> = ["GET /v3/kv/range", "POST /v3/nope", "GET /v3/", "POST /v3beta/nope"]
            .iter()
            .map(|line| {
                let answer = request(ports.client(), line, "");
                let body: serde_json::Value = serde_json::from_str(&answer.body).expect("JSON");
                (answer.status, answer.headers, body["code"].clone(), body["message"].clone())
            })
            .collect();
        running.end();
        answers
    });
}

#[test]
fn debug_pages_reveal_nothing_about_the_process() {
    // etcd shows its command line to every client in `/debug/vars`. Our server must not.
    let (ports, programs) = (Ports::new(), etcds());
    let _running = programs[1].start(ports, &["--enable-pprof", "--log-level=debug"]);
    let variables: serde_json::Value =
        serde_json::from_str(&get(ports.client(), "/debug/vars").body).expect("JSON");
    let told: Vec<&String> = variables.as_object().expect("an object").keys().collect();
    assert_eq!(told, ["file_descriptor_limit"]);
    for path in ["/debug/pprof/", "/debug/pprof/cmdline", "/debug/requests"] {
        assert_eq!(get(ports.client(), path).status, 404, "{path}");
    }
}

#[test]
fn origins_and_hosts_are_allowed_as_the_flags_say() {
    let flags = ["--cors=http://a:1,http://b:1", "--host-whitelist=localhost"];
    let answers = compare(
        &flags,
        |ports| ports.client(),
        &[
            ("GET /version", "Origin: http://a:1\r\n"),
            ("GET /version", "Origin: http://c\r\n"),
            ("GET /version", ""),
            ("OPTIONS /version", "Origin: http://b:1\r\n"),
            ("OPTIONS /version", "Origin: http://c\r\n"),
        ],
    );
    assert!(answers[0].headers.iter().any(|header| header == "Access-Control-Allow-Origin: http://a:1"));
    let ports = Ports::new();
    let statuses = same(&etcds(), |program: &Program| {
        let running = program.start(ports, &flags);
        let of = |host: &str| ask(ports.client(), &format!("GET /version HTTP/1.1\r\nHost: {host}\r\n"), "");
        let statuses = ["localhost", "localhost:1", "127.0.0.1", "evil.example:1"].map(|host| {
            let answer = of(host);
            (answer.status, answer.headers)
        });
        running.end();
        statuses
    });
    assert_eq!(statuses.map(|(status, _)| status), [200, 200, 421, 421]);
}

#[test]
fn the_peer_port_tells_the_release_and_the_members() {
    let answers = compare(
        &["--name=default"],
        |ports| ports.peer(),
        &[
            ("GET /version", ""),
            ("GET /members", ""),
            ("POST /members", ""),
            ("GET /health", ""),
            ("GET /metrics", ""),
            ("GET /v3/kv/range", ""),
            ("GET /", ""),
            ("OPTIONS /nope", "Origin: http://a\r\n"),
        ],
    );
    assert!(answers[1].body.contains("\"peerURLs\""), "{}", answers[1].body);
}

#[test]
fn the_metrics_port_serves_only_health_and_metrics() {
    let metrics = free_port().expect("a port");
    let flag = format!("--listen-metrics-urls=http://127.0.0.1:{metrics}");
    let requests = [
        ("GET /health", ""),
        ("GET /livez", ""),
        ("GET /readyz?verbose", ""),
        ("GET /version", ""),
        ("GET /members", ""),
        ("GET /debug/vars", ""),
        ("POST /v3/kv/range", ""),
        ("OPTIONS /nope", "Origin: http://a\r\n"),
    ];
    let answers =
        compare(&[&flag, "--host-whitelist=nobody"], |_| ([127, 0, 0, 1], metrics).into(), &requests);
    assert_eq!(answers[0].status, 200);
}

#[test]
fn a_port_for_http_serves_no_grpc() {
    let http = free_port().expect("a port");
    let address: SocketAddr = ([127, 0, 0, 1], http).into();
    let flag = format!("--listen-client-http-urls=http://{address}");
    let requests =
        [("GET /version", ""), ("GET /health", ""), ("POST /x", "Content-Type: application/grpc\r\n")];
    compare(&[&flag], |_| address, &requests);
    let ports = Ports::new();
    same(&etcds(), |program| {
        let running = program.start(ports, &[&flag]);
        let put = post(address, "/v3/kv/put", r#"{"key":"YQ==","value":"Yg=="}"#);
        running.end();
        put
    });
}
