//! `k0s airgap`.

use std::collections::BTreeSet;
use std::io::{IsTerminal, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail, ensure};
use clap::{Args, Subcommand, ValueEnum};
use worker::host::executables::SearchPath;
use worker::host::{paths, text};

use super::{LogFlags, PathFlags, instance};
use crate::config::{self, HostAddresses, Overrides, Source, StorageType};
use crate::machine::airgap::{self, Download, Logins, Security};
use crate::plan::KUBE_APISERVER;
use crate::plan::programs::Program;

/// Limit for a list of images on standard input. Each name takes about 100 bytes.
const LIST_BYTES_MAX: u64 = 1024 * 1024;

#[derive(Debug, Args)]
pub struct Airgap {
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    logs: LogFlags,
    #[command(subcommand)]
    command: AirgapCommand,
}

#[derive(Debug, Subcommand)]
enum AirgapCommand {
    /// Print the images that a cluster runs
    ListImages {
        /// Directory with the Kubernetes executables, whose version is used for the kube-proxy image [default: that of the running k0s]
        #[arg(long, value_name = "DIR")]
        bin_dir: Option<PathBuf>,
        /// Include the images of components that the configuration disables
        #[arg(long)]
        all: bool,
        /// Configuration file; - is standard input [default: that of the running k0s, else /etc/k0s/k0s.yaml if it exists]
        #[arg(short, long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// Platform of the nodes. The list is the same for all Linux architectures
        #[arg(long, value_name = "OS/ARCHITECTURE", default_value = host_platform(), value_parser = linux_platform)]
        platform: String,
    },
    /// Download images into one archive, which a worker imports from <data-dir>/images
    BundleArtifacts(Bundle),
}

#[derive(Debug, Args)]
struct Bundle {
    /// Images to download [default: read from standard input, such as the output of list-images]
    images: Vec<String>,
    /// File to write [default: standard output]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Platform of the images
    #[arg(long, value_name = "OS/ARCHITECTURE", default_value = host_platform())]
    platform: String,
    /// Number of images to download in parallel
    #[arg(long, value_name = "N", default_value_t = 3)]
    concurrency: u8,
    /// Allow insecure connections to registries, without verifying certificates or without TLS
    #[arg(long, value_name = "HOW", default_value = "no")]
    insecure_registries: Insecure,
    /// File with logins to registries, in the format of Docker's config.json; may be repeated [default: config.json in $DOCKER_CONFIG or ~/.docker]
    #[arg(long, value_name = "FILE")]
    registries_config: Vec<PathBuf>,
    /// Directory with containerd, searched before PATH
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Insecure {
    No,
    SkipTlsVerify,
    PlainHttp,
}

impl Airgap {
    pub fn run(self) -> anyhow::Result<()> {
        self.logs.install();
        let mut located = instance::locate(self.paths.choices())?;
        match self.command {
            AirgapCommand::ListImages { bin_dir, all, config, platform: _ } => {
                located.paths.bin_dir = bin_dir.or(located.paths.bin_dir);
                let mut config = match config {
                    // A file named with --config takes precedence over the configuration of the running k0s.
                    Some(file) => {
                        let overrides = Overrides {
                            storage: None,
                            default_storage: StorageType::Etcd,
                            data_dir: &located.paths.data_dir,
                        };
                        let source = Source::from_flag(Some(&file));
                        config::LoadedConfig::load(&source, &overrides, &HostAddresses::detect()?)?.config
                    }
                    None => located.config(&Source::Default)?,
                };
                let server = super::runtime()?.block_on(Program::ask(&located.paths, KUBE_APISERVER));
                config
                    .spec
                    .images
                    .kube_proxy
                    .follow(server.and_then(|server| server.release).unwrap_or_default());
                let images: String =
                    airgap::images(&config, all).iter().map(|image| format!("{image}\n")).collect();
                super::print(&images)
            }
            AirgapCommand::BundleArtifacts(mut bundle) => {
                let mut paths = located.paths;
                paths.bin_dir = bundle.bin_dir.take().or(paths.bin_dir);
                bundle.run(&SearchPath::of(&paths))
            }
        }
    }
}

impl Bundle {
    fn run(self, search: &SearchPath) -> anyhow::Result<()> {
        let is_stdout =
            |file: &Path| file == Path::new("-") || paths::same_file(file, Path::new("/dev/stdout"));
        let output = self.output.filter(|file| !is_stdout(file));
        ensure!(
            output.is_some() || !std::io::stdout().is_terminal(),
            "refusing to write the archive to a terminal: name a file with --output"
        );
        ensure!(self.concurrency > 0, "--concurrency must be greater than 0");
        let download = Download {
            images: named_images(self.images)?,
            platform: self.platform,
            security: match self.insecure_registries {
                Insecure::No => Security::Verified,
                Insecure::SkipTlsVerify => Security::Unverified,
                Insecure::PlainHttp => Security::PlainHttp,
            },
            concurrency: self.concurrency.into(),
        };
        let logins = Logins::read(&self.registries_config)?;
        let write = |file: &Path| {
            airgap::bundle_with_logins(search, &download, &logins, file).map_err(anyhow::Error::from)
        };
        let Some(output) = output else { return write(Path::new("-")) };
        ensure!(!output.is_dir(), "{} is a directory: name a file with --output", output.display());
        // If the output is a link, a pipe or a device, write to it directly. It must never be replaced.
        if output.symlink_metadata().is_ok_and(|found| !found.is_file()) {
            return write(&output);
        }
        // Write under a temporary name, so that no node imports a partial bundle.
        let partial = atomic_file::partial(&output);
        let failed = || format!("cannot write {}", output.display());
        // Create the file first, so that an unwritable path fails before the long download.
        let draft = atomic_file::Draft::create(&partial, 0o666).with_context(failed)?;
        write(&partial)?;
        draft.publish_unsynced(&output).with_context(failed)
    }
}

fn named_images(mut names: Vec<String>) -> anyhow::Result<BTreeSet<String>> {
    if names.is_empty() {
        let failed = "cannot read names of images from standard input";
        let mut bytes = Vec::new();
        std::io::stdin().take(LIST_BYTES_MAX + 1).read_to_end(&mut bytes).context(failed)?;
        ensure!(bytes.len() as u64 <= LIST_BYTES_MAX, "{failed}: it has more than {LIST_BYTES_MAX} bytes");
        let text = text::decode(&bytes).map_err(|error| anyhow!("{failed}: it {error}"))?;
        let without_comments = text.lines().filter_map(|line| line.split('#').next());
        names = without_comments.flat_map(str::split_whitespace).map(str::to_owned).collect();
    }
    if names.is_empty() {
        bail!("no images were given: pass their names as arguments or on standard input");
    }
    Ok(names.iter().map(|name| airgap::full_name(name)).collect())
}

fn linux_platform(platform: &str) -> Result<String, &'static str> {
    match platform.starts_with("linux/") {
        true => Ok(platform.to_owned()),
        false => Err("only Linux nodes are supported: use a platform such as linux/amd64"),
    }
}

fn host_platform() -> &'static str {
    match std::env::consts::ARCH {
        "aarch64" => "linux/arm64",
        _ => "linux/amd64",
    }
}
