//! The flags of `k0s certificate rotate`. `rotation::begin` does the work.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::ensure;
use clap::{Args, ValueEnum};

use super::Controller;
use crate::pki::succession::Key;
use crate::rotation::begin::{Begun, OwnCa, Request};

#[derive(Debug, Args)]
pub struct Rotate {
    /// Replace these CAs. Without a value, replace the cluster's CA
    #[arg(long, value_name = "CA,…", num_args = 0..=1, value_delimiter = ',', default_missing_value = "cluster")]
    ca: Vec<Ca>,
    /// Certificate of your own new CA, with its chain [default: k0s creates the new CA]
    #[arg(long, value_name = "FILE", requires_all = ["ca", "key"])]
    cert: Option<PathBuf>,
    /// Unencrypted private key of the CA in --cert
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// Replace the key that signs the tokens of service accounts
    #[arg(long)]
    service_account: bool,
    /// Accept a new CA even if clients that know only the old CA lose access, or if its chain keeps the old CA valid
    #[arg(long, requires = "ca")]
    force: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Ca {
    Cluster,
    FrontProxy,
    Datastore,
}

impl Rotate {
    /// Begins the rotation. Does nothing if the same rotation is already in flight.
    pub(super) async fn begin(&self, controller: &Controller) -> anyhow::Result<()> {
        ensure!(
            self.cert.is_none() || self.ca.len() == 1,
            "--cert is for one CA: replace each other CA in a separate rotation"
        );
        let request = Request {
            paths: &controller.paths,
            spec: &controller.spec,
            kinds: self.kinds(),
            own_ca: self
                .cert
                .clone()
                .zip(self.key.clone())
                .map(|(certificate, key)| OwnCa { certificate, key }),
            is_forced: self.force,
        };
        if request.begin().await? == Begun::Earlier {
            eprintln!("this rotation is already in progress, so no additional key is created");
        }
        Ok(())
    }

    fn kinds(&self) -> BTreeSet<Key> {
        let kind = |ca: &Ca| match ca {
            Ca::Cluster => Key::Cluster,
            Ca::FrontProxy => Key::FrontProxy,
            Ca::Datastore => Key::Datastore,
        };
        self.ca.iter().map(kind).chain(self.service_account.then_some(Key::ServiceAccount)).collect()
    }
}
