//! Measures how a controller's datastore moves to another storage under load, and compares such a move with a snapshot and a
//! restore of the same data.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::{try_join, try_join_all};
use futures::stream::{self, StreamExt, TryStreamExt};
use proto::etcdserverpb::PutRequest;
use proto::etcdserverpb::kv_client::KvClient;
use serde_json::json;
use testkit::database::{Database, Durable, Engine};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::{Backup, Keeping, POLL, config_map};
use crate::effort::{CLIENTS, CREATE_BYTES, mb};
use crate::request::value;
use crate::running::Running;

/// Together the writers make 500 writes a second.
const WRITERS: u64 = 50;
const WRITE_EVERY: Duration = Duration::from_millis(100);

impl Backup {
    /// Moves the data from raft to each storage in `route` in turn, and prints a line for each move.
    #[doc(hidden)]
    pub async fn moves(&self, work_dir: &Path, route: &[String], config_maps: u64) -> Result<()> {
        let dir = tempfile::tempdir_in(work_dir)?;
        let (dir, mut from) = (dir.path(), "raft");
        let (postgres, mysql) = (
            Database::start(Engine::Postgres, Durable::Yes)?,
            Database::start(Engine::Mariadb, Durable::Yes)?,
        );
        let controller = self.start(dir, Keeping::Nothing).await?;
        let store = async |n| controller.connections[0].kv().put(config_map(n)).await.map(drop);
        stream::iter(0..config_maps).map(Ok).try_for_each_concurrent(CLIENTS as usize, store).await?;

        println!(
            "| from | to | snapshot and restore | move | longest wait | anonymous memory before | at the peak |"
        );
        for to in route {
            let database = [("postgres", &postgres), ("mysql", &mysql)]
                .into_iter()
                .find_map(|(name, server)| (name == to).then_some(server));
            let offline = self.save_and_restore(dir, to, database).await?;
            let mut command = self.command(dir, &["datastore", "move", "--to", to]);
            if let Some(database) = database {
                let config =
                    json!({"spec": {"storage": {"type": to, "kine": {"dataSource": database.endpoint()}}}});
                fs::write(dir.join("new.yaml"), config.to_string())?;
                command.arg("--config").arg(dir.join("new.yaml"));
            }
            let memory = || testkit::process::memory_bytes(controller.running.child.id(), "RssAnon") as u64;
            let (before, mut peak, has_moved) = (memory(), 0, AtomicBool::new(false));
            let moved = async {
                run(command, dir, || peak = peak.max(memory()))
                    .await
                    .inspect(|_| has_moved.store(true, Ordering::Relaxed))
            };
            let (moved, waits) =
                try_join(moved, try_join_all((0..WRITERS).map(|writer| write(dir, writer, &has_moved))))
                    .await?;
            let longest = waits.into_iter().max().unwrap_or_default();
            println!(
                "| {from} | {to} | {offline:.1?} | {moved:.1?} | {longest:.2?} | {:.0} MB | {:.0} MB |",
                mb(before),
                mb(peak)
            );
            run(self.command(dir, &["datastore", "prune"]), dir, || {}).await?;
            from = to;
        }
        controller.running.stop().await.map(drop)
    }

    /// Times a snapshot and its restore. The restore uses our `kine` from the directory of the k0s binary.
    async fn save_and_restore(&self, dir: &Path, to: &str, database: Option<&Database>) -> Result<Duration> {
        let scratch = tempfile::tempdir_in(dir)?;
        let (mut save, mut restore) =
            (Command::new(self.upstream.join("etcdctl")), Command::new(self.k0s.with_file_name("kine")));
        let file = scratch.path().join("snapshot");
        save.arg(format!("--endpoints=unix://{}/run/kine/kine.sock", dir.display()))
            .args(["snapshot", "save"])
            .arg(&file);
        restore.args(["snapshot", "restore"]).arg(&file);
        match database {
            Some(database) => restore.env("KINE_ENDPOINT", database.endpoint_of("restored")),
            None if to == "raft" => restore.arg("--data-dir").arg(scratch.path().join("member")),
            None => restore.env("KINE_ENDPOINT", format!("sqlite://{}/state.db", scratch.path().display())),
        };
        let time = run(save, dir, || {}).await? + run(restore, dir, || {}).await?;
        database.map(|database| database.administer("DROP DATABASE restored")).transpose()?;
        Ok(time)
    }
}

/// Writes until `stop` is set, and returns the longest wait for a write. Fails if a write is lost or applied twice.
async fn write(dir: &Path, writer: u64, stop: &AtomicBool) -> Result<Duration> {
    // Unlike the other connections in this crate, this connection is reopened after the switch to the new store.
    let mut kv = KvClient::connect(format!("unix://{}/run/kine/kine.sock", dir.display())).await?;
    sleep(WRITE_EVERY * writer as u32 / WRITERS as u32).await;
    let (mut turns, mut longest, mut last) = (interval(WRITE_EVERY), Duration::ZERO, None);
    turns.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let put = PutRequest {
        key: format!("/written/{writer}").into(),
        value: value(CREATE_BYTES, writer),
        prev_kv: true,
        ..PutRequest::default()
    };
    while !stop.load(Ordering::Relaxed) {
        turns.tick().await;
        let begun = Instant::now();
        // etcd's own client retries a request that was not sent because the connection was closing. The client used
        // here does not, so retry once.
        let reply = match kv.put(put.clone()).await {
            Ok(reply) => reply.into_inner(),
            Err(_) => kv.put(put.clone()).await?.into_inner(),
        };
        longest = longest.max(begun.elapsed());
        ensure!(
            last.is_none() || last == reply.prev_kv.map(|pair| pair.mod_revision),
            "a write was lost or applied twice"
        );
        last = reply.header.map(|header| header.revision);
    }
    Ok(longest)
}

async fn run(mut command: Command, dir: &Path, mut meanwhile: impl FnMut()) -> Result<Duration> {
    let (begun, mut running) = (Instant::now(), Running::start(&mut command, &dir.join("command"))?);
    loop {
        meanwhile();
        if let Some(status) = running.child.try_wait()? {
            ensure!(status.success(), "{:?}: {}", command.get_args(), fs::read_to_string(&running.log)?);
            return Ok(begun.elapsed());
        }
        sleep(POLL / 10).await;
    }
}
