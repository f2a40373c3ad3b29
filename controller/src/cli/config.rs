//! `k0s config`: prints and checks configuration files, edits the cluster-wide configuration and shows its state.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use worker::host::paths::DEFAULT_DATA_DIR;

use super::{LogFlags, PathFlags, kubectl};
use crate::config::{self, HostAddresses, Overrides, ShowImages, Source, StorageType};

/// Flags that every command of this group takes, as in upstream, also where they change nothing.
#[derive(Debug, Args)]
pub struct Flags {
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    logs: LogFlags,
}

#[derive(Debug, Subcommand)]
pub enum Config {
    /// Print the default configuration
    Create {
        /// Print the images, too
        #[arg(long)]
        include_images: bool,
    },
    /// Check a configuration file; prints nothing when it is valid
    Validate {
        /// Configuration file; - is standard input
        #[arg(short, long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Edit the cluster-wide configuration of a cluster with dynamic configuration
    Edit,
    /// Show whether the controllers have applied the configuration
    Status {
        /// Output format of kubectl, such as json or yaml
        #[arg(short, long, value_name = "FORMAT")]
        output: Option<String>,
    },
}

/// The older `validate config`.
#[derive(Debug, Subcommand)]
pub enum Validate {
    Config {
        #[arg(short, long, value_name = "FILE")]
        config: PathBuf,
    },
}

impl Config {
    pub fn run(self, Flags { paths, logs }: Flags) -> anyhow::Result<()> {
        logs.install();
        match self {
            Config::Create { include_images } => {
                let host = HostAddresses::detect()?;
                let images = if include_images { ShowImages::Yes } else { ShowImages::No };
                super::print(&config::create(&host, images))
            }
            Config::Edit => kubectl::run_on(
                paths,
                &["-n", "kube-system", "edit", "clusterconfigs.k0s.k0sproject.io", "k0s"],
            ),
            Config::Status { output } => {
                let format = output.map(|output| format!("--output={output}"));
                let mut arguments =
                    vec!["-n", "kube-system", "get", "events", "--field-selector=involvedObject.name=k0s"];
                arguments.extend(format.as_deref());
                kubectl::run_on(paths, &arguments)
            }
            Config::Validate { config } => {
                let host = HostAddresses::detect()?;
                let data_dir = paths.data_dir.as_deref().unwrap_or(Path::new(DEFAULT_DATA_DIR));
                let overrides = Overrides { storage: None, default_storage: StorageType::Etcd, data_dir };
                let loaded = config::load(&Source::from_flag(Some(&config)), &overrides, &host)?;
                for warning in loaded.warnings {
                    eprintln!("Warning: {warning}");
                }
                // `k0s controller` refuses a wrong data source, too.
                loaded.config.spec.datastore(data_dir)?;
                Ok(())
            }
        }
    }
}
