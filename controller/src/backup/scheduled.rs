//! The settings of scheduled backups. The backup target and the names of the cluster and the machine are derived from them.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use sha2::{Digest, Sha256};
use worker::host::paths::Paths;

use super::catalog::Catalog;
use super::names::checksum;
use super::target::Target;
use crate::config::{self, BackupSpec, HostAddresses, Location};
use crate::datastore::client::Client;

/// Key of the cluster's name in the datastore.
const IDENTITY: &str = "/k0s/identity";

/// Everything that a controller needs to take backups.
#[derive(Debug, Clone)]
pub struct Job {
    pub paths: Paths,
    pub settings: BackupSpec,
    /// The text that is saved as `k0s.yaml` in each archive.
    pub configuration: String,
    /// The path of the configuration file. The file is read again, because its `spec.registries` can change without a restart.
    pub config_file: Option<PathBuf>,
    /// The directories of manifests (stacks) that k0s itself writes from the configuration.
    pub own_stacks: Vec<&'static str>,
}

impl Job {
    pub(super) fn location(&self) -> io::Result<Location> {
        self.settings.target.parse().map_err(io::Error::other)
    }

    /// Opens the target. The credentials are read again at each call.
    pub(super) fn target(&self) -> io::Result<Target> {
        Target::open(&self.location()?, &self.settings.s3, Duration::ZERO)
    }

    pub(super) fn datastore(&self) -> io::Result<Client> {
        Client::of(&self.paths.datastore_socket())
    }

    /// Returns the cluster's identity, which survives restores and key rotations. The identity is random. But if the release
    /// `+k0s.100` has already written to the target, the name that it used is kept.
    pub(super) async fn cluster(&self, datastore: &Client, catalog: &Catalog) -> io::Result<String> {
        loop {
            if let Some(stored) = datastore.get(IDENTITY).await? {
                return Ok(String::from_utf8_lossy(&stored.value).into_owned());
            }
            let old = Some(self.name_of_ca()?).filter(|name| catalog.clusters.contains_key(name));
            let name = old.unwrap_or_else(|| format!("{:08x}", rand::random::<u32>()));
            datastore.replace(IDENTITY, 0, name.into()).await?;
        }
    }

    /// The name under which `+k0s.100` writes to the target: a digest of the CA's public key.
    fn name_of_ca(&self) -> io::Result<String> {
        let (_, pem) = x509_parser::pem::parse_x509_pem(&std::fs::read(self.paths.pki("ca.crt"))?)
            .map_err(io::Error::other)?;
        Ok(hex::encode(&Sha256::digest(pem.parse_x509().map_err(io::Error::other)?.public_key().raw)[..4]))
    }

    /// Returns a digest that identifies this controller. Two controllers that can run at the same time never have the same digest.
    pub(super) fn machine(&self) -> String {
        let system = rustix::system::uname();
        let address = HostAddresses::detect().map(|host| host.address.to_string());
        let parts = [
            system.nodename().to_string_lossy(),
            address.unwrap_or_default().into(),
            self.paths.data_dir.to_string_lossy(),
        ];
        checksum(&Sha256::digest(parts.join(" ")))
    }

    pub(super) fn recipients(&self) -> String {
        checksum(&Sha256::digest(self.settings.encrypt_to.join(" ")))
    }

    /// The configuration that is in force now. Blocks.
    pub(super) fn current_configuration(&self) -> String {
        let file =
            self.config_file.as_ref().filter(|file| file.is_file()).and_then(|file| std::fs::read(file).ok());
        file.and_then(|file| config::with_registries_of(&self.configuration, &file))
            .unwrap_or_else(|| self.configuration.clone())
    }
}
