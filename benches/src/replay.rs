//! The load that a large cluster puts on its datastore, without Kubernetes.
//!
//! [`writes`] creates and changes the objects, and [`reads`] does the other work of three API servers. Any failed request, lost
//! event or wrong count ends the run. The server's resource usage is printed after each interval.

mod reads;
mod writes;

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use hdrhistogram::Histogram;
use tokio::time::{Instant, sleep};

use crate::effort::{mb, ms};
use crate::load::new_histogram;
use crate::scenario::allocated_bytes;
use crate::server::{Program, Server};

const API_SERVERS: usize = 3;

#[derive(Debug, Clone, Copy)]
pub struct Replay {
    pub nodes: u64,
    pub pods: u64,
    pub duration: Duration,
    pub report_every: Duration,
    /// Factor by which the simulated time is sped up. For example, at 6 the load of an hour is sent in ten minutes.
    pub speed: u32,
}

/// Counts of the current interval.
struct Meter {
    /// Latencies of writes in nanoseconds, from the time at which each write was due.
    latency: RefCell<Histogram<u64>>,
    /// Bytes of keys and values, sent and received.
    traffic_bytes: Cell<u64>,
    /// Revision of the newest acknowledged write to a node's Lease object.
    lease_revision: Cell<i64>,
}

impl Meter {
    fn count(&self, bytes: usize) {
        self.traffic_bytes.set(self.traffic_bytes.get() + bytes as u64);
    }
}

impl Replay {
    pub async fn run(&self, program: &Program, dir: &Path) -> Result<()> {
        let server = program.start(dir).await?;
        let connections = server.connections(API_SERVERS).await?;
        let begun = Instant::now();
        let revision = writes::populate(self, &connections).await?;
        eprintln!("{} nodes and {} pods are stored after {:.1?}", self.nodes, self.pods, begun.elapsed());
        let latency = RefCell::new(new_histogram());
        let meter = Meter { latency, traffic_bytes: Cell::new(0), lease_revision: Cell::new(0) };
        tokio::select! {
            failed = writes::run(self, &connections, &meter) => failed?,
            failed = reads::run(self, &connections, revision, &meter) => failed?,
            reported = self.report(&server, &meter) => reported?,
        }
        server.stop().await
    }

    async fn report(&self, server: &Server, meter: &Meter) -> Result<()> {
        let (begun, process) = (Instant::now(), server.process());
        let seconds = self.report_every.as_secs_f64();
        println!("| minute | writes/s | p99 | CPU | memory (RSS), peak | disk | written | traffic |");
        while begun.elapsed() < self.duration {
            let before = process.usage()?;
            process.forget_peak()?;
            sleep(self.report_every).await;
            let (after, latency) = (process.usage()?, meter.latency.replace(new_histogram()));
            println!(
                "| {:.0} | {:.0} | {:.1} ms | {:.1} % | {:.0} MB | {:.0} MB | {:.2} MB/s | {:.2} MB/s |",
                begun.elapsed().as_secs_f64() / 60.0,
                latency.len() as f64 / seconds,
                ms(Duration::from_nanos(latency.value_at_quantile(0.99))),
                100.0 * (after.cpu - before.cpu).as_secs_f64() / seconds,
                mb(process.peak_rss_bytes()?),
                mb(allocated_bytes(server.dir())?),
                mb(after.written_bytes - before.written_bytes) / seconds,
                mb(meter.traffic_bytes.take()) / seconds,
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::Kind;

    #[tokio::test]
    async fn a_small_cluster_is_replayed_on_etcd() {
        let dir = tempfile::tempdir().unwrap();
        let second = Duration::from_secs(1);
        let replay = Replay { nodes: 100, pods: 3_000, duration: second, report_every: second, speed: 1 };
        replay.run(&Program::new(Kind::Etcd, testkit::programs::upstream("etcd")), dir.path()).await.unwrap();
    }
}
