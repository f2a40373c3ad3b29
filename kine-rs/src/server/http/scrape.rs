//! The text of `/metrics`: counters, and gauges of the state and the process.
//!
//! The gauges are computed again for each request, in a new registry.

use super::process::Process;
use crate::about::{Feature, NOT_GO, minor_release};
use crate::api::Api;
use crate::api::maintenance::Place;
use crate::metrics::register;
use crate::mvcc::range::KeyRange;
use prometheus::{Counter, Encoder, Gauge, GaugeVec, Opts, Registry, TextEncoder};

/// Returns all metrics in Prometheus' text format.
pub async fn scrape(api: &Api) -> String {
    let now = Now(Registry::new());
    now.state(api).await;
    now.process();
    api.store.metrics().grpc.name_all_codes();
    let mut families = api.store.metrics().gather();
    if let Some(own) = api.store.backend_metrics() {
        let own = own.gather();
        // Prefer a backend's own metrics, which are more exact than the generic metrics of the same name.
        families.retain(|family| !own.iter().any(|other| other.name() == family.name()));
        families.extend(own);
    }
    families.extend(now.0.gather());
    families.sort_by(|a, b| a.name().cmp(b.name()));
    let mut text = Vec::new();
    let encoded = TextEncoder::new().encode(&families, &mut text);
    encoded.expect("families with samples can be encoded into memory");
    String::from_utf8(text).expect("the encoder writes text")
}

struct Now(Registry);

