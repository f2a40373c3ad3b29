//! The figures in the manual: the tables of the page on performance, its chart, and the table of the README.
//!
//! Invariant: all figures are generated from `performance.csv`, and all values of a row come from the newest run that measured
//! the row. So a full run replaces the whole page, and a run of a few rows replaces only those rows. Text outside the marked
//! parts is never changed.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::chart::{self, Bar, Panel};
use super::record::{self, Run};
use super::tables::{ALL_SERVERS, CHARTED, HEADLINES, Members, TABLES, Table};
use super::{Report, short};
use crate::goals::Metric;
use crate::server::Kind;

const RECORD: &str = "docs/reference/performance.csv";
const PAGE: &str = "docs/reference/performance.md";
const CHART: &str = "docs/reference/performance.svg";
const README: &str = "README.md";

const BEGIN: &str = "<!-- Generated from performance.csv by `make bench`. -->\n";
const END: &str = "<!-- End of the generated part. -->\n";

/// Records `run` in the checkout at `root`, and rewrites every file that shows figures.
pub fn publish(root: &Path, run: Run) -> Result<()> {
    let mut runs = recorded(root)?;
    runs.push(run);
    for (path, content) in files(root, &shown(&runs))? {
        fs::write(&path, content).with_context(|| format!("cannot write {}", path.display()))?;
        eprintln!("wrote {}", path.display());
    }
    Ok(())
}

