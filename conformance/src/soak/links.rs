//! Tests a second process that writes to the same database as the first. Its network link to the database first has high latency,
//! then low bandwidth, and then dies.

use std::time::Duration;

use anyhow::{Context, Result};
use testkit::link::{Condition, Link};
use testkit::server::{Options, Server, connect};
use tokio::time::{sleep, timeout};

use super::Soak;
use super::cluster::ANSWER_MAX;
use super::commit::Sent;
use super::write::send;

/// Number of writes that each process makes under each condition of the link.
const WRITES: usize = 6;
const LOOK_EVERY: Duration = Duration::from_millis(20);

impl Soak {
    pub(super) async fn write_over_bad_links(&mut self) -> Result<()> {
        let database = self.cluster.files.database.as_ref().context("the storage is no database")?;
        let link = Link::to(database.port())?;
        let options = Options {
            database: Some(link.within(&self.cluster.files.endpoint()?)),
            quota_bytes: Some(super::storage::QUOTA_BYTES),
            ..Options::default()
        };
        let server = Server::start(database.engine().into(), options).await?;
        let (near, far) = (self.cluster.channel(0)?, connect(&server.endpoint()).await?);
        let conditions = [
            Condition::Far(Duration::from_millis(20)),
            Condition::Narrow(1 << 20),
            Condition::Dying(self.random.scaled(50_000)),
        ];
        let (count, mut sent) = (2 * WRITES * conditions.len(), Vec::new());
        for (at, condition) in conditions
            .into_iter()
            .flat_map(|condition| [Some(condition)].into_iter().chain([None; WRITES - 1]))
            .enumerate()
        {
            condition.into_iter().for_each(|condition| link.set(condition));
            let writes = [0, 1].map(|side| self.nth_write(2 * at + side, count));
            let over_link = async {
                tokio::select! {
                    reply = send(far.clone(), writes[1].request(&self.data)) => reply.ok(),
                    () = async { while !link.is_dead() { sleep(LOOK_EVERY).await } } => None,
                }
            };
            let both = async { tokio::join!(send(near.clone(), writes[0].request(&self.data)), over_link) };
            let (of_near, of_far) = timeout(ANSWER_MAX, both).await.context("a write got no answer")?;
            let replies = [Some(of_near.context("a write beside a process with a bad link")?), of_far];
            sent.extend(
                writes
                    .into_iter()
                    .zip(replies)
                    .map(|(write, reply)| Sent { write, reply: reply.map(tonic::Response::into_inner) }),
            );
        }
        drop((server, link));
        self.resolve(sent).await?;
        self.compare_all(0).await
    }
}
