//! `k0s backup drill`.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, bail, ensure};
use clap::Args;
use serde_json::json;
use worker::host::executables::SearchPath;

use super::inspect::{AgeFlag, Named};
use crate::backup::catalog::Detail;
use crate::backup::history::{Census, scratch};
use crate::backup::names::shown;
use crate::cli::instance::Located;
use crate::cli::status::Format;
use crate::cli::target::{ChoiceFlags, PointFlags};
use crate::cli::{print, restore};
use crate::{backup, plan};

#[derive(Debug, Args)]
pub struct Drill {
    #[command(flatten)]
    target: Named,
    #[command(flatten)]
    point: PointFlags,
    #[command(flatten)]
    choice: ChoiceFlags,
    #[command(flatten)]
    age: AgeFlag,
    /// Directory with kube-apiserver [default: that of the running k0s]
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// Output format [default: text]
    #[arg(short, long, value_name = "FORMAT")]
    out: Option<Format>,
}

impl Drill {
    pub fn run(self, mut located: Located) -> anyhow::Result<()> {
        located.paths.bin_dir = self.bin_dir.map(std::path::absolute).transpose()?.or(located.paths.bin_dir);
        let begun = Instant::now();
        let server = SearchPath::of(&located.paths).find(plan::KUBE_APISERVER)?;
        let (reader, catalog) = self.target.open(&located, Detail::EachFile)?;
        let (lineage, chain) = catalog
            .route(self.point.point()?, self.choice.choice())
            .context("cannot use the backup target")?;
        let directory = scratch::directory()?;
        let paths = directory.paths()?;
        let (restored, (time, revision)) =
            backup::fetch(&reader, lineage, &chain, backup::Destination::Vacant(&paths))?;
        if let Some(reason) = restore::skew(&restored, &located.paths)? {
            bail!("this k0s could not run the restored cluster: {reason}");
        }
        let restore_seconds = begun.elapsed().as_secs_f64();
        let mut census = Census::of(&restored, &restored.named_files(&located.paths.data_dir), &server)?;
        census.faults.extend(self.age.fault(time));
        let seconds = begun.elapsed().as_secs_f64();
        let objects = census.objects.values().sum::<usize>();

        let secrets = census.objects.get("secrets").unwrap_or(&0);
        let mut text = format!(
            "restored the state of {}, revision {revision}, in {restore_seconds:.1} s\n",
            shown(time)
        );
        text.extend(census.objects.iter().map(|(resource, count)| format!("{count:>8}  {resource}\n")));
        text += &format!(
            "read {objects} objects, among them {secrets} Secrets, of which {} were decrypted\n",
            census.decrypted
        );
        text.extend(census.notes.iter().chain(&census.faults).map(|line| format!("{line}\n")));
        text += &format!("the drill took {seconds:.1} s\n");
        let document = json!({
            "time": time.to_string(), "revision": revision, "objects": census.objects, "decryptedSecrets": census.decrypted,
            "notes": census.notes, "faults": census.faults, "restoreSeconds": restore_seconds, "seconds": seconds,
        });
        print(&self.out.map_or(Ok(text), |format| format.write(&document))?)?;
        ensure!(census.faults.is_empty(), "the drill has failed");
        Ok(())
    }
}