fn recorded(root: &Path) -> Result<Vec<Run>> {
    record::parse(&read(&root.join(RECORD))?).with_context(|| format!("in {RECORD}"))
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Returns a copy of `runs` with only the samples that appear in a table. Runs that have no such samples are left out.
fn shown(runs: &[Run]) -> Vec<Run> {
    let is_shown = |at: usize, metric: Metric| {
        let mut tables = TABLES.iter().filter(|table| table.rows.iter().any(|row| row.0 == metric));
        tables.any(|table| Figure::newest(runs, table.members, metric).is_some_and(|figure| figure.run == at))
    };
    let mut kept = runs.to_vec();
    for (at, run) in kept.iter_mut().enumerate() {
        run.samples.retain(|sample| is_shown(at, sample.metric));
    }
    kept.retain(|run| !run.samples.is_empty());
    kept
}

/// Path and content of every file with figures.
fn files(root: &Path, runs: &[Run]) -> Result<Vec<(PathBuf, String)>> {
    let with = |file: &str, generated: String| {
        let text = read(&root.join(file))?;
        let (before, rest) =
            text.split_once(BEGIN).with_context(|| format!("{file} lacks the line {BEGIN}"))?;
        let (_, after) = rest.split_once(END).with_context(|| format!("{file} lacks the line {END}"))?;
        anyhow::Ok((root.join(file), format!("{before}{BEGIN}\n{generated}\n{END}{after}")))
    };
    Ok(vec![
        (root.join(RECORD), record::write(runs)),
        (root.join(CHART), chart(runs)),
        with(PAGE, page(runs))?,
        with(README, headlines(runs))?,
    ])
}

/// One metric, as measured by one run.
struct Figure {
    /// Position of the run in the list of recorded runs.
    run: usize,
    metric: Metric,
    report: Report,
}

impl Figure {
    fn newest(runs: &[Run], members: Members, metric: Metric) -> Option<Self> {
        let has_it = |run: &Run| {
            members.includes(run.members) && run.samples.iter().any(|sample| sample.metric == metric)
        };
        let run = runs.iter().rposition(has_it)?;
        Some(Self { run, metric, report: Report::new(&runs[run].samples) })
    }

    /// The value with its unit; empty if this server was not measured.
    fn text(&self, server: Kind) -> String {
        let Some(value) = self.report.median(server, self.metric) else { return String::new() };
        match self.metric.unit() {
            "/s" => format!("{}/s", grouped(value)),
            "us" => format!("{} µs", grouped(value)),
            unit => format!("{} {unit}", grouped(value)),
        }
    }

    /// The ratio of our store to the peer. Empty if one of the two values is missing or zero, or if the metric is itself a ratio.
    fn factor(&self, (ours, peer): (Kind, Kind)) -> String {
        let ratio = self.report.ratio(ours, peer, self.metric);
        ratio.filter(|ratio| ratio.is_finite() && self.metric.unit() != "x").map(grouped).unwrap_or_default()
    }
}

/// Formats like `short`, with commas between the thousands.
fn grouped(value: f64) -> String {
    let mut text = short(value);
    let mut at = text.find('.').unwrap_or(text.len());
    while at > 3 {
        at -= 3;
        text.insert(at, ',');
    }
    text
}

fn page(runs: &[Run]) -> String {
    let tables: String = TABLES.iter().filter_map(|table| section(runs, table)).collect();
    let mut processors: Vec<&str> = runs.iter().filter_map(|run| run.machine.split(',').next()).collect();
    processors.sort_unstable();
    processors.dedup();
    format!("{tables}Processors: {}.\n", processors.join("; "))
}

/// Returns the text for one table, or `None` if no row of the table was measured.
fn section(runs: &[Run], table: &Table) -> Option<String> {
    let line = |cells: Vec<String>| format!("| {} |\n", cells.join(" | "));
    let row = |(metric, name): &(Metric, &str)| {
        let figure = Figure::newest(runs, table.members, *metric)?;
        let mut cells = vec![(*name).to_owned()];
        cells.extend(table.columns.iter().map(|(server, _)| figure.text(*server)));
        cells.push(figure.factor(table.factor));
        Some(line(cells))
    };
    let rows: String = table.rows.iter().filter_map(row).collect();
    let servers: Vec<&str> = table.columns.iter().map(|(_, heading)| *heading).collect();
    let head = format!("| | {} | factor |\n|---|{}", servers.join(" | "), "--:|".repeat(servers.len() + 1));
    (!rows.is_empty()).then(|| format!("### {}\n\n{}\n\n{head}\n{rows}\n", table.title, table.intro))
}

fn headlines(runs: &[Run]) -> String {
    let mut text = String::from("| | ours (raft) | etcd |\n|---|--:|--:|\n");
    for (members, metric, name) in HEADLINES {
        if let Some(figure) = Figure::newest(runs, members, metric) {
            text += &format!("| {name} | {} | {} |\n", figure.text(Kind::Raft), figure.text(Kind::Etcd));
        }
    }
    text
}

fn chart(runs: &[Run]) -> String {
    let (mut panels, mut captions) = (Vec::new(), Vec::new());
    for (metric, title) in CHARTED {
        let Some(figure) = Figure::newest(runs, Members::One, metric) else { continue };
        let bar = |&(server, label): &(Kind, &'static str)| {
            let value = figure.report.median(server, metric)?;
            Some(Bar {
                label,
                is_ours: matches!(server, Kind::Ours | Kind::Raft),
                value,
                text: figure.text(server),
            })
        };
        let bars = ALL_SERVERS.iter().filter_map(bar).collect();
        panels.push(Panel { title, more_is_better: metric.more_is_better(), bars });
        let Run { date, rounds, machine, .. } = &runs[figure.run];
        let caption = format!("One server on one core. {date}; {machine}; rounds: {rounds}.");
        if !captions.contains(&caption) {
            captions.push(caption);
        }
    }
    chart::svg(&panels, &captions)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::goals;
    use crate::suite::Sample;

    fn run(date: &str, members: usize, values: &[(Kind, Metric, f64)]) -> Run {
        Run {
            date: date.to_owned(),
            members,
            rounds: "1 short".to_owned(),
            machine: "a machine".to_owned(),
            programs: "etcd 3".to_owned(),
            note: String::new(),
            samples: values
                .iter()
                .map(|&(server, metric, value)| Sample { server, round: 1, metric, value })
                .collect(),
        }
    }

    #[test]
    fn the_manual_shows_the_recorded_figures() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        for (path, content) in files(&root, &shown(&recorded(&root).unwrap())).unwrap() {
            if std::env::var_os("UPDATE_DOCS").is_some() {
                fs::write(&path, &content).unwrap();
            }
            let remedy = "UPDATE_DOCS=1 cargo test -p benches --lib page";
            assert!(read(&path).unwrap() == content, "{} is out of date: run {remedy}", path.display());
        }
    }

    #[test]
    fn a_run_replaces_the_rows_that_it_has_measured_and_no_others() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        fs::create_dir_all(root.join("docs/reference")).unwrap();
        fs::write(root.join(RECORD), "").unwrap();
        for file in [PAGE, README] {
            fs::write(root.join(file), format!("before\n{BEGIN}{END}after\n")).unwrap();
        }
        let (creates, memory) = (Metric::CreateThroughput, Metric::IdleRss);
        let first = [(Kind::Raft, creates, 1.0), (Kind::Kine, creates, 1.0), (Kind::Raft, memory, 17.0)];
        publish(root, run("first", 1, &first)).unwrap();
        publish(root, run("replaced", 3, &[(Kind::Raft, creates, 2.0)])).unwrap();
        publish(root, run("group", 3, &[(Kind::Raft, creates, 3.0)])).unwrap();
        publish(root, run("last", 1, &[(Kind::Raft, creates, 16_000.0), (Kind::Etcd, creates, 8_000.0)]))
            .unwrap();

        let page = read(&root.join(PAGE)).unwrap();
        for row in [
            "| creates of 1 KiB | 16,000/s |  | 8,000/s |  | 2.00 |\n",
            "| memory (RSS), empty store | 17.0 MB |  |  |  |  |\n",
            "| creates of 1 KiB | 3.00/s |  |  |\n",
            "Processors: a machine.\n",
        ] {
            assert!(page.contains(row), "{row} in {page}");
        }
        assert!(page.starts_with("before\n") && page.ends_with("after\n"), "{page}");
        let dates: Vec<String> = recorded(root).unwrap().into_iter().map(|run| run.date).collect();
        assert_eq!(dates, ["first", "group", "last"]);
        assert!(read(&root.join(README)).unwrap().contains("| 16,000/s | 8,000/s |"));
        assert!(read(&root.join(CHART)).unwrap().contains(">16,000/s<"));
    }

    #[test]
    fn every_measured_figure_has_a_row() {
        // The tables need no row for `ListGrowth`, because the list latencies at the three sizes already show the growth.
        for metric in goals::rows(&[]).map(|row| row.metric).filter(|metric| *metric != Metric::ListGrowth) {
            assert!(TABLES.iter().flat_map(|table| table.rows).any(|row| row.0 == metric), "{metric:?}");
        }
    }

    #[test]
    fn a_damaged_record_is_refused_with_its_line() {
        let text = record::write(&[run("today", 1, &[(Kind::Etcd, Metric::IdleRss, 1.0)])]);
        let error = record::parse(&text.replace("IdleRss", "Idle")).unwrap_err();
        assert_eq!(error.to_string(), "invalid sample: etcd,1,Idle,1.000000,MB");
    }
}
