//! Tests the command line of `etcd`: which flags exist, which values are refused with which error, and the effects of accepted values.

use crate::process::{Ended, Ports, Program, READY, Running, etcdctl, etcds, post, same};
use serde_json::{Value, json};
use std::net::TcpListener;
use testkit::http::get;
use testkit::process::memory_bytes;
use testkit::requirement;
use testkit::wait::until;

/// A flag in a help text, with its section heading, its name, and its default if the help shows one.
#[derive(Debug, PartialEq, Eq)]
struct Listed {
    heading: String,
    name: String,
    default: Option<String>,
}

/// Flags that etcd's help shows although etcd no longer accepts them.
const ONLY_SHOWN: [&str; 2] = ["discovery", "discovery-proxy"];

fn help(program: &Program) -> Vec<Listed> {
    let Ended { status, stdout, stderr } = program.run(&["--help"]);
    assert_eq!(status, Some(0), "{stderr}");
    let mut listed = Vec::new();
    let mut heading = "";
    for line in stdout.lines() {
        if let Some(name) = line.strip_suffix(':').filter(|name| !name.starts_with(' ')) {
            heading = name;
        } else if let Some(flag) = line.strip_prefix("  --") {
            let (name, default) =
                flag.split_once(' ').map_or((flag, None), |(name, rest)| (name, Some(rest)));
            let default = default.map(|default| default.trim_matches('\'').to_owned());
            listed.push(Listed { heading: heading.to_owned(), name: name.to_owned(), default });
        }
    }
    listed
}

/// Returns the reason why a program refuses to start: its exit status, and an error message. The message is either the
/// program's complaint about the flags, or the last error in its log.
fn refusal(program: &Program, flags: &[&str]) -> (Option<i32>, String) {
    let Ended { status, stderr, .. } = program.run(flags);
    let logged = stderr.lines().rev().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let error = logged.filter_map(|line| Some(line["error"].as_str()?.to_owned())).next();
    let text = match status {
        Some(2) => stderr.lines().next().unwrap_or_default().to_owned(),
        Some(_) => error.unwrap_or_else(|| panic!("{} says nothing: {stderr}", program.name)),
        None => format!("{} starts", program.name),
    };
    (status, text)
}

#[test]
fn the_help_has_the_same_headings_flags_and_defaults() {
    let programs = etcds();
    let [theirs, ours] = [help(&programs[0]), help(&programs[1])];
    let known: Vec<_> = theirs.iter().filter(|flag| !ONLY_SHOWN.contains(&flag.name.as_str())).collect();
    let place = |flag: &Listed| (flag.heading.clone(), flag.name.clone());
    let [their_places, our_places]: [Vec<_>; 2] =
        [known.iter().map(|flag| place(flag)).collect(), ours.iter().map(place).collect()];
    assert_eq!(their_places, our_places);
    // For one of these flags, etcd's help shows a Go identifier as the default. For the other it wrongly shows an empty default.
    let differ = ["max-concurrent-streams", "backend-batch-interval"];
    for (their, our) in known.iter().zip(&ours).filter(|(their, _)| !differ.contains(&their.name.as_str())) {
        if their.default.is_some() {
            assert_eq!(their.default, our.default, "--{}", their.name);
        }
    }
}

#[test]
fn every_flag_is_accepted_by_both_and_removed_ones_by_neither() {
    let programs = etcds();
    let value = |flag: &Listed| match (flag.name.as_str(), &flag.default) {
        ("data-dir", _) => "x".to_owned(),
        (_, default) => default.clone().unwrap_or_default(),
    };
    let mut flags: Vec<String> =
        help(&programs[1]).iter().map(|flag| format!("--{}={}", flag.name, value(flag))).collect();
    flags.extend(
        ["--v", "--snapshot", "--test.outputdir=x", "--cluster-active-size=9", "--version"].map(String::from),
    );
    same(&programs, |program| program.run(&flags).status);
    let gone = [
        "--discovery=x",
        "--discovery-proxy=x",
        "--experimental-max-learners=1",
        "--enable-v2",
        "--proxy=off",
    ];
    for flag in gone {
        let said = same(&programs, |program| refusal(program, &[flag]));
        assert_eq!(said.0, Some(2), "{said:?}");
    }
}

