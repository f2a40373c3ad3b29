//! The paths and settings of this controller that are needed to open and move its datastore.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use kine_rs::backend::SqlHealth;
use kine_rs::config::Config;
use tokio::sync::watch;
use worker::host::paths::Paths;
use worker::supervise::Group;

use super::etcd_child;
use crate::config::{ClusterSpec, Datastore};
use crate::datastore::members::Place;
use crate::datastore::moves::{Moves, Source, Switch, Target};
use crate::datastore::store::Store;
use crate::datastore::{self, InUse, StoreOptions, existing, upstream_etcd};
use crate::operation::move_record::{MoveRecord, Report};
use crate::os::accounts::Accounts;

/// How kube-apiserver reaches an external etcd.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Route {
    #[default]
    Direct,
    /// kube-apiserver must restart, in order to use the datastore's socket.
    Changing,
    Socket,
}

pub struct Site {
    pub paths: Paths,
    pub accounts: Accounts,
    /// The configuration, with the storage that is actually in use.
    pub spec: ClusterSpec,
    /// The location of the store that the configuration names. `None` if the cluster had moved away from that store before k0s started.
    pub configured: Option<String>,
    /// No other controller may share the datastore.
    pub is_single: bool,
    /// `--sole-controller`.
    pub is_sole: bool,
    /// Settings that do not depend on the storage.
    pub base: Config,
    pub route: watch::Sender<Route>,
}

impl Site {
    /// The controller's name in a move. It includes the API address, because two controllers may have the same host name.
    pub fn name_with(spec: &ClusterSpec) -> String {
        let name = datastore::name_of_member(&spec.storage.etcd);
        format!("{name} ({})", crate::config::join_host_port(spec.api.address, spec.api.port.get()))
    }

    /// Extracts the address and the port of the Kubernetes API from a name that `name_with` has made.
    pub(super) fn api_address_in(name: &str) -> Option<&str> {
        name.strip_suffix(')')?.rsplit_once('(').map(|(_, address)| address)
    }

    pub(super) fn join_address(&self) -> String {
        crate::config::join_host_port(self.spec.api.address, self.spec.api.k0s_api_port.get())
    }

    pub(super) fn name(&self) -> String {
        Site::name_with(&self.spec)
    }

    pub(super) fn datastore(&self) -> Result<Datastore> {
        Ok(self.spec.datastore(&self.paths.data_dir)?)
    }

    pub(super) fn place(&self) -> Result<String> {
        Ok(existing::place(&self.datastore()?, &self.paths))
    }

    pub(super) fn is_configured(&self) -> Result<bool> {
        Ok(self.configured == Some(self.place()?))
    }

    /// True if the data is on the controllers' own disks.
    pub(super) fn is_local(&self) -> Result<bool> {
        Ok(matches!(self.datastore()?, Datastore::Raft { .. } | Datastore::Sqlite { .. }))
    }

    /// Describes a switch from the storage in use to the store `cluster_id` in `target`, for saving in `datastore.moves`.
    pub(super) fn switch(
        &self,
        record: &MoveRecord,
        reports: &BTreeMap<String, Report>,
        target: Target,
        cluster_id: u64,
    ) -> Result<Switch> {
        let datastore = self.datastore()?;
        let name = self.name();
        let others = reports.iter().filter(|(other, _)| **other != name);
        Ok(Switch {
            id: record.id,
            target,
            peer_port: record.peer_port,
            cluster_id,
            source: Some(Source::of(&self.spec.storage, &datastore)),
            old_file: if let Datastore::Sqlite { file } = datastore { Some(file) } else { None },
            is_decided: false,
            peers: others.filter_map(|(_, report)| report.join_address.clone()).collect(),
            name,
        })
    }

    pub(super) fn options(&self, place: Option<Place>, health: SqlHealth) -> StoreOptions<'_> {
        let Site { paths, accounts, spec, base, .. } = self;
        StoreOptions {
            paths,
            accounts,
            member_name: &base.member_name,
            place,
            health,
            is_single: self.is_single,
            serving_nice: base.serving_nice,
            timing: spec.storage.etcd.timing(),
        }
    }

    pub(super) async fn open(
        &self,
        place: Option<Place>,
        health: SqlHealth,
        etcd: &mut Group,
    ) -> Result<Store> {
        let datastore = self.datastore()?;
        if !existing::runs_etcd(&datastore, &self.paths) {
            return Ok(Store::open(&datastore, self.options(place, health), self.base.clone()).await?);
        }
        ensure!(
            !self.is_single || upstream_etcd::read_alone(&self.paths.etcd_dir()).is_ok(),
            "this machine's etcd has other members: start without --single and --sole-controller"
        );
        Moves::update(&self.paths, |moves| moves.runs_etcd = true)?;
        let (component, address) = etcd_child::prepare(&self.paths, &self.spec)?;
        etcd.apply(vec![vec![component]]).await?;
        Ok(Store::of_etcd(InUse { is_upstream: true, ..InUse::new(datastore, health) }, address))
    }
}
