//! Stops this controller if another controller has rolled the cluster back from the store that this controller uses.
//!
//! A rollback cannot block the writes to a raft group or to an unreachable database, and both can serve again later. So each
//! controller asks the controllers that could have rolled back. These are the other controllers of its last move (until the old
//! data is pruned), and the inactive members of its raft group.
//!
//! Invariant: once a controller has learned of a rollback, it refuses every start until it has joined again.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Result, bail};
use futures::future::join_all;
use proto::etcdserverpb::RangeRequest;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use worker::host::paths::Paths;

use crate::config::join_host_port;
use crate::datastore::InUse;
use crate::datastore::client::call::range;
use crate::datastore::members::{Members, MembersError, host};
use crate::datastore::moves::{KEY, Moves};
use crate::join::abandoned;
use crate::moving::Site;

const ASK_EVERY: Duration = Duration::from_secs(10);
/// At startup, k0s waits this long for the answer of another controller, which may be powered off.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

pub struct Lookout {
    paths: Paths,
    in_use: watch::Receiver<InUse>,
    /// The port of this controller's join API. Members that took no part in the move are assumed to use the same port.
    join_port: u16,
}

/// The address of a controller's join API, and the id of a store. That controller is asked whether it has abandoned this store.
type Question = (String, u64);

impl Lookout {
    pub fn new(site: &Site, in_use: watch::Receiver<InUse>) -> Lookout {
        Lookout { paths: site.paths.clone(), in_use, join_port: site.spec.api.k0s_api_port.get() }
    }

    /// Keeps asking the other controllers, and fails when one of them has rolled back.
    pub async fn run(&self) -> Result<Infallible> {
        loop {
            sleep(ASK_EVERY).await;
            let silent = self.silent_members().await;
            let silent =
                silent.inspect_err(|error| tracing::debug!("cannot list the silent members: {error}"));
            self.ask(silent.unwrap_or_default()).await?;
        }
    }

    /// Asks the other controllers once, before the store is open. Fails if one of them has rolled back.
    pub async fn check(&self) -> Result<()> {
        self.ask(BTreeSet::new()).await
    }

    async fn ask(&self, mut questions: BTreeSet<Question>) -> Result<()> {
        let moves = Moves::read(&self.paths)?;
        refuse_if_superseded(&moves)?;
        for switch in [moves.switch, moves.completed].into_iter().flatten() {
            questions.extend(switch.peers.into_iter().map(|address| (address, switch.cluster_id)));
        }
        let answers = questions.into_iter().map(|(address, cluster_id)| async move {
            match timeout(ANSWER_WITHIN, abandoned::ask(&self.paths, &address, cluster_id)).await {
                Ok(Ok(has_rolled_back)) => return has_rolled_back.then(|| host(&address).to_owned()),
                // Log only at debug level, because the status already reports a controller that is down.
                Ok(Err(error)) => {
                    tracing::debug!(%address, "cannot ask whether that controller has rolled back: {error:#}")
                }
                Err(_) => {
                    tracing::debug!(%address, "cannot ask whether that controller has rolled back: no answer")
                }
            }
            None
        });
        let Some(address) = join_all(answers).await.into_iter().flatten().next() else { return Ok(()) };
        Moves::update(&self.paths, |moves| moves.superseded_by = Some(address))?;
        refuse_if_superseded(&Moves::read(&self.paths)?)
    }

    /// The raft members that currently take no part in writes. Empty if the cluster has never moved.
    async fn silent_members(&self) -> Result<BTreeSet<Question>, MembersError> {
        if !self.in_use.borrow().is_raft() {
            return Ok(BTreeSet::new());
        }
        let socket = self.paths.datastore_socket();
        let request = RangeRequest { key: KEY.into(), serializable: true, ..RangeRequest::default() };
        let reply = range(&socket, request, ANSWER_WITHIN).await?;
        if reply.kvs.is_empty() {
            return Ok(BTreeSet::new());
        }
        let cluster_id = reply.header.unwrap_or_default().cluster_id;
        let members = Members::of(&socket);
        let mut silent = members.known().await?.members;
        // Only a leader knows which members are active. Without a leader, ask all members.
        if let Ok(progress) = members.progress().await {
            silent
                .retain(|member| !progress.members.iter().any(|known| known.id == member.id && known.active));
        }
        Ok(silent
            .iter()
            .map(|member| (join_host_port(member.address(), self.join_port), cluster_id))
            .collect())
    }
}

pub fn refuse_if_superseded(moves: &Moves) -> Result<()> {
    let Some(address) = &moves.superseded_by else { return Ok(()) };
    bail!(
        "the controller at {address} has rolled the cluster back to the data from before its last move. The cluster no longer uses \
         this controller's datastore: run `k0s restore --rejoin` here, and start k0s with that controller's spec.storage and a new join token"
    )
}