#[test]
fn the_version_has_the_same_lines() {
    let names = |program: &Program| {
        let Ended { status, stdout, .. } = program.run(&["--version"]);
        let names: Vec<_> =
            stdout.lines().filter_map(|line| Some(line.split_once(": ")?.0.to_owned())).collect();
        let of = |name: &str| stdout.lines().find(|line| line.starts_with(name)).map(str::to_owned);
        (status, names, of("etcd Version"), of("Go OS/Arch"))
    };
    same(&etcds(), names);
}

#[test]
fn invalid_flags_are_refused_with_the_same_text_and_status() {
    let programs = etcds();
    // Use port 0, so that no case binds the default ports of another etcd on this machine.
    let peer = "--listen-peer-urls=http://127.0.0.1:0";
    let client = "--listen-client-urls=http://127.0.0.1:0";
    let c = "--advertise-client-urls=http://127.0.0.1:1";
    let cases: &[&[&str]] = &[
        &["--nope"],
        &["---name"],
        &["--name"],
        &["extra"],
        &["--max-txn-ops=x"],
        &["--max-txn-ops=-1"],
        &["--quota-backend-bytes=99999999999999999999"],
        &["--max-concurrent-streams=x"],
        &["--max-concurrent-streams=4294967296"],
        &["--client-cert-auth=maybe"],
        &["--grpc-keepalive-interval=5"],
        &["--initial-cluster-state=old"],
        &["--discovery-fallback=x"],
        &["--discovery-fallback=proxy"],
        &["--v2-deprecation=not-yet"],
        &["--feature-gates=Nope=true"],
        &["--feature-gates=LeaseCheckpoint"],
        &["--feature-gates=LeaseCheckpoint=x"],
        &["--feature-gates=LeaseCheckpointPersist=true"],
        &["--listen-client-urls=127.0.0.1:1"],
        &["--listen-client-urls=localhost:1"],
        &["--listen-client-urls=http://127.0.0.1"],
        &["--listen-client-urls=http://127.0.0.1:1/x"],
        &["--listen-client-urls=http://127.0.0.1:1,"],
        &["--cors=nowhere"],
        &["--cors="],
        &["--listen-client-urls=http://name:1", c],
        &["--listen-client-urls=http://:1", c],
        &["--listen-client-urls=http://127.0.0.1:0"],
        &["--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://:1"],
        &["--initial-advertise-peer-urls=http://:1"],
        &["--listen-client-urls=https://127.0.0.1:0", c],
        &["--listen-client-urls=unixs://socket", c],
        &["--listen-client-urls=http://127.0.0.1:0", c, "--listen-client-http-urls=http://127.0.0.1:0"],
        &["--heartbeat-interval=0"],
        &["--election-timeout=0"],
        &["--heartbeat-interval=500"],
        &["--election-timeout=60000"],
        &["--compact-hash-check-time=0s"],
        &["--enable-distributed-tracing", "--distributed-tracing-sampling-rate=-1"],
        &["--auto-compaction-mode="],
        &["--auto-compaction-mode=x"],
        &["--auto-compaction-retention=x", client, c],
        &["--auto-compaction-retention=-1", client, c],
        &["--tls-min-version=TLS1.1"],
        &["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"],
        &["--tls-min-version=TLS1.3", "--cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"],
        &["--cipher-suites=x"],
        &["--discovery-token=x"],
        &["--discovery-endpoints=x", "--initial-cluster=a=http://127.0.0.1:1"],
        &["--discovery-srv=x.invalid", "--initial-cluster=a=http://127.0.0.1:1"],
        &["--initial-cluster=a=http://127.0.0.1:1", client, c],
        &["--logger=x"],
        &["--logger=capnslog"],
        &["--log-format=x"],
        &["--log-outputs=default,stderr"],
        &["--enable-log-rotation"],
        &["--enable-log-rotation", "--log-outputs=a,b"],
        &["--config-file=/nonexistent"],
    ];
    for case in cases {
        let case = [&[peer], *case].concat();
        let said = same(&programs, |program| refusal(program, &case));
        assert!(said.0.is_some(), "{case:?}: {said:?}");
    }
    // For these errors, only the beginning of the message equals etcd's. The rest comes from a different parser, or is our own wording.
    let rotation = "--log-rotation-config-json";
    let begin = [
        (
            vec!["--enable-log-rotation", "--log-outputs=a", rotation, "{"],
            "improperly formatted log rotation config: ",
        ),
        (
            vec!["--enable-log-rotation", "--log-outputs=a", rotation, r#"{"maxsize":"a"}"#],
            "invalid log rotation config: ",
        ),
        (
            vec!["--initial-cluster=default=http://127.0.0.1:1", peer, client, c],
            "--initial-cluster has default=http://127.0.0.1:1 but missing from \
             --initial-advertise-peer-urls=http://localhost:2380",
        ),
    ];
    for (flags, beginning) in begin {
        for program in &programs {
            let said = refusal(program, &flags);
            assert!(said.0 == Some(1) && said.1.starts_with(beginning), "{}: {said:?}", program.name);
        }
    }
    let level = same(&programs, |program| program.run(&["--log-level=x"]).status);
    assert_eq!(level, Some(2));
}

#[test]
fn a_variable_beside_its_flag_is_refused_and_a_wrong_one_too() {
    let programs = etcds();
    let said = |program: &Program, variable: &str, value: &str, flags: &[&str]| {
        let mut command = program.command(flags);
        command.env(variable, value);
        let Ended { status, stderr, .. } = program.run_command(command);
        let lines: Vec<Value> = stderr.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        let shadowed =
            lines.iter().find(|line| !line["environment-variable"].is_null() && line["level"] != "warn");
        let error = lines.iter().rev().find_map(|line| line["error"].as_str().map(str::to_owned));
        (status, shadowed.map(|line| line["msg"].clone()), error)
    };
    let shadowed = same(&programs, |program| said(program, "ETCD_NAME", "x", &["--name=y"]));
    assert!(shadowed.0 == Some(1) && shadowed.1.is_some(), "{shadowed:?}");
    let wrong = same(&programs, |program| said(program, "ETCD_MAX_TXN_OPS", "x", &[]));
    assert_eq!(wrong.2.as_deref(), Some("invalid value \"x\" for ETCD_MAX_TXN_OPS: parse error"));
    // etcd's container images set `ETCD_VERSION`, although this variable does not correspond to a flag.
    let version = same(&programs, |program| said(program, "ETCD_VERSION", "v3", &["--logger=x"]));
    assert_eq!(version.2.as_deref(), Some("unknown logger option \"x\""));
}

fn members(running: &Running, ports: Ports) -> Value {
    let members = post(ports.client(), "/v3/cluster/member/list", "{}");
    assert!(members["members"].is_array(), "{members}: {}", running.log());
    members
}

#[test]
fn the_same_flags_make_the_same_ids_and_later_starts_keep_them() {
    let ports = Ports::new();
    let first = ["--name=default", "--initial-cluster-token=mine"];
    let answers = same(&etcds(), |program| {
        let mut all = Vec::new();
        // The flags that set up a new cluster have no effect at the second start.
        for flags in [
            first.as_slice(),
            &["--initial-cluster-token=other", "--initial-cluster=x=http://127.0.0.1:1"],
            &["--force-new-cluster"],
        ] {
            let running = program.start(ports, flags);
            all.push(members(&running, ports));
            all.push(post(ports.client(), "/v3/kv/put", r#"{"key":"YQ==","value":"Yg=="}"#));
            running.end();
        }
        all
    });
    assert_eq!(answers[0]["members"], answers[4]["members"]);
    assert_eq!(answers[5]["header"]["revision"], json!("4"), "force-new-cluster keeps what is there");
}

#[test]
fn peer_urls_are_those_of_the_first_start_until_they_are_updated() {
    let ports = Ports::new();
    let moved = "--initial-advertise-peer-urls=http://127.0.0.1:1";
    // Both servers accept these as URLs of a member, because only clients validate URLs.
    let updates = [
        json!([format!("http://{}", ports.peer())]),
        json!(["http://b:2", "http://a:1"]),
        json!(["b", ""]),
        json!([]),
    ];
    let answers = same(&etcds(), |program| {
        let mut all = Vec::new();
        let mut running = program.start(ports, &[]);
        let id = members(&running, ports)["members"][0]["ID"].clone();
        // A NOSPACE alarm does not prevent an update of the URLs.
        let alarm = json!({ "action": "ACTIVATE", "alarm": "NOSPACE", "memberID": id });
        post(ports.client(), "/v3/maintenance/alarm", &alarm.to_string());
        for urls in &updates {
            // A restart with other flags does not change the member's URLs. This holds both before and after an update of the URLs.
            running.end();
            running = program.start(ports, &[moved]);
            all.push(members(&running, ports));
            let update = |id: &Value| {
                let update = json!({ "ID": id, "peerURLs": urls }).to_string();
                post(ports.client(), "/v3/cluster/member/update", &update)
            };
            all.push(update(&json!("1"))["message"].clone());
            all.push(update(&id));
            all.push(members(&running, ports));
            all.push(get(ports.peer(), "/members").body.into());
            all.push(post(ports.client(), "/v3/kv/range", r#"{"key":"YQ=="}"#)["header"]["revision"].clone());
            // In a snapshot, etcd writes an empty list of URLs as `null` and our server as `[]`, so that case is skipped.
            let in_snapshot =
                *urls == json!([]) || snapshot_has(program, ports, &format!("\"peerURLs\":{urls},"));
            all.push(in_snapshot.into());
        }
        running.end();
        running = program.start(ports, &[moved]);
        all.push(members(&running, ports));
        all.push(get(ports.peer(), "/members").body.into());
        all
    });
    assert_eq!(answers[0]["members"][0]["peerURLs"], updates[0]);
    assert_eq!(answers[1], json!("etcdserver: member not found"));
    assert_eq!(answers[2]["members"], answers[3]["members"]);
    assert_eq!((&answers[5], &answers[6]), (&json!("1"), &json!(true)), "the revision, the snapshot");
    assert_eq!(answers[14]["members"][0]["peerURLs"], updates[1], "kept over a restart");
}

/// True if a snapshot of the server contains this text.
fn snapshot_has(program: &Program, ports: Ports, text: &str) -> bool {
    let (endpoint, file) = (format!("--endpoints={}", ports.client()), program.file("snapshot.db"));
    let saved = etcdctl(file.parent().expect("a directory"), &[&endpoint, "snapshot", "save", "snapshot.db"]);
    assert_eq!(saved.status, Some(0), "{}", saved.stderr);
    let content = std::fs::read(file).expect("saved");
    content.windows(text.len()).any(|window| window == text.as_bytes())
}

#[test]
fn other_flags_make_other_ids() {
    let id = |flags: &[&str]| {
        let (ports, programs) = (Ports::new(), etcds());
        let running = programs[1].start(ports, flags);
        members(&running, ports)["header"]["cluster_id"].clone()
    };
    assert_ne!(id(&["--initial-cluster-token=a"]), id(&["--initial-cluster-token=b"]));
}

#[test]
fn a_configuration_file_has_the_same_effect_as_on_etcd() {
    let ports = Ports::new();
    let (client, peer) = (format!("http://{}", ports.client()), format!("http://{}", ports.peer()));
    let content = format!(
        "name: from-file\ndata-dir: data\nunsafe-no-fsync: true\nlisten-client-urls: {client}\n\
         advertise-client-urls: {client}\nlisten-peer-urls: {peer}\ninitial-advertise-peer-urls: {peer}\n\
         initial-cluster: from-file={peer}\nmax-txn-ops: 1\nwatch-progress-notify-interval: 600000000000\n\
         log-outputs: [stderr]\nsocket-options:\n  reuse-port: true\n\
         client-transport-security:\n  client-cert-auth: false\nunknown-key: 5\n\
         discovery-fallback: proxy\nversion: true\nconfig-file: none\n"
    );
    let two_puts = r#"{"success":[{"request_put":{"key":"YQ=="}},{"request_put":{"key":"Yg=="}}]}"#;
    same(&etcds(), |program| {
        std::fs::write(program.file("etcd.yaml"), &content).expect("written");
        let running = program.start_as(&["--name=ignored", "--config-file=etcd.yaml"], READY);
        (members(&running, ports), post(ports.client(), "/v3/kv/txn", two_puts)["code"].clone())
    });
}

#[test]
fn a_port_is_shared_if_both_servers_allow_it() {
    let ports = Ports::new();
    let other = |program: &Program, flag: &[&str]| {
        let url = format!("http://{}", ports.client());
        let mut flags = vec![
            "--data-dir=other".to_owned(),
            format!("--listen-client-urls={url}"),
            format!("--advertise-client-urls={url}"),
            format!("--listen-peer-urls=http://127.0.0.1:{}", Ports::new().peer),
        ];
        flags.extend(flag.iter().map(|flag| (*flag).to_owned()));
        let Ended { status, stderr, .. } = program.run(&flags);
        (status, stderr.to_lowercase().contains("address already in use"))
    };
    let said = same(&etcds(), |program| {
        let shared = ["--socket-reuse-port"];
        let running = program.start(ports, &shared);
        let alone = other(program, &[]);
        let together = other(program, &shared);
        drop(running);
        (alone, together.1)
    });
    assert_eq!(said, ((Some(1), true), false));
}

#[test]
fn a_configured_peer_port_is_bound() {
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let peer = format!("--listen-peer-urls=http://{}", taken.local_addr().expect("an address"));
    same(&etcds(), |program| {
        let Ended { status, stderr, .. } = program.run(&[
            peer.as_str(),
            "--listen-client-urls=http://127.0.0.1:0",
            "--advertise-client-urls=http://x:1",
        ]);
        (status, stderr.to_lowercase().contains("address already in use"))
    });
}

#[test]
fn flags_without_effect_are_named_in_one_warning() {
    let (ports, programs) = (Ports::new(), etcds());
    let flags = [
        "--snapshot-count=5",
        "--max-wals=4",
        "--max-learners=2",
        "--feature-gates=StopGRPCServiceOnDefrag=true",
        "--pre-vote=true",
    ];
    let running = programs[1].start(ports, &flags);
    let warned: Vec<_> = running.lines().into_iter().filter(|line| !line["flags"].is_null()).collect();
    assert_eq!(warned.len(), 1, "{warned:?}");
    assert_eq!(warned[0]["flags"], "snapshot-count,max-wals");
    let gates = get(ports.client(), "/metrics").body;
    let gate = "etcd_server_feature_enabled{name=\"StopGRPCServiceOnDefrag\",stage=\"ALPHA\"} 1";
    assert!(gates.lines().any(|line| line == gate), "{gates}");
}

#[test]
fn deprecated_flags_are_reported_wherever_they_are_given() {
    let (ports, programs) = (Ports::new(), etcds());
    let told = |running: Running| {
        let lines = running.lines().into_iter().map(|line| (line["level"].clone(), line["msg"].clone()));
        let is_told = |text: &Value| text.as_str().is_some_and(|text| text.contains("is deprecated"));
        let mut told: Vec<_> = lines.filter(|(_, text)| is_told(text)).collect();
        // etcd logs these warnings in any order.
        told.sort_by_key(|(_, text)| text.to_string());
        told
    };
    // A deprecated flag is reported even if it is given its default value.
    let flags = same(&programs, |program| {
        told(program.start(ports, &["--max-snapshots=5", "--v2-deprecation=write-only"]))
    });
    assert_eq!(flags.len(), 2);
    let (client, peer) = (format!("http://{}", ports.client()), format!("http://{}", ports.peer()));
    let content = format!(
        "data-dir: data\nlisten-client-urls: {client}\nadvertise-client-urls: {client}\n\
         listen-peer-urls: {peer}\nmax-snapshots: 7\n"
    );
    let in_file = same(&programs, |program| {
        std::fs::write(program.file("etcd.yaml"), &content).expect("written");
        told(program.start_as(&["--config-file=etcd.yaml"], READY))
    });
    assert_eq!(in_file.len(), 1);
    assert_eq!(same(&programs, |program| told(program.start(ports, &["--max-wals=7"]))), []);
}

#[test]
fn an_interval_of_progress_that_is_too_short_is_reported() {
    let ports = Ports::new();
    let told = |program: &Program| {
        let running = program.start(ports, &["--watch-progress-notify-interval=1ms"]);
        running.wait_for(|line| line.contains("adjusting watch progress notify interval to minimum period"))
    };
    assert!(same(&etcds(), told));
}

#[test]
fn memory_is_locked_or_the_start_refused() {
    let (ports, programs) = (Ports::new(), etcds());
    let Ended { status, stderr, .. } = programs[1].run(&[
        "--memory-mlock",
        "--listen-client-urls=http://127.0.0.1:0",
        "--advertise-client-urls=http://x:1",
    ]);
    let is_refused = status.is_some() && stderr.contains("RLIMIT_MEMLOCK");
    if !requirement::is_met(!is_refused, "the right to lock memory", "memory_is_locked_or_the_start_refused")
    {
        return;
    }
    let running = programs[1].start(ports, &["--memory-mlock", "--data-dir=locked"]);
    assert!(memory_bytes(running.pid(), "VmLck") > 0);
    drop(running);
    let running = programs[1].start(ports, &["--data-dir=not-locked"]);
    assert_eq!(memory_bytes(running.pid(), "VmLck"), 0);
}

#[test]
fn unused_space_is_given_back_before_serving() {
    let (ports, programs) = (Ports::new(), etcds());
    let ours = &programs[1];
    let call = |path: &str, body: Value| post(ports.client(), path, &body.to_string());
    let bytes = |field: &str| -> u64 {
        call("/v3/maintenance/status", json!({}))[field].as_str().expect(field).parse().expect("a number")
    };
    let unused_bytes = || bytes("dbSize").saturating_sub(bytes("dbSizeInUse"));
    // Delete an eighth of 16 MiB. That is too little to make the server rewrite its files by itself. Keys and values are valid Base64.
    let running = ours.start(ports, &[]);
    for number in 0..32 {
        call("/v3/kv/put", json!({"key": format!("k{number:03}"), "value": "AAAA".repeat((512 << 10) / 3)}));
    }
    for number in (0..32).step_by(8) {
        call("/v3/kv/deleterange", json!({"key": format!("k{number:03}")}));
    }
    let last = call("/v3/kv/put", json!({"key": "last"}));
    call("/v3/kv/compaction", json!({"revision": last["header"]["revision"], "physical": true}));
    running.end();

    let start =
        |megabytes: u32| ours.start(ports, &[&format!("--bootstrap-defrag-threshold-megabytes={megabytes}")]);
    let has_skipped = |running: &Running| running.log().contains("Skipping defragmentation");
    // A threshold of 0 disables the defragmentation, and 100 MB is more than the unused space.
    for megabytes in [0, 100] {
        let running = start(megabytes);
        assert_eq!(has_skipped(&running), megabytes > 0);
        until("the unused space to be counted", || (unused_bytes() > 1 << 20).then_some(()));
        running.end();
    }
    let running = start(1);
    assert!(!has_skipped(&running), "{}", running.log());
    assert!(bytes("dbSize") < 15 << 20 && unused_bytes() < 1 << 20, "{}", running.log());
    running.end();
    assert!(has_skipped(&start(1)), "no unused space is left");
}
