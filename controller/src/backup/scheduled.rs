//! The settings of scheduled backups, and the target and the names that follow from them.

use std::io;

use sha2::{Digest, Sha256};
use worker::host::paths::Paths;

use super::target::Target;
use crate::config::{Backup, Location};
use crate::datastore::client::Client;

/// Key of the cluster's name in the datastore.
const IDENTITY: &str = "/k0s/identity";

/// Everything that a controller needs to take backups.
#[derive(Debug, Clone)]
pub struct Scheduled {
    pub paths: Paths,
    pub settings: Backup,
    /// The file `k0s.yaml` of each archive.
    pub configuration: String,
}

impl Scheduled {
    /// Reads the credentials anew.
    pub(super) fn target(&self) -> io::Result<Target> {
        Target::open(&self.settings.target.parse::<Location>().map_err(io::Error::other)?, &self.settings.s3)
    }

    /// Names the cluster, through restores and whatever key is replaced.
    pub(super) async fn cluster(&self) -> io::Result<String> {
        let datastore = Client::of(&self.paths.datastore_socket())?;
        if let Some(stored) = datastore.get(IDENTITY).await? {
            return Ok(String::from_utf8_lossy(&stored.value).into_owned());
        }
        // Every controller would write the same.
        let name = self.name_of_ca()?;
        datastore.replace(IDENTITY, 0, name.clone().into()).await?;
        Ok(name)
    }

    /// The name under which release 100 has written to the target.
    fn name_of_ca(&self) -> io::Result<String> {
        let (_, pem) = x509_parser::pem::parse_x509_pem(&std::fs::read(self.paths.pki("ca.crt"))?)
            .map_err(io::Error::other)?;
        Ok(hex::encode(&Sha256::digest(pem.parse_x509().map_err(io::Error::other)?.public_key().raw)[..4]))
    }

    pub(super) async fn new_series(&self) -> io::Result<String> {
        Ok(format!("{}-{:08x}", self.cluster().await?, rand::random::<u32>()))
    }
}
