//! The metrics of k0s itself, computed at each request from the data of `k0s status` and from the certificate files.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use prometheus::{CounterVec, GaugeVec, IntCounter, Opts, Registry, TextEncoder};
use time::OffsetDateTime;
use tower::BoxError;
use worker::host::kube_client;
use worker::host::paths::Paths;
use worker::status::report::all_problems;
use worker::supervise::{ComponentStatus, State, StatusBoard};

use crate::backup;
use crate::config::release;
use crate::kubernetes::reconcile::{Driver, Memory};
use crate::virtual_address::Holders;

/// The state of this process's background work, which the metrics and the status report. Clones share the state.
#[derive(Clone, Default)]
pub struct Activity {
    pub driver: Driver,
    pub backup: backup::condition::Monitor,
    pub(crate) holders: Holders,
    /// The machines that do not run the expected release. Each entry has the machine's name, its release and the expected release.
    pub(crate) other_releases: Arc<Memory<Vec<[String; 3]>>>,
    /// The status of the control plane's components.
    pub(crate) components: Option<StatusBoard>,
}

pub fn metrics(
    paths: &Paths,
    components: &[ComponentStatus],
    activity: &Activity,
) -> Result<String, BoxError> {
    let registry = Registry::new();
    activity.driver.register(&registry)?;
    let gauge = |name: &str, help: &str, labels: &[&str]| {
        let gauge = GaugeVec::new(Opts::new(name, help), labels)?;
        registry.register(Box::new(gauge.clone())).map(|()| gauge)
    };
    gauge("k0s_build_info", "The release of k0s.", &["version"])?.with_label_values(&[release::K0S]).set(1.0);

    let problems = all_problems(components.to_vec());
    let is_ready = !problems.iter().any(|problem| problem.severity.prevents_readiness());
    gauge("k0s_ready", "1 if this machine is ready.", &[])?
        .with_label_values::<&str>(&[])
        .set(is_ready.into());
    let count = gauge("k0s_problems", "Problems that k0s status shows.", &["subject", "severity"])?;
    for problem in problems {
        count.with_label_values(&[problem.subject, format!("{:?}", problem.severity)]).inc();
    }

    let ready = gauge("k0s_component_ready", "1 if the component's process is ready.", &["component"])?;
    let restarts = Opts::new("k0s_component_restarts_total", "Restarts after the component has exited.");
    let restarts = CounterVec::new(restarts, &["component"])?;
    registry.register(Box::new(restarts.clone()))?;
    for component in components {
        ready.with_label_values(&[&component.name]).set((component.state == State::Ready).into());
        restarts.with_label_values(&[&component.name]).inc_by(component.restarts.into());
    }

    let traffic = kube_client::traffic();
    for (name, help, value) in [
        ("k0s_api_requests_total", "Requests of k0s to the Kubernetes API.", traffic.requests),
        (
            "k0s_api_received_bytes_total",
            "Bytes that k0s has received from the Kubernetes API.",
            traffic.received_bytes,
        ),
    ] {
        let counter = IntCounter::new(name, help)?;
        counter.inc_by(value);
        registry.register(Box::new(counter))?;
    }

    let held =
        gauge("k0s_virtual_address_info", "The controller that holds a virtual IP.", &["address", "holder"])?;
    for (address, holder) in activity.holders.current() {
        held.with_label_values(&[address, holder]).set(1.0);
    }
    let differs = gauge(
        "k0s_machine_release_differs",
        "A machine whose k0s release differs from the newest release among the controllers.",
        &["machine", "release", "expected"],
    )?;
    for labels in activity.other_releases.get().iter() {
        differs.with_label_values(labels).set(1.0);
    }
    if let Some(backup) = activity.backup.current() {
        let reach = activity.backup.reach();
        let (oldest, newest) = reach.clone().map(|reach| (reach.oldest, reach.newest)).unzip();
        for (name, what, time) in [
            ("k0s_backup_last_archive_timestamp_seconds", "newest archive", backup.last_archive),
            ("k0s_backup_oldest_state_timestamp_seconds", "oldest state", oldest),
            ("k0s_backup_newest_state_timestamp_seconds", "newest state", newest),
        ] {
            let time: jiff::Timestamp = time.and_then(|time| time.parse().ok()).unwrap_or_default();
            gauge(name, &format!("Time of the {what} in the backup target, or 0 if there is none."), &[])?
                .with_label_values::<&str>(&[])
                .set(time.as_second() as f64);
        }
        gauge("k0s_backup_continuous", "1 if the backup target receives every change.", &[])?
            .with_label_values::<&str>(&[])
            .set(reach.is_some_and(|reach| reach.is_continuous).into());
        if let Some(seconds) = backup.lag_seconds {
            gauge(
                "k0s_backup_lag_seconds",
                "Age of the oldest change that is not yet in the backup target.",
                &[],
            )?
            .with_label_values::<&str>(&[])
            .set(seconds as f64);
        }
    }

    let days = gauge("k0s_certificate_days_left", "Days until the certificate expires.", &["file"])?;
    for (file, left) in certificates(paths) {
        days.with_label_values(&[file]).set(left);
    }
    Ok(TextEncoder::new().encode_to_string(&registry.gather())?)
}

/// Returns each certificate file below `<data>/pki`, with the days until it expires.
pub fn certificates(paths: &Paths) -> Vec<(String, f64)> {
    let in_directory = |directory: &'static str| {
        let entries = fs::read_dir(paths.pki(directory)).into_iter().flatten().flatten();
        entries.filter_map(move |entry| {
            Some((
                Path::new(directory).join(entry.file_name()).display().to_string(),
                days_left(&entry.path())?,
            ))
        })
    };
    ["", "etcd"].into_iter().flat_map(in_directory).collect()
}

/// Returns `None` if the file is not a certificate.
fn days_left(file: &Path) -> Option<f64> {
    file.extension().filter(|extension| *extension == "crt")?;
    let (_, pem) = x509_parser::pem::parse_x509_pem(&fs::read(file).ok()?).ok()?;
    let end = pem.parse_x509().ok()?.validity().not_after.to_datetime();
    Some((end - OffsetDateTime::now_utc()) / time::Duration::DAY)
}
