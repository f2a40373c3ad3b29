//! Metrics that only a member of a raft group has, under etcd's names: the log, and the traffic with each other member.

use super::{DISK_BUCKETS, counter, counters, histogram, histogram_opts, register};
use prometheus::{Gauge, Histogram, HistogramVec, IntCounter, IntCounterVec, IntGaugeVec, Opts, Registry};
use raftstore::Measured;
use std::collections::BTreeMap;
use std::sync::Mutex;

/// etcd's histogram buckets for the round trip of a heartbeat: 0.1 ms to 3.3 s.
const ROUND_TRIP_BUCKETS: (f64, f64, usize) = (0.0001, 2.0, 16);
/// etcd's histogram buckets for the duration of a snapshot: 0.1 s to 51 s.
const SNAPSHOT_BUCKETS: (f64, f64, usize) = (0.1, 2.0, 10);

pub struct Members {
    pub registry: Registry,
    written_bytes: Gauge,
    write_seconds: Histogram,
    sync_seconds: Histogram,
    checkpoint_sync_seconds: Histogram,
    snapshot_sync_seconds: Histogram,
    snapshot_seconds: Histogram,
    sent_bytes: IntCounterVec,
    received_bytes: IntCounterVec,
    not_sent: IntCounterVec,
    not_received: IntCounterVec,
    round_trip_seconds: HistogramVec,
    /// Cached handles of the traffic metrics for each other member. They avoid a lookup of the labels for every message.
    traffic: Mutex<BTreeMap<u64, Traffic>>,
    heartbeats_not_sent: IntCounter,
    active: IntGaugeVec,
    disconnected: IntCounterVec,
    snapshots_to_send: IntGaugeVec,
    snapshots_to_receive: IntGaugeVec,
    snapshots_sent: IntCounterVec,
    snapshots_not_sent: IntCounterVec,
    snapshots_sent_seconds: HistogramVec,
    snapshots_received: IntCounterVec,
    snapshots_not_received: IntCounterVec,
    snapshots_received_seconds: HistogramVec,
    /// Changes of the leader that this member has seen, including its own elections.
    pub leader_changes: IntCounter,
    /// Learners that became voters while this member was the leader.
    pub promotions: IntCounter,
    /// Promotions that were refused, by reason.
    pub refused_promotions: IntCounterVec,
    /// Linearizable reads that the leader did not confirm in time.
    pub failed_reads: IntCounter,
}

/// Messages from and to one other member.
struct Traffic {
    sent_bytes: IntCounter,
    received_bytes: IntCounter,
    not_sent: IntCounter,
    round_trip_seconds: Histogram,
}

impl Default for Members {
    fn default() -> Self {
        let registry = Registry::new();
        let to = |name, help| counters(&registry, name, help, &["To"]);
        let from = |name, help| counters(&registry, name, help, &["From"]);
        let between = ["Local", "Remote"];
        let under_way = |name, help, label| {
            let gauge = IntGaugeVec::new(Opts::new(name, help), &[label]);
            register(&registry, gauge.expect("the names are valid"))
        };
        let times = |name, help, label, buckets| {
            let options = histogram_opts(name, help, buckets);
            register(&registry, HistogramVec::new(options, &[label]).expect("the names are valid"))
        };
        let written_bytes = Gauge::new("etcd_disk_wal_write_bytes_total", "Bytes written to the log");
        let active = Opts::new("etcd_network_active_peers", "Members that are connected to this member");
        Members {
            written_bytes: register(&registry, written_bytes.expect("the name is valid")),
            write_seconds: histogram(
                &registry,
                "etcd_disk_wal_write_duration_seconds",
                "Time to write a batch of entries to the raft log, not counting the fsync",
                DISK_BUCKETS,
            ),
            sync_seconds: histogram(
                &registry,
                "etcd_disk_wal_fsync_duration_seconds",
                "Time to fsync a batch of entries in the raft log",
                DISK_BUCKETS,
            ),
            checkpoint_sync_seconds: histogram(
                &registry,
                "etcd_snap_fsync_duration_seconds",
                "Time to fsync a checkpoint, which allows older raft log entries to be removed",
                DISK_BUCKETS,
            ),
            snapshot_sync_seconds: histogram(
                &registry,
                "etcd_snap_db_fsync_duration_seconds",
                "Time to sync a snapshot that another member has sent",
                DISK_BUCKETS,
            ),
            snapshot_seconds: histogram(
                &registry,
                "etcd_snap_db_save_total_duration_seconds",
                "Time to receive and store a snapshot",
                SNAPSHOT_BUCKETS,
            ),
            sent_bytes: to("etcd_network_peer_sent_bytes_total", "Bytes sent to other members"),
            received_bytes: from("etcd_network_peer_received_bytes_total", "Bytes from other members"),
            not_sent: to("etcd_network_peer_sent_failures_total", "Messages that were dropped"),
            not_received: from(
                "etcd_network_peer_received_failures_total",
                "Connections from other members that broke",
            ),
            heartbeats_not_sent: counter(
                &registry,
                "etcd_server_heartbeat_send_failures_total",
                "Heartbeats that this member could not send while it was the leader",
            ),
            round_trip_seconds: times(
                "etcd_network_peer_round_trip_time_seconds",
                "Time until a heartbeat is answered",
                "To",
                ROUND_TRIP_BUCKETS,
            ),
            traffic: Mutex::default(),
            active: register(&registry, IntGaugeVec::new(active, &between).expect("the names are valid")),
            disconnected: counters(
                &registry,
                "etcd_network_disconnected_peers_total",
                "Connections from other members that have ended",
                &between,
            ),
            snapshots_to_send: under_way(
                "etcd_network_snapshot_send_inflights_total",
                "Snapshots that are being sent",
                "To",
            ),
            snapshots_to_receive: under_way(
                "etcd_network_snapshot_receive_inflights_total",
                "Snapshots that are being received",
                "From",
            ),
            snapshots_sent: to("etcd_network_snapshot_send_success", "Snapshots sent"),
            snapshots_not_sent: to("etcd_network_snapshot_send_failures", "Snapshots that failed to arrive"),
            snapshots_sent_seconds: times(
                "etcd_network_snapshot_send_total_duration_seconds",
                "Time to send a snapshot",
                "To",
                SNAPSHOT_BUCKETS,
            ),
            snapshots_received: from("etcd_network_snapshot_receive_success", "Snapshots received"),
            snapshots_not_received: from(
                "etcd_network_snapshot_receive_failures",
                "Snapshots that could not be received",
            ),
            snapshots_received_seconds: times(
                "etcd_network_snapshot_receive_total_duration_seconds",
                "Time to receive a snapshot",
                "From",
                SNAPSHOT_BUCKETS,
            ),
            leader_changes: counter(
                &registry,
                "etcd_server_leader_changes_seen_total",
                "Changes of the leader",
            ),
            promotions: counter(
                &registry,
                "etcd_server_learner_promote_successes",
                "Learners that became voters",
            ),
            refused_promotions: counters(
                &registry,
                "etcd_server_learner_promote_failures",
                "Learners that could not become voters",
                &["Reason"],
            ),
            failed_reads: counter(
                &registry,
                "etcd_server_read_indexes_failed_total",
                "Linearizable reads that the leader did not confirm in time",
            ),
            registry,
        }
    }
}