impl Now {
    async fn state(&self, api: &Api) {
        let store = &api.store;
        let view = store.view();
        let own = store.identity().member_id;
        let member = format!("{own:x}");
        let place = Place::of(store, &view);
        let cluster_version = minor_release(&api.about.version);
        let cluster_version = cluster_version.rsplit_once('.').map_or("", |(minor, _)| minor);
        let keys = view.count(KeyRange::new(&[0], &[0]).span(), i64::MAX);
        self.gauge("etcd_server_has_leader", "Whether there is a leader", f64::from(place.leader != 0));
        self.gauge("etcd_server_is_leader", "Whether this member leads", f64::from(place.leader == own));
        self.gauge("etcd_server_is_learner", "Whether this member is a learner", place.is_learner.into());
        self.gauge("etcd_server_proposals_committed_total", "Changes committed", place.committed as f64);
        self.gauge("etcd_server_proposals_applied_total", "Changes applied", place.applied as f64);
        self.gauge("etcd_server_proposals_pending", "Pending commands", store.proposals_pending() as f64);
        let known = self.gauges("etcd_network_known_peers", "Members known", &["Local", "Remote"]);
        for other in api.recorded_members(&view) {
            known.with_label_values(&[member.as_str(), &format!("{:x}", other.id)]).set(1.0);
        }
        if store.group().is_none() {
            self.of_one_member();
        }
        self.of_all();
        let quota = api.limits.quota_reported();
        self.gauge("etcd_server_quota_backend_bytes", "Size at which writes stop; -1: never", quota as f64);
        self.fact("etcd_server_id", "Id of this member", ("server_id", &member));
        self.fact("etcd_server_version", "Release", ("server_version", &api.about.version));
        self.fact("etcd_server_go_version", "Release of Go", ("server_go_version", NOT_GO));
        self.fact("etcd_cluster_version", "Release of the cluster", ("cluster_version", cluster_version));
        let features = self.gauges("etcd_server_feature_enabled", "Features that are on", &["name", "stage"]);
        for Feature { name, stage, on } in &api.about.features {
            features.with_label_values(&[name, stage]).set(f64::from(*on));
        }
        self.gauge("etcd_debugging_mvcc_keys_total", "Keys that exist", keys as f64);
        self.gauge("etcd_debugging_mvcc_current_revision", "Newest revision", view.revision as f64);
        self.gauge(
            "etcd_debugging_mvcc_compact_revision",
            "Last compacted revision",
            view.compact_revision as f64,
        );
        self.gauge("etcd_debugging_auth_revision", "Revision of the accounts", view.auth.revision as f64);
        let watches = store.hub().counts().await;
        self.gauge("etcd_debugging_mvcc_watch_stream_total", "Watch streams", watches.streams as f64);
        self.gauge("etcd_debugging_mvcc_watcher_total", "Watchers", watches.watchers as f64);
        self.gauge("etcd_debugging_mvcc_slow_watcher_total", "Watchers that are behind", watches.slow as f64);
        let pending = watches.pending_events as f64;
        self.gauge("etcd_debugging_mvcc_pending_events_total", "Events that wait to be sent", pending);
        let alarms =
            self.gauges("etcd_debugging_server_alarms", "Alarms raised", &["alarm_type", "server_id"]);
        for (member, alarm) in &store.alarms(&view) {
            let name = crate::about::alarm_name(*alarm);
            alarms.with_label_values(&[name, &format!("{member:x}")]).set(1.0);
        }
        if let Ok(size) = store.size().await {
            self.gauge("etcd_mvcc_db_total_size_in_bytes", "Size on disk", size.allocated as f64);
            self.gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "Size in use", size.in_use as f64);
        }
    }

    /// Metrics that etcd's dashboards and alerts use, for a store that is not replicated. They are constant, because such a store
    /// is always its own leader: it counts one election, and sends no heartbeats.
    fn of_one_member(&self) {
        self.counter("etcd_server_leader_changes_seen_total", "Changes of the leader", 1.0);
        for (name, help) in [
            ("etcd_server_heartbeat_send_failures_total", "Heartbeats that failed"),
            ("etcd_server_learner_promote_successes", "Learners that became voters"),
            (
                "etcd_server_read_indexes_failed_total",
                "Linearizable reads that the leader did not confirm in time",
            ),
        ] {
            self.counter(name, help, 0.0);
        }
    }

    /// Metrics that are always zero here, because a read is either confirmed or fails, and because there is no v2 store.
    fn of_all(&self) {
        for (name, help) in [
            (
                "etcd_server_slow_read_indexes_total",
                "Linearizable reads that waited long for the leader's confirmation",
            ),
            ("etcd_debugging_store_expires_total", "Keys of the v2 store that expired"),
            ("etcd_debugging_store_watch_requests_total", "Watches of the v2 store"),
        ] {
            self.counter(name, help, 0.0);
        }
        self.gauge(
            "etcd_server_snapshot_apply_in_progress_total",
            "Snapshots from the leader that are being applied",
            0.0,
        );
        self.gauge("etcd_debugging_store_watchers", "Watchers of the v2 store", 0.0);
    }

    fn process(&self) {
        let Some(process) = Process::read() else { return };
        self.counter("process_cpu_seconds_total", "CPU time used", process.cpu_seconds);
        if let Some((received, sent)) = process.network_bytes {
            self.counter(
                "process_network_receive_bytes_total",
                "Bytes received, including IP headers",
                received as f64,
            );
            self.counter(
                "process_network_transmit_bytes_total",
                "Bytes sent, including IP headers",
                sent as f64,
            );
        }
        self.gauge(
            "process_start_time_seconds",
            "Start time of the process, in seconds since 1970",
            process.start_time_seconds,
        );
        self.gauge("process_virtual_memory_bytes", "Virtual memory", process.virtual_bytes as f64);
        self.gauge("process_resident_memory_bytes", "Resident memory", process.resident_bytes as f64);
        let optional = [
            ("process_open_fds", "Open file descriptors", process.open_fds),
            ("os_fd_used", "Open file descriptors", process.open_fds),
            ("process_max_fds", "Maximum number of open file descriptors", process.max_fds),
            ("os_fd_limit", "Maximum number of open file descriptors", process.max_fds),
            (
                "process_virtual_memory_max_bytes",
                "Maximum amount of virtual memory",
                process.virtual_bytes_max,
            ),
        ];
        for (name, help, value) in optional {
            if let Some(value) = value {
                self.gauge(name, help, value as f64);
            }
        }
    }

    fn counter(&self, name: &str, help: &str, value: f64) {
        register(&self.0, Counter::new(name, help).expect("the name is valid")).inc_by(value);
    }

    fn gauge(&self, name: &str, help: &str, value: f64) {
        register(&self.0, Gauge::new(name, help).expect("the name is valid")).set(value);
    }

    fn gauges(&self, name: &str, help: &str, labels: &[&str]) -> GaugeVec {
        register(&self.0, GaugeVec::new(Opts::new(name, help), labels).expect("the names are valid"))
    }

    /// Registers an info metric: its label carries the information, and its value is always 1.
    fn fact(&self, name: &str, help: &str, (label, value): (&str, &str)) {
        self.gauges(name, help, &[label]).with_label_values(&[value]).set(1.0);
    }
}
