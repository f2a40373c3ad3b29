//! One open store: either our own store, on a socket that only k0s uses, or a real etcd. Clients reach the store once it serves
//! the [`Socket`].

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use kine_rs::backend::{Endpoint, RaftMember, RaftOptions, RaftStart, SqlOptions, TlsFiles};
use kine_rs::config::{Config, Listen};
use kine_rs::embed;
use kine_rs::server::Handle;
use tonic::transport::Channel;
use worker::host::files::{self, Access, FileError};
use worker::host::paths::Paths;

use super::members::{Members, Place};
use super::moves::Moves;
use super::relay::Etcd;
use super::shared_database::{Expected, name_copy};
use super::socket::Socket;
use super::{
    DIRECTORY_MODE, DatastoreError, FILE_MODE, InUse, StoreOptions, existing, found, level, log_dir,
};
use crate::config::{self, ExternalCluster, PEER_PORT};
use crate::os::accounts::Account;
use crate::os::blocking::blocking;

/// Interval at which `ended` checks whether the datastore's thread has finished.
const POLL: Duration = Duration::from_secs(1);
/// Grace period for k0s's own connections when the store stops. The clients' connections are already closed by then.
const STOP_WITHIN: Duration = Duration::from_millis(200);
/// File that identifies the last batch of writes that this controller has seen in a database server.
const LAST_BATCH: &str = "datastore.batch";
/// Marker file that keeps `force-new-cluster` from taking effect again. It is written when a start has carried out the setting, or a
/// joining controller has ignored it, and it stays until the setting is removed.
pub const FORCED: &str = "forced";

pub struct Store {
    pub in_use: InUse,
    server: Server,
    channel: Channel,
}

enum Server {
    Own(embed::Datastore, Box<Handle>, PathBuf),
    Etcd(Etcd),
    Stopped,
}

impl Store {
    /// Opens the configured datastore on this machine's data. `base` has the settings that do not depend on the storage.
    pub async fn open(
        datastore: &config::Datastore,
        options: StoreOptions<'_>,
        base: Config,
    ) -> Result<Store, DatastoreError> {
        let StoreOptions { paths, accounts, is_single, .. } = options;
        let expected = match check_data(datastore, &options).await {
            Ok(expected) => expected,
            Err(refusal) => return Err(name_copy(refusal, datastore, paths).await),
        };
        let in_use = InUse::new(datastore.clone(), options.health.clone());
        match datastore {
            config::Datastore::ExternalEtcd(external) => {
                check_files(external, &paths.data_dir)?;
                return Ok(Store::of_etcd(in_use, Etcd::external(external, &paths.data_dir)));
            }
            // A SQLite file outside the database directory is in a directory that the user chose, which keeps its owner and permissions.
            config::Datastore::Sqlite { file } if file.parent() != Some(&paths.database_dir()) => {}
            // Reset the owner: upstream's kine runs as kube-apiserver's user, and leaves a directory owned by that user.
            _ => files::ensure_directory(
                &paths.database_dir(),
                Access::owned_by(DIRECTORY_MODE, accounts.owner(Account::Root)),
            )?,
        }
        let is_forced = must_force(datastore, paths, options.place.as_ref())?;
        let mut endpoint = endpoint(&in_use, &options, paths, PEER_PORT)?;
        if let (Endpoint::Raft(member), config::Datastore::Raft { peer_address, .. }) =
            (&mut endpoint, datastore)
        {
            member.force_new_cluster = is_forced;
            member
                .listen
                .extend(Moves::read(paths)?.interim_port.map(|port| config::peer_url_at(peer_address, port)));
        }
        let member_name = options.member_name.to_owned();
        let config = Config { endpoint, member_name, serving_nice: options.serving_nice, ..base };
        let mut store = Store::start(in_use, config, paths).await?;
        let checked = async {
            let Server::Own(.., socket) = &store.server else { unreachable!("it was just started") };
            if let Some(expected) = &expected {
                expected.confirm(socket).await?;
            }
            if is_forced {
                files::replace(&paths.database_dir().join(FORCED), b"", Access::new(FILE_MODE))?;
            }
            if is_single
                && store.in_use.is_raft()
                && let others @ 1.. = Members::of(socket).known().await?.members.len() - 1
            {
                return Err(DatastoreError::NotSingle(others));
            }
            Ok(())
        };
        if let Err(error) = checked.await {
            store.stop().await;
            return Err(error);
        }
        Ok(store)
    }

