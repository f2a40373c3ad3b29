//! Released items of `controller::datastore`.

pub mod gateway;

use std::sync::OnceLock;
use std::time::Duration;

use kine_rs::backend::{Removal, SqlHealth, Suggestions};
use kine_rs::config::Config;
use tokio::sync::oneshot;
use worker::host::paths::Paths;

use crate::config;
use crate::datastore::existing::{self, ExistingError};
use crate::datastore::members::Place;
use crate::datastore::socket::Socket;
use crate::datastore::store::Store;
use crate::datastore::{DatastoreError, StoreOptions, name_of_member};
use crate::os::accounts::Accounts;

/// The configured member name, kept for [`member_name`], which takes no configuration. A running controller does not read it.
static GIVEN_NAME: OnceLock<String> = OnceLock::new();

/// A running datastore.
pub struct Datastore {
    store: Store,
    socket: Socket,
}

/// The options with which a controller starts its datastore.
pub struct StartOptions<'a> {
    pub paths: &'a Paths,
    pub accounts: &'a Accounts,
    /// Set on a controller that has just joined, from the reply to its join request.
    pub place: Option<Place>,
    /// A datastore in a PostgreSQL or MySQL database reports its health here.
    pub health: SqlHealth,
    /// True if no other controller may share the datastore.
    pub is_single: bool,
    /// Nice value of the threads that serve requests.
    pub serving_nice: i32,
    /// Heartbeat interval and election timeout of a raft member; `None`: the defaults.
    pub timing: Option<[Duration; 2]>,
}

/// Earlier name of [`StartOptions`].
pub type Surroundings<'a> = StartOptions<'a>;

impl Datastore {
    /// Starts the datastore. When this returns, kube-apiserver can connect.
    pub async fn start(
        datastore: &config::Datastore,
        options: StartOptions<'_>,
    ) -> Result<Datastore, DatastoreError> {
        let StartOptions { paths, accounts, place, health, is_single, serving_nice, timing } = options;
        let member_name = &member_name();
        let options =
            StoreOptions { paths, accounts, member_name, place, health, is_single, serving_nice, timing };
        let store = Store::open(datastore, options, Config::default()).await?;
        let mut socket = Socket::bind(paths, accounts)?;
        store.serve(&mut socket)?;
        Ok(Datastore { store, socket })
    }

    /// Reports when the other controllers have removed this one from the datastore.
    pub fn removal(&self) -> Removal {
        self.store.in_use.removal.clone()
    }

    /// The addresses at which a member looks for the other members. See [`reconnect`](crate::datastore::reconnect).
    pub fn suggestions(&self) -> Suggestions {
        self.store.in_use.suggestions.clone()
    }

    /// Completes when the datastore has ended, by itself or through `stop`. The value sent to `stop` is the time that running
    /// requests have to finish.
    pub async fn run(mut self, stop: oneshot::Receiver<Duration>) {
        tokio::select! {
            // If the sender was dropped, the node has stopped too, and the process is about to end.
            Ok(grace) = stop => self.socket.drain(grace).await,
            () = self.store.ended() => return,
        }
        self.store.stop().await;
    }
}

/// Converts this machine's existing data, if necessary, so that the configured datastore finds it. This function blocks.
pub fn settle(datastore: &config::Datastore, paths: &Paths) -> Result<(), ExistingError> {
    existing::settle_as(datastore, paths, &member_name())
}

/// Returns the member name in the configuration that `run::until_signal` was given, or else the host name, as in upstream's etcd.
pub fn member_name() -> String {
    GIVEN_NAME.get().cloned().unwrap_or_else(|| name_of_member(&config::Etcd::default()))
}

pub(super) fn remember_member_name(etcd: &config::Etcd) {
    if let Some(name) = etcd.member_name() {
        GIVEN_NAME.get_or_init(|| name.to_owned());
    }
}