impl Members {
    fn traffic(&self, member: u64, count: impl FnOnce(&Traffic)) {
        let mut traffic = self.traffic.lock().expect("counting does not panic");
        count(traffic.entry(member).or_insert_with(|| {
            let id = [format!("{member:x}")];
            Traffic {
                sent_bytes: self.sent_bytes.with_label_values(&id),
                received_bytes: self.received_bytes.with_label_values(&id),
                not_sent: self.not_sent.with_label_values(&id),
                round_trip_seconds: self.round_trip_seconds.with_label_values(&id),
            }
        }));
    }

    pub fn observe(&self, measured: Measured) {
        let id = |id: u64| format!("{id:x}");
        match measured {
            Measured::LogWritten { bytes, write, sync, has_checkpoint } => {
                self.written_bytes.add(bytes as f64);
                self.write_seconds.observe(write.as_secs_f64());
                self.sync_seconds.observe(sync.as_secs_f64());
                if has_checkpoint {
                    self.checkpoint_sync_seconds.observe(sync.as_secs_f64());
                }
            }
            Measured::Sent { to, bytes } => {
                self.traffic(to, |traffic| traffic.sent_bytes.inc_by(bytes as u64))
            }
            Measured::NotSent { to, is_heartbeat } => {
                self.traffic(to, |traffic| traffic.not_sent.inc());
                self.heartbeats_not_sent.inc_by(is_heartbeat.into());
            }
            Measured::Received { from, bytes } => {
                self.traffic(from, |traffic| traffic.received_bytes.inc_by(bytes as u64));
            }
            Measured::NotReceived { from } => self.not_received.with_label_values(&[&id(from)]).inc(),
            Measured::SnapshotsToSend { to, change } => {
                self.snapshots_to_send.with_label_values(&[&id(to)]).add(change);
            }
            Measured::SnapshotsToReceive { from, change } => {
                self.snapshots_to_receive.with_label_values(&[&id(from)]).add(change);
            }
            Measured::SnapshotNotReceived { from } => {
                self.snapshots_not_received.with_label_values(&[&id(from)]).inc();
            }
            Measured::Connected { here, from } => {
                self.active.with_label_values(&[&id(here), &id(from)]).inc();
            }
            Measured::Disconnected { here, from } => {
                self.active.with_label_values(&[&id(here), &id(from)]).dec();
                self.disconnected.with_label_values(&[&id(here), &id(from)]).inc();
            }
            Measured::RoundTrip { to, time } => {
                self.traffic(to, |traffic| traffic.round_trip_seconds.observe(time.as_secs_f64()));
            }
            Measured::SnapshotSent { to, time, arrived } => {
                let count = if arrived { &self.snapshots_sent } else { &self.snapshots_not_sent };
                count.with_label_values(&[&id(to)]).inc();
                self.snapshots_sent_seconds.with_label_values(&[&id(to)]).observe(time.as_secs_f64());
            }
            Measured::SnapshotReceived { from, time, sync } => {
                self.snapshots_received.with_label_values(&[&id(from)]).inc();
                self.snapshots_received_seconds.with_label_values(&[&id(from)]).observe(time.as_secs_f64());
                self.snapshot_seconds.observe(time.as_secs_f64());
                self.snapshot_sync_seconds.observe(sync.as_secs_f64());
            }
        }
    }
}
