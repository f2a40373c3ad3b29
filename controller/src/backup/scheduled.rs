//! The settings of scheduled backups, and the target and the names that follow from them.

use std::io;

use sha2::{Digest, Sha256};
use worker::host::paths::Paths;

use super::target::Target;
use crate::config::{Backup, Location};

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

    /// Names the cluster by its CA's key, which stays through restores.
    pub(super) fn cluster(&self) -> io::Result<String> {
        let (_, pem) = x509_parser::pem::parse_x509_pem(&std::fs::read(self.paths.pki("ca.crt"))?)
            .map_err(io::Error::other)?;
        Ok(hex::encode(&Sha256::digest(pem.parse_x509().map_err(io::Error::other)?.public_key().raw)[..4]))
    }

    pub(super) fn new_series(&self) -> io::Result<String> {
        Ok(format!("{}-{:08x}", self.cluster()?, rand::random::<u32>()))
    }
}
