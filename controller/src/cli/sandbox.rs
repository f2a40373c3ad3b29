//! `k0s sandbox`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, bail};
use clap::{ArgGroup, Args};
use worker::host::executables::{LAUNCHED_FROM, SearchPath};
use worker::host::logs;

use super::restore::source::BackupSource;
use super::target::{ChoiceFlags, PointFlags, TargetFlags};
use super::{LogFlags, PathFlags, instance, print, restore};
use crate::backup::Destination;
use crate::backup::history::copy::RestoredCopy;
use crate::backup::history::scratch;
use crate::plan::KUBE_APISERVER;
use crate::sandbox::{self, family};

const EXAMPLES: &str = "Examples:
  k0s sandbox -- go test ./...
  k0s sandbox --from /mnt/backup --at 24h -- kubectl get pods --all-namespaces";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, group = ArgGroup::new("of_copy").multiple(true).requires("from")
    .args(["at", "at_revision", "archive", "series", "config", "identity", "controllers", "allow_unencrypted",
        "s3_endpoint", "s3_region", "s3_ca_file", "s3_credentials_file", "s3_path_style", "s3_use_metadata_service"]))]
pub struct Sandbox {
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    logs: LogFlags,
    /// Command to run with KUBECONFIG set, after -- [default: print the kubeconfig's path, and run until Ctrl-C]
    #[arg(value_name = "COMMAND", trailing_var_arg = true)]
    command: Vec<OsString>,
    /// Serve a copy of this backup archive, or of the directory or s3://bucket/prefix of scheduled backups
    #[arg(long, value_name = "FILE|TARGET")]
    from: Option<PathBuf>,
    /// Run kube-controller-manager and kube-scheduler on the copy, too. They evict the copy's pods after some minutes, because no node answers
    #[arg(long)]
    controllers: bool,
    #[command(flatten)]
    point: PointFlags,
    #[command(flatten)]
    choice: ChoiceFlags,
    #[command(flatten)]
    target: TargetFlags,
    /// Directory with the Kubernetes executables [default: those inside k0s, else those of the running k0s, else PATH]
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
}

impl Sandbox {
    pub fn run(self, started: Instant) -> anyhow::Result<()> {
        // SAFETY: k0s has only parsed its arguments so far.
        unsafe { family::fork_keeper() }.context("cannot start the sandbox")?;
        self.logs.install();
        let status = self.serve(started)?;
        logs::flush();
        std::process::exit(status)
    }

    fn serve(&self, started: Instant) -> anyhow::Result<i32> {
        let mut own = instance::locate(self.paths.clone().choices())?.paths;
        own.bin_dir = self.bin_dir.as_ref().map(std::path::absolute).transpose()?.or(own.bin_dir);
        let search = SearchPath::of(&own);
        let server = search.find(KUBE_APISERVER)?;
        let Some(from) = &self.from else {
            return self.keep(sandbox::Sandbox::start_new(&search)?, &server, started);
        };
        let directory = scratch::directory()?;
        let paths = directory.paths()?;
        let source =
            BackupSource { name: Some(from), point: &self.point, choice: &self.choice, target: &self.target };
        let (restored, _) = source.prepare(Destination::Vacant(&paths), self.paths.clone().choices())?;
        if let Some(reason) = restore::skew(&restored, &own)? {
            bail!("this k0s cannot open the backup: {reason}");
        }
        let named = restored.named_files(&own.data_dir);
        named.lacks().iter().for_each(|lack| tracing::warn!("{lack}"));
        let mut sandbox = sandbox::Sandbox::of(RestoredCopy::open(&restored, &named)?.serve(&server)?);
        if self.controllers {
            sandbox.start_controllers_on_copy(&search)?;
        }
        self.keep(sandbox, &server, started)
    }

    fn keep(&self, sandbox: sandbox::Sandbox, server: &Path, started: Instant) -> anyhow::Result<i32> {
        let kubeconfig = sandbox.kubeconfig();
        let ready = format!("the sandbox is ready after {:.1} s", started.elapsed().as_secs_f64());
        tracing::info!("{ready}");
        // Append the directory of the bundled programs to PATH, so that the command finds kubectl if the user has none.
        let inherited = std::env::var_os("PATH").unwrap_or_default();
        let path = std::env::join_paths(
            std::env::split_paths(&inherited).chain(server.parent().map(Path::to_owned)),
        );
        let command = self.command.split_first().map(|(program, arguments)| {
            let mut command = Command::new(program);
            command.args(arguments).env("KUBECONFIG", &kubeconfig).env("PATH", path.unwrap_or(inherited));
            command.env_remove(LAUNCHED_FROM);
            command
        });
        family::keep(sandbox, command, || {
            eprintln!("{ready}. Press Ctrl-C to remove the sandbox. To use it, set KUBECONFIG to this file:");
            print(&format!("{}\n", kubeconfig.display()))
        })
    }
}
