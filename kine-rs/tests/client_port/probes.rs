//! The endpoints for metrics, health and version, and the rules for access to these endpoints.

use crate::server::Server;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http_body_util::{BodyExt, Full};
use kine_rs::config::{Config, Http, Listen, Listener, Serves};
use prost::Message;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{AlarmRequest, AlarmType, PutRequest, RangeRequest, alarm_request::AlarmAction};
use std::io::Write;
use testkit::http::ask;
use tonic::Code;
use tonic::body::Body;
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tower::ServiceExt;

/// The value of a sample, by its name with its labels.
fn sample(metrics: &str, name: &str) -> Option<f64> {
    metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_report_what_clients_did() {
    let server = Server::start(Config::default());
    let mut kv = KvClient::connect(server.url()).await.expect("connected");
    for key in ["a", "b", "c"] {
        kv.put(PutRequest { key: key.into(), value: "value".into(), ..Default::default() })
            .await
            .expect("put");
    }
    kv.put(PutRequest::default()).await.expect_err("a put without a key");
    let metrics = server.get("/metrics");
    assert_eq!(metrics.status, 200);
    assert!(metrics.has_header("content-type: text/plain; version=0.0.4"), "{:?}", metrics.headers);
    let value = |name: &str| sample(&metrics.body, name);
    let put = "grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";
    assert_eq!(value(&format!("grpc_server_started_total{{{put}}}")), Some(4.0));
    assert_eq!(value(&format!("grpc_server_handled_total{{grpc_code=\"OK\",{put}}}")), Some(3.0));
    assert_eq!(
        value(&format!("grpc_server_handled_total{{grpc_code=\"InvalidArgument\",{put}}}")),
        Some(1.0)
    );
    assert_eq!(value(&format!("grpc_server_handling_seconds_count{{{put}}}")), Some(4.0));
    assert_eq!(value(&format!("grpc_server_msg_received_total{{{put}}}")), Some(4.0));
    assert_eq!(value(&format!("grpc_server_msg_sent_total{{{put}}}")), Some(3.0));
    assert_eq!(value("etcd_mvcc_put_total"), Some(3.0));
    assert_eq!(value("etcd_debugging_mvcc_keys_total"), Some(3.0));
    assert_eq!(value("etcd_debugging_mvcc_current_revision"), Some(4.0));
    assert_eq!(value("etcd_debugging_mvcc_total_put_size_in_bytes"), Some(18.0));
    assert_eq!(value("etcd_debugging_auth_revision"), Some(1.0));
    assert_eq!(value("etcd_server_has_leader"), Some(1.0));
    assert_eq!(value("etcd_server_version{server_version=\"3.7.1\"}"), Some(1.0));
    assert!(value("etcd_disk_backend_commit_duration_seconds_count") >= Some(1.0));
    assert!(value("kine_sql_total{error_code=\"\",name=\"commit\"}") >= Some(1.0));
    assert!(value("etcd_network_client_grpc_received_bytes_total") > Some(20.0));
    assert!(value("process_resident_memory_bytes") > Some(1e6));
    server.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn health_follows_the_alarms() {
    let server = Server::start(Config::default());
    assert_eq!(server.get("/health").body, r#"{"health":"true","reason":""}"#);
    assert_eq!(server.get("/readyz").body, "ok\n");
    let verbose =
        "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n[+]non_learner ok\nok\n";
    assert_eq!(server.get("/readyz?verbose").body, verbose);
    assert_eq!(server.get("/livez/serializable_read").status, 200);
    assert_eq!(server.get("/livez/non_learner").status, 404);

    let mut maintenance = MaintenanceClient::connect(server.url()).await.expect("connected");
    for alarm in [AlarmType::Nospace, AlarmType::Corrupt] {
        let activate =
            AlarmRequest { action: AlarmAction::Activate as i32, alarm: alarm as i32, member_id: 1 };
        maintenance.alarm(activate).await.expect("raised");
    }
    let health = server.get("/health");
    assert_eq!(
        (health.status, health.body.as_str()),
        (503, r#"{"health":"false","reason":"ALARM NOSPACE"}"#)
    );
    assert_eq!(server.get("/health?exclude=NOSPACE").body, r#"{"health":"false","reason":"ALARM CORRUPT"}"#);
    assert_eq!(server.get("/health?exclude=NOSPACE&exclude=CORRUPT").status, 200);
    let ready = server.get("/readyz");
    assert_eq!(ready.status, 503);
    assert!(ready.body.contains("[-]data_corruption failed: alarm activated: CORRUPT\n"), "{}", ready.body);
    assert_eq!(server.get("/readyz?exclude=data_corruption").status, 200);
    let metrics = server.get("/metrics").body;
    let alarm = "etcd_debugging_server_alarms{alarm_type=\"CORRUPT\",server_id=\"1\"}";
    assert_eq!(sample(&metrics, alarm), Some(1.0), "{metrics}");
    server.stop();
}

#[test]
fn paths_and_methods_are_answered_as_etcd_does() {
    let server = Server::start(Config::default());
    let version = server.get("/version");
    assert_eq!(version.body, r#"{"etcdserver":"3.7.1","etcdcluster":"3.7.0","storage":"3.7.0"}"#);
    assert!(version.has_header("access-control-allow-origin: *"), "{:?}", version.headers);
    assert_eq!(server.get("/debug/pprof/").status, 404);
    let post = ask(server.address(), "POST /health HTTP/1.1\r\nHost: localhost\r\n", "");
    assert_eq!((post.status, post.body.as_str()), (405, "Method Not Allowed\n"));
    assert!(post.has_header("allow: get"), "{:?}", post.headers);
    server.stop();
}

/// Sends a gRPC message with the given `encoding` and compression `flag`. Returns the answer's message and the status.
async fn call(channel: &Channel, path: &str, encoding: &str, flag: u8, message: &[u8]) -> (Bytes, String) {
    let length = (message.len() as u32).to_be_bytes();
    let body = Full::new(Bytes::from([&[flag][..], &length, message].concat()));
    let request = http::Request::post(path)
        .header("content-type", "application/grpc")
        .header("grpc-encoding", encoding)
        .body(Body::new(body))
        .expect("a request");
    let response = channel.clone().oneshot(request).await.expect("answered");
    let (headers, body) = (response.headers().clone(), response.into_body().collect().await.expect("whole"));
    let status = body.trailers().unwrap_or(&headers)["grpc-status"].to_str().expect("text").to_owned();
    (body.to_bytes(), status)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_grpc_health_service_says_that_it_serves() {
    let server = Server::start(Config::default());
    let channel = Channel::from_shared(server.url()).expect("an address").connect().await.expect("connected");
    let mut health = HealthClient::new(channel.clone());
    let answer = health.check(HealthCheckRequest::default()).await.expect("answered").into_inner();
    assert_eq!(answer.status(), ServingStatus::Serving);
    let other = HealthCheckRequest { service: "other".into() };
    let refusal = health.check(other.clone()).await.expect_err("it has no status");
    assert_eq!((refusal.code(), refusal.message()), (Code::NotFound, "unknown service"));
    let mut statuses = health.watch(other).await.expect("answered").into_inner();
    let status = statuses.message().await.expect("no error").expect("a status").status();
    assert_eq!(status, ServingStatus::ServiceUnknown);
    // The expected list has one entry: the service "" with the status SERVING.
    let list = Bytes::from_static(&[0, 0, 0, 0, 6, 10, 4, 18, 2, 8, 1]);
    assert_eq!(call(&channel, "/grpc.health.v1.Health/List", "identity", 0, &[]).await, (list, "0".into()));
    drop((statuses, health, channel));
    server.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn compressed_requests_are_answered() {
    let server = Server::start(Config::default());
    let channel = Channel::from_shared(server.url()).expect("an address").connect().await.expect("connected");
    let gzip = |message: &[u8]| {
        let mut compressed = GzEncoder::new(Vec::new(), Compression::default());
        compressed.write_all(message).expect("memory");
        compressed.finish().expect("memory")
    };
    let put = |bytes| PutRequest { key: "a".into(), value: vec![0; bytes].into(), ..Default::default() };
    let put = |bytes| gzip(&put(bytes).encode_to_vec());
    let status = async |path, message: &[u8]| call(&channel, path, "gzip", 1, message).await.1;
    assert_eq!(status("/etcdserverpb.KV/Put", &put(1 << 20)).await, "0");
    assert_eq!(status("/etcdserverpb.Lease/LeaseLeases", &gzip(&[])).await, "0");
    assert_eq!(status("/etcdserverpb.Lease/LeaseKeepAlive", &gzip(&[8, 1])).await, "0");
    // The size limit applies to the decompressed message.
    let too_large = Code::ResourceExhausted as i32;
    assert_eq!(status("/etcdserverpb.KV/Put", &put(100 << 20)).await, too_large.to_string());
    let mut kv = KvClient::new(channel.clone());
    let range = RangeRequest { key: "a".into(), ..Default::default() };
    let stored = kv.range(range).await.expect("answered").into_inner().kvs;
    assert_eq!(stored[0].value, vec![0; 1 << 20]);
    drop((kv, channel));
    server.stop();
}

#[test]
fn a_metrics_listener_serves_no_data_and_a_host_list_is_kept() {
    let free = ([127, 0, 0, 1], testkit::ports::free_port().expect("a free port")).into();
    let metrics = Listener { at: Listen::Tcp(free), tls: None, serves: Serves::Metrics };
    let http = Http { host_whitelist: vec!["good".into()], ..Http::default() };
    let server = Server::start(Config { others: vec![metrics], http, ..Config::default() });
    let path = |path: &str| ask(free, &format!("GET {path} HTTP/1.1\r\nHost: good:1\r\n"), "").status;
    assert_eq!(
        [path("/metrics"), path("/health"), path("/version"), path("/v3/kv/range")],
        [200, 200, 404, 404]
    );
    assert_eq!(server.get("/version").status, 421);
    server.stop();
}
