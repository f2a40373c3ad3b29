//! `k0s status` and `k0s status components`.

mod terminal;

use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context;
use bytes::Bytes;
use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;
use worker::status::problems::{Problem, Severity};
use worker::status::{self, client};

use super::instance::{self, Located};
use super::screen::Screen;
use super::witness::Witness;
use super::{LogFlags, PathFlags, output};
use crate::config::Source;
use crate::operation::gate::InFlight;
use crate::operation::survey::Surveyor;

/// A short limit, because `k0s status` must answer quickly even if the cluster hangs.
const OPERATIONS_READ_WITHIN: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub struct Status {
    #[command(subcommand)]
    command: Option<StatusCommand>,
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    logs: LogFlags,
    /// Output format [default: text; in a pipe, `components` prints YAML]
    #[arg(short, long, alias = "output", value_name = "FORMAT", global = true)]
    out: Option<Format>,
}

#[derive(Debug, Subcommand)]
enum StatusCommand {
    /// Show the state of each process that k0s runs, such as kube-apiserver or the kubelet
    Components {
        /// Number of recent health probes to show for each component
        #[arg(long, value_name = "N", default_value_t = 1)]
        max_count: usize,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    Json,
    Yaml,
}

/// The output of `k0s status`.
#[derive(Serialize)]
struct Document {
    #[serde(flatten)]
    status: status::Extended,
    #[serde(rename = "Operations", skip_serializing_if = "Vec::is_empty")]
    operations: Vec<InFlight>,
    #[serde(rename = "Witness", skip_serializing_if = "std::ops::Not::not")]
    is_witness: bool,
}

impl Status {
    pub fn run(self) -> anyhow::Result<()> {
        self.logs.install();
        match self.command {
            Some(StatusCommand::Components { max_count }) => components(self.paths, self.out, max_count),
            None => node(self.paths, self.out),
        }
    }
}

fn node(paths: PathFlags, format: Option<Format>) -> anyhow::Result<()> {
    let located = instance::locate(paths.choices())?;
    let status = extended(&located)?;
    let operations = if status.status.role == "controller" { operations(&located)? } else { Vec::new() };
    let document = Document { status, operations, is_witness: Witness::of(&located).is_some() };
    let status = &document.status.status;
    match (format, Screen::of(std::io::stdout())) {
        (Some(format), _) => super::print(&format.write(&document)?),
        (None, None) => super::print(&(facts(&document) + &readiness(status))),
        (None, Some(screen)) => {
            let role = if document.is_witness { "witness" } else { &status.role };
            output::print_page(&terminal::node(status, role, &facts(&document), screen))
        }
    }
}

/// Returns the running operations whose records can be read quickly. If the datastore or the API does not answer, the rest of
/// the status reports that.
fn operations(located: &Located) -> anyhow::Result<Vec<InFlight>> {
    // The running k0s may be of another release, and this release may refuse its configuration.
    let Ok(config) = located.config(&Source::Default) else { return Ok(Vec::new()) };
    let surveyor = Surveyor::of(&located.paths, &config.spec);
    Ok(super::runtime()?.block_on(surveyor.read(OPERATIONS_READ_WITHIN)).running)
}

/// Returns the status of the k0s that `located` describes.
pub fn of(located: &Located) -> anyhow::Result<status::Status> {
    Ok(extended(located)?.status)
}

fn extended(located: &Located) -> anyhow::Result<status::Extended> {
    serde_json::from_slice(&ask(located, "/status")?).context("k0s sent a reply that could not be parsed")
}

fn ask(located: &Located, path: &str) -> anyhow::Result<Bytes> {
    Ok(super::runtime()?.block_on(client::get(&located.paths.status_socket, path))?)
}

fn facts(Document { status, operations, is_witness }: &Document) -> String {
    let status::Extended { status, holders, reach } = status;
    let mut text = format!(
        "Version: {}\nProcess ID: {}\nRole: {}\nWorkloads: {}\nSingleNode: {}\n",
        status.version, status.pid, status.role, status.workloads, status.single_node
    );
    if *is_witness {
        text += "Witness: true\n";
    }
    if status.workloads {
        // Scripts wait for the line `Kube-api probing successful`.
        let status::ConnectionStatus { success, message } = &status.worker_to_api;
        text += &format!("Kube-api probing successful: {success}\nKube-api probing last error:  {message}\n");
    }
    text += &status.database.as_ref().map(database).unwrap_or_default();
    text += &status.datastore.as_ref().map(datastore).unwrap_or_default();
    text += &status.backup.as_ref().map(backup).unwrap_or_default();
    text += &reach.as_ref().map(restorable).unwrap_or_default();
    text.extend(
        holders.iter().map(|(address, holder)| format!("Virtual address: {address} is held by {holder}\n")),
    );
    text.extend(operations.iter().map(|operation| format!("Operation: {operation}\n")));
    text
}

fn readiness(status: &status::Status) -> String {
    let ready = status.ready.map(|ready| format!("Ready: {ready}\n"));
    ready.into_iter().chain(status.problems.iter().map(problem)).collect()
}

fn datastore(datastore: &status::Datastore) -> String {
    let alarms = if datastore.alarms.is_empty() { "none".to_owned() } else { datastore.alarms.join(", ") };
    let lines = [
        ("Datastore", Some(datastore.kind.clone())),
        ("Datastore size", datastore.size_bytes.map(|bytes| format!("{:.1} MB", bytes as f64 / 1e6))),
        ("Datastore role", datastore.role.clone()),
        ("Datastore lag", datastore.lag_entries.map(|entries| format!("{entries} entries"))),
        // The alarms are known whenever the size is known.
        ("Datastore alarms", datastore.size_bytes.map(|_| alarms)),
    ];
    lines.into_iter().filter_map(|(name, value)| Some(format!("{name}: {}\n", value?))).collect()
}

fn backup(backup: &status::Backup) -> String {
    let lag = backup.lag_seconds.map(|seconds| format!("Backup lag: {seconds} s\n")).unwrap_or_default();
    format!("Last backup: {}\n{lag}", backup.last_archive.as_deref().unwrap_or("none"))
}

fn restorable(reach: &status::Reach) -> String {
    let mut text = format!(
        "Backup taken by: {}\nBackup reaches: from {} to {}\n",
        reach.writer, reach.oldest, reach.newest
    );
    text.extend(
        reach.last_gap.iter().map(|[from, to]| format!("Backup gap: {from} to {to} cannot be restored\n")),
    );
    text.extend(
        reach
            .last_pause
            .iter()
            .map(|[from, to]| format!("Backup pause: {from} to {to}, no change was lost\n")),
    );
    text
}

fn label(severity: Severity) -> &'static str {
    match severity {
        Severity::NotReady | Severity::Error => "Problem",
        Severity::Waiting => "Waiting",
        Severity::Warning => "Warning",
    }
}

