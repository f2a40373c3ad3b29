//! `k0s backup list` and `k0s backup verify`.

use std::collections::BTreeMap;
use std::io;

use anyhow::ensure;
use clap::{Args, Subcommand};
use serde_json::json;
use worker::host::causes::with_causes;

use crate::backup::catalog::{Catalog, Changes, Stored, reachable, shown};
use crate::backup::reader::{self, Reader};
use crate::cli::instance::Located;
use crate::cli::status::Format;
use crate::cli::target::TargetFlags;

#[derive(Debug, Subcommand)]
pub enum Inspect {
    /// Show the archives of a target, and the time that each can be restored to
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        target: Named,
        /// Output format; without it a table
        #[arg(short, long, value_name = "FORMAT")]
        out: Option<Format>,
    },
    /// Read every scheduled archive and all changes of a target, and report what is damaged, missing or foreign
    Verify(Named),
}

#[derive(Debug, Args)]
pub struct Named {
    /// A directory or s3://bucket/prefix [default: spec.backup.target]
    target: Option<String>,
    #[command(flatten)]
    flags: TargetFlags,
}

impl Inspect {
    pub fn run(self, located: &Located) -> anyhow::Result<()> {
        let (Inspect::List { target, .. } | Inspect::Verify(target)) = &self;
        let (reader, catalog) = target.flags.open(target.target.as_deref(), located)?;
        match self {
            Inspect::List { out, .. } => crate::cli::print(&list(&catalog, out)?),
            Inspect::Verify(_) => verify(&reader, catalog),
        }
    }
}

fn list(catalog: &Catalog, format: Option<Format>) -> anyhow::Result<String> {
    let row = |[time, revision, until, size, name]: [&str; 5]| {
        format!("{time:<25}  {revision:>10}  {until:<25}  {size:>9}  {name}\n")
    };
    let size = |file: &Stored| format!("{:.1} MB", file.size as f64 / 1e6);
    let (mut table, mut all) = (row(["TIME", "REVISION", "CHANGES UNTIL", "SIZE", "NAME"]), Vec::new());
    for file in catalog.others.iter().filter(|file| file.name.starts_with("k0s_backup_")) {
        table += &row(["by hand", "-", "-", &size(file), &file.name]);
        all.push(json!({"name": file.name, "bytes": file.size}));
    }
    for archive in &catalog.archives {
        let (file, (until, last)) = (&archive.file, catalog.chain(archive).end());
        let changes = if last > archive.revision { shown(until) } else { "-".to_owned() };
        table +=
            &row([&shown(archive.time), &archive.revision.to_string(), &changes, &size(file), &file.name]);
        all.push(json!({
            "name": file.name, "bytes": file.size, "series": archive.series, "time": archive.time.to_string(),
            "revision": archive.revision, "lastTime": until.to_string(), "lastRevision": last,
        }));
    }
    format.map_or(Ok(table), |format| format.write(&all))
}

fn verify(reader: &Reader, mut catalog: Catalog) -> anyhow::Result<()> {
    ensure!(!catalog.archives.is_empty(), "the target has no scheduled archive");
    let has_key = |file: &Stored| !file.is_encrypted() || !reader.identities.is_empty();
    let mut faults: Vec<String> =
        catalog.foreign.iter().map(|file| format!("{}: it is not a file of k0s", file.name)).collect();
    // The controller may have deleted an old file since the listing.
    let mut passes = |file: &Stored, outcome: io::Result<()>| {
        let fault = outcome.as_ref().err().filter(|error| error.kind() != io::ErrorKind::NotFound);
        faults.extend(fault.map(|error| format!("{}: {}", file.name, with_causes(error))));
        outcome.is_ok()
    };
    let _bar = worker::host::progress::waiting("reading the target");
    catalog.archives.retain(|archive| {
        let file = &archive.file;
        let outcome = match has_key(file) {
            true => reader
                .archive(file)
                .and_then(|content| {
                    io::copy(&mut flate2::read::MultiGzDecoder::new(content), &mut io::sink())
                })
                .map(drop),
            false => reader.runtime.block_on(reader::check(&reader.target, file)),
        };
        passes(file, outcome)
    });
    let is_sound = |(file, stored): (&Changes, io::Result<Vec<u8>>)| {
        let outcome = stored.and_then(|stored| {
            if has_key(&file.file) { reader.decode(file, &stored).map(drop) } else { Ok(()) }
        });
        passes(&file.file, outcome).then(|| file.clone())
    };
    catalog.changes = reader.download(catalog.changes.iter().collect()).filter_map(is_sound).collect();
    drop(_bar);

    let gap = |archive| Some(catalog.chain(archive)).and_then(|chain| Some((chain.after_gap?, chain.end())));
    let gaps: BTreeMap<_, _> = catalog
        .archives
        .iter()
        .filter_map(gap)
        .map(|(next, end)| ((&next.series, next.first), end))
        .collect();
    faults.extend(gaps.iter().map(|((series, next), end)| {
        format!(
            "the series {series} lacks the revisions {} to {}; before them, {}",
            end.1 + 1,
            next - 1,
            reachable(*end)
        )
    }));
    let mut report: String = faults.iter().map(|fault| format!("{fault}\n")).collect();
    report += &format!(
        "{} archives and {} files of changes are sound\n",
        catalog.archives.len(),
        catalog.changes.len()
    );
    if let Some(newest) = catalog.archives.last() {
        report += &format!("{}\n", reachable(catalog.chain(newest).end()));
        if !has_key(&newest.file) {
            report +=
                "encrypted files were only compared with their checksums; --identity also decrypts them\n";
        }
    }
    crate::cli::print(&report)?;
    ensure!(faults.is_empty(), "the target has faults");
    Ok(())
}
