//! `k0s backup list` and `k0s backup verify`.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use jiff::{SignedDuration, Timestamp};
use serde_json::json;

use crate::backup::catalog::{Catalog, Choice, Detail};
use crate::backup::lineage::{Lineage, Series};
use crate::backup::names::{Stored, shown};
use crate::backup::reader::{self, Reader};
use crate::backup::route::{Point, reachable};
use crate::cli::instance::Located;
use crate::cli::status::Format;
use crate::cli::target::TargetFlags;
use crate::config;

#[derive(Debug, Subcommand)]
pub enum Inspect {
    /// List the archives in a backup target, each with the latest time to which it can restore the cluster
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        target: Named,
        /// Output format [default: a table]
        #[arg(short, long, value_name = "FORMAT")]
        out: Option<Format>,
    },
    /// Read all scheduled archives and changes in a backup target, and report damaged, missing or unknown files
    Verify {
        #[command(flatten)]
        target: Named,
        #[command(flatten)]
        age: AgeFlag,
    },
}

#[derive(Debug, Args)]
pub struct Named {
    /// The backup target: a directory or s3://bucket/prefix [default: spec.backup.target]
    target: Option<String>,
    #[command(flatten)]
    flags: TargetFlags,
}

#[derive(Debug, Args)]
pub struct AgeFlag {
    /// Fail if the backed-up state of the cluster is older than this age, such as 10m or 1d
    #[arg(long, value_name = "AGE", value_parser = |text: &str| config::age(text).ok_or("write an age such as 10m or 1d"))]
    max_age: Option<Duration>,
}

impl Named {
    pub fn open(&self, located: &Located, detail: Detail) -> anyhow::Result<(Reader, Catalog)> {
        self.flags.open(self.target.as_deref(), located, detail)
    }
}

impl AgeFlag {
    pub fn fault(&self, time: Timestamp) -> Option<String> {
        let age = Timestamp::now().duration_since(time);
        (age.unsigned_abs() > self.max_age?).then(|| match SignedDuration::from_secs(age.as_secs()) {
            age if age.is_negative() => {
                format!("the state is dated {}, in the future, so --max-age cannot be checked", shown(time))
            }
            age => format!("the state is {age:#} old, which is more than --max-age"),
        })
    }
}

impl Inspect {
    pub fn run(self, located: &Located) -> anyhow::Result<()> {
        match self {
            Inspect::List { target, out } => {
                crate::cli::print(&list(&target.open(located, Detail::Outline)?.1, out)?)
            }
            Inspect::Verify { target, age } => {
                let (reader, catalog) = target.open(located, Detail::EachFile)?;
                verify(&reader, catalog, &age)
            }
        }
    }
}

fn list(catalog: &Catalog, format: Option<Format>) -> anyhow::Result<String> {
    let row = |[time, revision, until, size, name]: [&str; 5]| {
        format!("{time:<25}  {revision:>10}  {until:<25}  {size:>9}  {name}\n")
    };
    let size = |file: &Stored| format!("{:.1} MB", file.size as f64 / 1e6);
    let mut table = row(["TIME", "REVISION", "CHANGES UNTIL", "SIZE", "NAME"]);
    let mut all = Vec::new();
    for file in catalog.others.iter().filter(|file| file.name.starts_with("k0s_backup_")) {
        table += &row(["by hand", "-", "-", &size(file), &file.name]);
        all.push(json!({"name": file.name, "bytes": file.size}));
    }
    for lineage in catalog.clusters.values() {
        for (place, archive) in lineage.archives() {
            let file = &archive.file;
            let (until, last) = lineage.chain_from((place, archive)).end();
            let is_pinned = catalog.pins.contains(&file.name);
            let series = &lineage.series[place];
            let changes = if last > archive.revision { shown(until) } else { "-".to_owned() };
            let notes = [(is_pinned, "  (pinned)"), (series.is_rival, "  (of a copy)")];
            let name = notes
                .iter()
                .filter(|(applies, _)| *applies)
                .fold(file.name.clone(), |name, (_, note)| name + note);
            table +=
                &row([&shown(archive.time), &archive.revision.to_string(), &changes, &size(file), &name]);
            all.push(json!({
                "name": file.name, "bytes": file.size, "series": archive.series, "time": archive.time.to_string(),
                "revision": archive.revision, "lastTime": until.to_string(), "lastRevision": last,
                "parent": series.link.as_ref().map(|link| &link.parent).filter(|parent| !parent.is_empty()),
                "pinned": is_pinned, "ofCopy": series.is_rival,
            }));
        }
    }
    format.map_or(Ok(table), |format| format.write(&all))
}