fn problem(problem: &Problem) -> String {
    let label = label(problem.severity);
    let remedy =
        if problem.remedy.is_empty() { String::new() } else { format!("  Remedy: {}\n", problem.remedy) };
    format!("{label}: {}: {}\n{remedy}", problem.subject, problem.message)
}

fn database(database: &status::Database) -> String {
    let ms = |seconds: f64| format!("{:.1} ms", seconds * 1e3);
    let latency = database.latency_seconds.map_or("not reached yet".to_owned(), ms);
    let mut text = format!(
        "Database: {}\nDatabase latency: {latency}\nDatabase lag: {}\n",
        database.name,
        ms(database.lag_seconds)
    );
    if let Some(error) = &database.error {
        text += &format!("Database error: {error}\n");
    }
    text
}

fn components(paths: PathFlags, format: Option<Format>, max_count: usize) -> anyhow::Result<()> {
    let answer = ask(&instance::locate(paths.choices())?, &format!("/components?maxCount={max_count}"))?;
    let components: status::Components =
        serde_json::from_slice(&answer).context("k0s sent a reply that could not be parsed")?;
    match Screen::of(std::io::stdout()).filter(|_| format.is_none()) {
        Some(screen) => {
            let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
            output::print_page(&terminal::components(&components, now, screen))
        }
        None => super::print(&format.unwrap_or(Format::Yaml).write(&components)?),
    }
}

impl Format {
    pub fn write(self, document: &impl Serialize) -> anyhow::Result<String> {
        match self {
            Format::Json => indented(document),
            Format::Yaml => serde_saphyr::to_string(document).context("cannot write YAML"),
        }
    }
}

/// Formats JSON as upstream k0s prints it: indented by three spaces.
pub fn indented(document: &impl Serialize) -> anyhow::Result<String> {
    let mut text = Vec::new();
    let formatter = serde_json::ser::PrettyFormatter::with_indent(b"   ");
    document.serialize(&mut serde_json::Serializer::with_formatter(&mut text, formatter))?;
    text.push(b'\n');
    Ok(String::from_utf8(text)?)
}
