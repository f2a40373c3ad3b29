//! Clients that write and watch through every controller during a move to another storage, and a check of what the clients have seen.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use serde_json::{Value, json};
use testkit::node::Cluster;
use testkit::process::Process;
use testkit::wait::until;

const PATH: &str = "/api/v1/namespaces/default/configmaps";
const PAUSE: Duration = Duration::from_millis(200);

#[derive(Default)]
struct Seen {
    /// The names of the acknowledged writes, by revision.
    acknowledged: BTreeMap<i64, String>,
    failures: Vec<String>,
    longest: Duration,
    /// Revision and key of every event of the datastore.
    events: Vec<(i64, String)>,
}

struct Client {
    seen: Arc<Mutex<Seen>>,
    writer: JoinHandle<()>,
    /// A `kubectl` that makes a single watch request and does not retry, and the file with its output.
    watch: (Process, PathBuf),
    _proxy: Process,
}

pub struct History {
    clients: Vec<Client>,
    stop: Arc<AtomicBool>,
}

impl History {
    pub fn begin(machines: &[Cluster]) -> History {
        let list: Value =
            serde_json::from_str(&machines[0].kubectl(&["get", "--raw", &format!("{PATH}?limit=1")]))
                .unwrap();
        let (from, stop) = (revision(&list), Arc::<AtomicBool>::default());
        let client = |machine: &Cluster| {
            let file = |name: &str| machine.dir().join(format!("{name}-{from}"));
            let (socket, seen) = (file("api"), Arc::<Mutex<Seen>>::default());
            let proxy = Process::start(
                &mut machine.kubectl_command(&["proxy", "-u", socket.to_str().unwrap()]),
                &file("proxy"),
            );
            let watch = Process::start(
                &mut machine.kubectl_command(&[
                    "get",
                    "--raw",
                    &format!("{PATH}?watch=1&resourceVersion={from}"),
                ]),
                &file("watch"),
            );
            until("the proxy", || UnixStream::connect(&socket).ok());
            let (store, watched) = (machine.run_dir().join("kine/kine.sock"), Arc::clone(&seen));
            thread::spawn(move || {
                tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()
                    .unwrap()
                    .block_on(follow(&store, from, watched))
            });
            let (written, stop) = (Arc::clone(&seen), Arc::clone(&stop));
            let writer = thread::spawn(move || write(&socket, &written, &stop));
            Client { seen, writer, watch: (watch, file("watch")), _proxy: proxy }
        };
        let history = History { clients: machines.iter().map(client).collect(), stop };
        history.more_writes();
        history
    }

    pub fn more_writes(&self) {
        for client in &self.clients {
            let count = || client.seen.lock().unwrap().acknowledged.len();
            let before = count();
            until("more writes", || (count() > before + 1).then_some(()));
        }
    }

    /// Checks that no write or event was lost. Unless `has_restarted`, no write may have failed and no Kubernetes watch may have ended.
    pub fn check(self, machine: &Cluster, has_restarted: bool) {
        self.more_writes();
        self.stop.store(true, Ordering::Relaxed);
        let mut acknowledged = BTreeMap::new();
        for client in &self.clients {
            until("the writer to end", || client.writer.is_finished().then_some(()));
            let seen = client.seen.lock().unwrap();
            eprintln!(
                "{} writes, {} failed, the longest took {:?}",
                seen.acknowledged.len(),
                seen.failures.len(),
                seen.longest
            );
            assert!(has_restarted || seen.failures.is_empty(), "{:?}", seen.failures);
            for (revision, name) in seen.acknowledged.clone() {
                assert_eq!(acknowledged.insert(revision, name), None, "revision {revision} was used twice");
            }
        }
        let (stored, (&last, last_name)) = (stored(machine), acknowledged.last_key_value().unwrap());
        let mut first = None;
        for Client { seen, watch: (mut watch, output), .. } in self.clients {
            let mut events = until("the last event", || {
                Some(seen.lock().unwrap().events.clone())
                    .filter(|events| events.last().is_some_and(|event| event.0 >= last))
            });
            events.retain(|event| event.0 <= last);
            assert_eq!(
                events
                    .windows(2)
                    .find(|pair| pair[0] == pair[1] || !(0..=1).contains(&(pair[1].0 - pair[0].0))),
                None
            );
            assert!(
                *first.get_or_insert(events.clone()) == events,
                "two controllers have shown different events"
            );
            let output = until("the last event of Kubernetes", || {
                let output = fs::read_to_string(&output).unwrap();
                assert!(has_restarted || watch.is_running(), "{:?}", output.lines().last());
                (has_restarted || output.contains(last_name)).then_some(output)
            });
            for (revision, name) in &acknowledged {
                assert_eq!(stored.get(revision), Some(name));
                assert!(events.iter().any(|(at, key)| at == revision && key.ends_with(name)), "{name}");
                assert!(has_restarted || output.matches(name).count() == 1, "{name}");
            }
        }
    }
}

/// The names of all ConfigMaps, by revision.
pub fn stored(machine: &Cluster) -> BTreeMap<i64, String> {
    let list = machine.kubectl_json(&["get", "configmaps"]);
    list["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|item| (revision(item), item["metadata"]["name"].as_str().unwrap().to_owned()))
        .collect()
}

fn revision(object: &Value) -> i64 {
    object["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap()
}

fn write(socket: &Path, seen: &Mutex<Seen>, stop: &AtomicBool) {
    while !stop.load(Ordering::Relaxed) {
        thread::sleep(PAUSE);
        let (name, begun, mut reply) =
            (format!("w{:016x}", rand::random::<u64>()), Instant::now(), String::new());
        let (body, mut api) =
            (json!({"metadata": {"name": name}}).to_string(), UnixStream::connect(socket).unwrap());
        write!(api, "POST {PATH} HTTP/1.0\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}", body.len()).ok();
        api.read_to_string(&mut reply).ok();
        let mut seen = seen.lock().unwrap();
        seen.longest = seen.longest.max(begun.elapsed());
        let created = reply.split_once("\r\n\r\n").filter(|(head, _)| head.contains(" 201 "));
        match created.and_then(|(_, body)| serde_json::from_str(body).ok()) {
            Some(object) => assert_eq!(seen.acknowledged.insert(revision(&object), name), None),
            None => seen.failures.push(reply),
        }
    }
}

/// Records all events of the datastore until the other owners drop `seen`. Resumes by revision after an error, as etcd's clients do.
async fn follow(socket: &Path, mut revision: i64, seen: Arc<Mutex<Seen>>) {
    while Arc::strong_count(&seen) > 1 {
        let create = WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            start_revision: revision + 1,
            ..Default::default()
        };
        let requests =
            stream::iter([WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }])
                .chain(stream::pending());
        if let Ok(client) = WatchClient::connect(format!("unix://{}", socket.display())).await
            && let Ok(mut replies) = client.max_decoding_message_size(usize::MAX).watch(requests).await
        {
            while let Ok(Some(reply)) = replies.get_mut().message().await {
                assert!(!reply.canceled, "{reply:?}");
                for pair in reply.events.into_iter().filter_map(|event| event.kv) {
                    revision = pair.mod_revision;
                    seen.lock()
                        .unwrap()
                        .events
                        .push((revision, String::from_utf8_lossy(&pair.key).into_owned()));
                }
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}
