//! Measures the requests and the memory of a controller during one activity.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use hyper::Request;
use kube::Client;
use testkit::process::run;
use testkit::wait::until_async;

/// The kinds of objects whose number, size or use grows with the nodes.
const COUNTED: [&str; 6] = ["certificatesigningrequests", "configmaps", "leases", "nodes", "plans", "pods"];
const MEMORY_SAMPLED_EVERY: Duration = Duration::from_millis(100);

pub struct Meter {
    pub client: Client,
    pub pki: PathBuf,
    pub metrics_port: u16,
    pub pid: u32,
}

#[derive(Debug)]
pub struct Cost {
    /// The number of workers that the activity was for.
    pub workers: usize,
    /// The GET and LIST requests that the API server has counted, by resource. They include those of kube-controller-manager.
    reads: BTreeMap<&'static str, f64>,
    /// All requests of k0s, including its writes and its probes of kubelets.
    pub requests: f64,
    /// The bytes of all replies to k0s, including the events of its watches.
    bytes: f64,
    /// The anonymous memory of the k0s process, at the start of the activity and at its peak.
    megabytes: [u64; 2],
    took: Duration,
}

impl Cost {
    pub const HEADING: &str = "| nodes | activity | reads a worker | requests a worker | kB a worker | MB before | MB at the peak | seconds |";

    pub fn reads_of(&self, resource: &str) -> f64 {
        self.reads.get(resource).copied().unwrap_or(0.0)
    }

    pub fn reads_for_each_worker(&self) -> f64 {
        self.reads.values().sum::<f64>() / self.workers as f64
    }

    pub fn row(&self, nodes: usize, activity: &str) -> String {
        let reads = self.reads_for_each_worker();
        let requests = self.requests / self.workers as f64;
        let kilobytes = self.bytes / 1000.0 / self.workers as f64;
        let [before, peak] = self.megabytes;
        let seconds = self.took.as_secs();
        format!(
            "| {nodes} | {activity} | {reads:.2} | {requests:.2} | {kilobytes:.1} | {before} | {peak} | {seconds} |"
        )
    }
}

impl Meter {
    pub async fn cost(&self, workers: usize, activity: impl Future<Output = ()>) -> Cost {
        let reads_before = self.reads().await;
        let [requests_before, bytes_before] = self.traffic();
        let megabytes_before = self.megabytes();
        let begun = Instant::now();
        let mut peak = megabytes_before;
        let sample = async {
            loop {
                peak = peak.max(self.megabytes());
                tokio::time::sleep(MEMORY_SAMPLED_EVERY).await;
            }
        };
        tokio::select! {
            () = activity => {}
            () = sample => {}
        }
        let took = begun.elapsed();
        let [requests, bytes] = self.traffic();
        let mut reads = self.reads().await;
        reads_before.iter().for_each(|(resource, count)| *reads.get_mut(resource).unwrap() -= count);
        Cost {
            workers,
            reads,
            requests: requests - requests_before,
            bytes: bytes - bytes_before,
            megabytes: [megabytes_before, peak],
            took,
        }
    }

    pub async fn await_rounds(&self, part: &str, more: u32) {
        let rounds = || self.metrics([&format!("k0s_reconcile_rounds_total{{part=\"{part}\"}}")])[0];
        let wanted = rounds() + f64::from(more);
        until_async(&format!("rounds of {part}"), async || (rounds() >= wanted).then_some(())).await;
    }

    fn traffic(&self) -> [f64; 2] {
        self.metrics(["k0s_api_requests_total", "k0s_api_received_bytes_total"])
    }

    /// The values of these series of k0s. A series that does not exist yet has the value 0.
    fn metrics<const N: usize>(&self, series: [&str; N]) -> [f64; N] {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--noproxy", "*", "--insecure", "--cert"]).arg(self.pki.join("admin.crt"));
        curl.arg("--key").arg(self.pki.join("admin.key"));
        let metrics = run(curl.arg(format!("https://127.0.0.1:{}/metrics", self.metrics_port)));
        series.map(|name| {
            let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            value.map_or(0.0, |value| value.parse().unwrap())
        })
    }

    fn megabytes(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid)).unwrap();
        let kib = status.split("RssAnon:").nth(1).and_then(|rest| rest.split_whitespace().next());
        kib.unwrap().parse::<u64>().unwrap() * 1024 / 1_000_000
    }

    /// The reads that the API server has counted since its start.
    async fn reads(&self) -> BTreeMap<&'static str, f64> {
        let request = Request::get("/metrics").body(Vec::new()).unwrap();
        let metrics = self.client.request_text(request).await.unwrap();
        let mut reads = BTreeMap::new();
        for line in metrics.lines().filter(|line| line.starts_with("apiserver_request_total{")) {
            let has = |label: &str, value: &str| line.contains(&format!(",{label}=\"{value}\""));
            let is_read = has("subresource", "") && (has("verb", "GET") || has("verb", "LIST"));
            if let Some(resource) = COUNTED.into_iter().find(|resource| is_read && has("resource", resource))
            {
                *reads.entry(resource).or_default() +=
                    line.rsplit(' ').next().unwrap().parse::<f64>().unwrap();
            }
        }
        reads
    }
}