    /// Opens the endpoint in `config` without any checks or conversions.
    pub async fn start(in_use: InUse, config: Config, paths: &Paths) -> Result<Store, DatastoreError> {
        /// Numbers the sockets. Each store needs its own, because two stores run during a move.
        static STARTS: AtomicU32 = AtomicU32::new(0);
        let directory = paths.run_dir.join("store");
        files::ensure_directory(&directory, Access::new(DIRECTORY_MODE))?;
        let socket = directory.join(STARTS.fetch_add(1, Ordering::Relaxed).to_string());
        let config = Config { listen: vec![Listen::Unix(socket.clone())], ..config };
        let (running, handle) = {
            let (opened, outcome) = tokio::sync::oneshot::channel();
            tokio::task::spawn_blocking(move || {
                // If the caller has been cancelled, stop the store instead of leaving it running.
                if let Err(Ok((running, _))) = opened.send(embed::Datastore::with_handle(config)) {
                    running.stop(Duration::ZERO);
                }
            });
            outcome.await.expect("opening does not panic")?
        };
        let channel = super::client::channel(socket.clone());
        Ok(Store { in_use, server: Server::Own(running, Box::new(handle), socket), channel })
    }

    pub fn of_etcd(in_use: InUse, etcd: Etcd) -> Store {
        Store { in_use, channel: etcd.channel(), server: Server::Etcd(etcd) }
    }

    /// Returns a channel to the store that works even while the clients' socket is not served.
    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// Returns our own store and its members, or `None` for a real etcd.
    pub fn own(&self) -> Option<(&kine_rs::store::Store, Members)> {
        let Server::Own(_, handle, socket) = &self.server else { return None };
        Some((&handle.store, Members::of(socket)))
    }

    pub fn serve(&self, socket: &mut Socket) -> Result<(), FileError> {
        match &self.server {
            Server::Own(_, handle, _) => socket.serve(|listener, closed| handle.serve(listener, closed)),
            Server::Etcd(etcd) => socket.serve(|listener, closed| etcd.serve(listener, closed)),
            Server::Stopped => Ok(()),
        }
    }

    /// Completes if the store stops by itself.
    pub async fn ended(&self) {
        while !matches!(&self.server, Server::Own(running, ..) if running.is_finished()) {
            tokio::time::sleep(POLL).await;
        }
    }

    pub async fn stop(&mut self) {
        if let Server::Own(running, handle, _) = std::mem::replace(&mut self.server, Server::Stopped) {
            drop(handle);
            blocking(move || running.stop(STOP_WITHIN)).await;
        }
    }
}

/// Converts this machine's data if necessary, and runs the checks that are possible before the store is open.
async fn check_data(
    datastore: &config::Datastore,
    options: &StoreOptions<'_>,
) -> Result<Option<Expected>, DatastoreError> {
    // A controller that joins gets its data from the others.
    if options.place.is_none() {
        let datastore = datastore.clone();
        let paths = options.paths.clone();
        let name = options.member_name.to_owned();
        blocking(move || existing::settle_as(&datastore, &paths, &name)).await?;
    }
    let expected = Expected::read(datastore, options.paths)?;
    if let Some(expected) = &expected {
        expected.check(&options.health).await?;
    }
    Ok(expected)
}