fn verify(reader: &Reader, mut catalog: Catalog, age: &AgeFlag) -> anyhow::Result<()> {
    catalog.clusters.retain(|_, lineage| lineage.archives().next().is_some());
    ensure!(!catalog.clusters.is_empty(), "the backup target has no scheduled archive");
    let mut faults: Vec<String> =
        catalog.foreign.iter().map(|file| format!("{}: it is not a k0s backup file", file.name)).collect();
    let mut archives = 0;
    let mut changes = 0;
    let mut ends = String::new();
    let bar = worker::host::progress::waiting("reading the backup target");
    for lineage in catalog.clusters.values_mut() {
        for series in &mut lineage.series {
            keep_sound(reader, series, &mut faults)?;
            (archives, changes) = (archives + series.archives.len(), changes + series.changes.len());
        }
        faults.extend(gaps(lineage));
        let Some(newest) = lineage.own_archives().next_back().map(|newest| lineage.chain_from(newest)) else {
            continue;
        };
        if newest.after_gap.is_none() {
            faults.extend(
                lineage
                    .route(Point::Newest, Choice::default())
                    .err()
                    .map(|reason| format!("the target: {reason}")),
            );
        }
        faults.extend(age.fault(newest.end().0));
        ends += &format!("{}\n", reachable(newest.end()));
        if !has_key(reader, &newest.archive.file) {
            ends +=
                "encrypted files were only compared with their checksums; --identity also decrypts them\n";
        }
    }
    drop(bar);
    let report: String = faults.iter().map(|fault| format!("{fault}\n")).collect();
    crate::cli::print(&format!(
        "{report}{archives} archives and {changes} files of changes are sound\n{ends}"
    ))?;
    ensure!(faults.is_empty(), "the backup target has faults");
    Ok(())
}

fn has_key(reader: &Reader, file: &Stored) -> bool {
    !file.is_encrypted() || !reader.identities.is_empty()
}

/// Reads each file of a series (one run of backups), and drops the faulty files from the lists in `series`. Fails if the backup
/// target cannot be read.
fn keep_sound(reader: &Reader, series: &mut Series, faults: &mut Vec<String>) -> anyhow::Result<()> {
    let mut unusable = BTreeSet::new();
    let mut judge = |file: &Stored, outcome: io::Result<()>| {
        let Err(error) = outcome else { return Ok(()) };
        if let Some(error) = reader.interruption.take() {
            return Err(error).with_context(|| format!("cannot read {}", file.name));
        }
        // The controller may have deleted an old file since the listing.
        faults.extend((error.kind() != io::ErrorKind::NotFound).then(|| format!("{}: {error}", file.name)));
        unusable.insert(file.name.clone());
        anyhow::Ok(())
    };
    for file in series.archives.iter().chain(&series.files).map(|archive| &archive.file) {
        let unpack =
            |content| io::copy(&mut flate2::read::MultiGzDecoder::new(content), &mut io::sink()).map(drop);
        match has_key(reader, file) {
            true => judge(file, reader.archive(file).and_then(unpack))?,
            false => judge(file, reader.wait(reader::check(&reader.target, file)))?,
        }
    }
    for (file, stored) in reader.download(series.changes.iter().collect()) {
        let decode = |stored: Vec<u8>| {
            if has_key(reader, &file.file) { reader.decode(file, &stored).map(drop) } else { Ok(()) }
        };
        judge(&file.file, reader.wait(async { stored }).and_then(decode))?;
    }
    series.archives.retain(|archive| !unusable.contains(&archive.file.name));
    series.changes.retain(|changes| !unusable.contains(&changes.file.name));
    Ok(())
}

fn gaps(lineage: &Lineage) -> BTreeSet<String> {
    let gap = |archive| {
        let chain = lineage.chain_from(archive);
        let next = chain.after_gap?;
        let end = chain.end();
        Some(format!(
            "the series {} (one run of continuous backups) lacks the revisions {} to {}; before this gap, {}",
            next.series,
            end.1 + 1,
            next.first - 1,
            reachable(end)
        ))
    };
    lineage.archives().filter_map(gap).collect()
}