/// Returns the backend for one of our storages. A raft member keeps its files in the directories of `data`.
pub fn endpoint(
    in_use: &InUse,
    options: &StoreOptions<'_>,
    data: &Paths,
    peer_port: u16,
) -> Result<Endpoint, FileError> {
    Ok(match &in_use.datastore {
        config::Datastore::Raft { peer_address, .. } => {
            let member = member(options, data, config::peer_url_at(peer_address, peer_port))?;
            let [heartbeat, election] = options.timing.unwrap_or([member.heartbeat, member.election]);
            let removal = Some(in_use.removal.clone());
            let suggestions = in_use.suggestions.clone();
            Endpoint::Raft(Box::new(RaftOptions { removal, suggestions, heartbeat, election, ..member }))
        }
        config::Datastore::Postgres(address) | config::Datastore::Mysql(address) => {
            address.remember_in(options.paths.data_dir.join(LAST_BATCH));
            Endpoint::Sql(SqlOptions { address: address.clone(), health: in_use.health.clone() })
        }
        config::Datastore::Sqlite { file } => Endpoint::sqlite(file),
        config::Datastore::ExternalEtcd(_) => unreachable!("it is not ours"),
    })
}

/// Returns the options of this controller's raft member, which keeps its files in the directories of `data`.
fn member(options: &StoreOptions<'_>, data: &Paths, peer_url: String) -> Result<RaftOptions, FileError> {
    let paths = options.paths;
    let start = match options.place.clone() {
        Some(Place { cluster_id, member_id, members }) => {
            let members = members.into_iter().map(|member| RaftMember {
                id: member.id,
                name: member.name,
                peer_urls: member.peer_urls,
                learner: member.is_learner,
                ..RaftMember::default()
            });
            RaftStart::Join { id: member_id, cluster: cluster_id, members: members.collect() }
        }
        // This has no effect if the member already exists.
        None => found(data, options.member_name, &peer_url)?,
    };
    let tls = TlsFiles {
        certificate: paths.pki("etcd/peer.crt"),
        key: paths.pki("etcd/peer.key"),
        for_clients: None,
        authority: Some(paths.pki("etcd/ca.crt")),
        revocations: None,
        names: Default::default(),
    };
    Ok(RaftOptions {
        listen: vec![peer_url.clone()],
        advertised: Some(peer_url),
        tls: Some(tls),
        level: level::datastore_level(),
        ..RaftOptions::new(&data.database(), &log_dir(data), start)
    })
}

/// Returns true if this start must make this member the only member. `force-new-cluster` works only once, because later starts
/// would remove controllers that have joined since. It never works on a joining controller (one with a `place`), because that
/// controller would then serve an empty store.
pub(super) fn must_force(
    datastore: &config::Datastore,
    paths: &Paths,
    place: Option<&Place>,
) -> Result<bool, FileError> {
    let mark = paths.database_dir().join(FORCED);
    match datastore {
        config::Datastore::Raft { force_new_cluster: true, .. } if place.is_some() => {
            tracing::warn!(
                "force-new-cluster is ignored on a controller that joins: remove it from spec.storage.etcd.extraArgs"
            );
            // Write the marker before the member is created. A restart after a crash no longer knows that it is joining (it has no
            // `place`), but must not force a new cluster either.
            files::replace(&mark, b"", Access::new(FILE_MODE)).map(|()| false)
        }
        config::Datastore::Raft { force_new_cluster: true, .. } if mark.exists() => {
            tracing::warn!(
                "force-new-cluster was handled at an earlier start: remove it from spec.storage.etcd.extraArgs"
            );
            Ok(false)
        }
        config::Datastore::Raft { force_new_cluster: true, .. } => {
            tracing::warn!(
                "force-new-cluster: this controller continues alone, and the other controllers have to join again"
            );
            Ok(true)
        }
        _ if mark.exists() => fs::remove_file(&mark).map_err(FileError::on("remove", &mark)).map(|()| false),
        _ => Ok(false),
    }
}

/// Checks the TLS files for an external etcd. With a bad file, kube-apiserver would only say that it cannot start.
fn check_files(external: &ExternalCluster, data_dir: &Path) -> Result<(), DatastoreError> {
    let ExternalCluster { ca_file, client_cert_file, client_key_file, .. } = external;
    let files =
        [("caFile", ca_file), ("clientCertFile", client_cert_file), ("clientKeyFile", client_key_file)];
    for (field, file) in files.into_iter().filter(|(_, file)| !file.is_empty()) {
        // A relative path is relative to kube-apiserver's working directory.
        let path = data_dir.join(file);
        fs::File::open(&path).map_err(|source| DatastoreError::ExternalFile { field, path, source })?;
    }
    Ok(())
}
