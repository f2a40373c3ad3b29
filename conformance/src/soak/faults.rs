//! Steps that stop or kill servers and restart them. After each step all members run, and each restarted member is compared
//! with the model in full.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use proto::etcdserverpb::SnapshotRequest;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::{Response, Status};

use super::cluster::ANSWER_MAX;
use super::commit::Sent;
use super::data::{VALUE_BYTES_MAX, Value};
use super::plan::{Mode, Role};
use super::write::{NO_LEASE, Operation, Write, send};
use super::{Count, Soak};

/// Number of writes that are in flight together when a server is killed.
const WRITES_IN_FLIGHT: usize = 12;
const KILL_DELAY_MILLISECONDS_MAX: usize = 16;
/// Maximum number of kills in one step. The step ends at the first kill that leaves a write without a reply.
const KILL_ATTEMPTS: usize = 20;
/// Bytes to write while a member is down, in the first attempt. This is more than the 64 MiB of raft log that our leader keeps.
const OUTAGE_BYTES: usize = 80 << 20;
/// A leader keeps more log while it expects a member to return, so an outage may have to be repeated with more bytes.
const OUTAGE_ATTEMPTS: usize = 4;
/// How long a member is down before the writes begin. After these two election timeouts, the leader no longer keeps log entries
/// for the member.
const OUTAGE_SILENCE: Duration = Duration::from_secs(2);

impl Soak {
    pub(super) async fn terminate(&mut self) -> Result<()> {
        let member = self.any_member();
        self.cluster.terminate(member).await?;
        self.counts.add(Count::Terminations, 1);
        self.recover(Vec::new()).await
    }

    /// Kills one member, or sometimes all.
    pub(super) async fn kill(&mut self) -> Result<()> {
        for member in if self.random.one_in(3) { self.cluster.running() } else { vec![self.any_member()] } {
            self.cluster.kill(member)?;
            self.counts.add(Count::Kills, 1);
        }
        self.recover(Vec::new()).await
    }

    /// Kills a member during a stream of writes. Tries again if all writes were answered despite the kill.
    pub(super) async fn kill_writing(&mut self, role: Role) -> Result<()> {
        for _ in 0..KILL_ATTEMPTS {
            let victim = self.member_in(role).await?;
            let sent = self.write_until_killed(victim).await?;
            let unanswered = sent.iter().filter(|sent| sent.reply.is_none()).count();
            self.counts.add(Count::UnansweredWrites, unanswered);
            self.counts.add(Count::Kills, 1);
            if self.config.members > 1 {
                self.counts
                    .add(if role == Role::Leader { Count::LeaderKills } else { Count::FollowerKills }, 1);
            }
            self.recover(sent).await?;
            if unanswered > 0 {
                break;
            }
        }
        Ok(())
    }

    /// Keeps several writes under way on all members, kills one member, and waits for the outcomes.
    async fn write_until_killed(&mut self, victim: usize) -> Result<Vec<Sent>> {
        let writes = WRITES_IN_FLIGHT + self.random.within(1..3 * WRITES_IN_FLIGHT);
        let (mut sent, mut calls): (Vec<Sent>, _) = (Vec::new(), JoinSet::new());
        let silent = || format!("a write got no answer within {ANSWER_MAX:?}");
        for number in 0..writes {
            if calls.len() == WRITES_IN_FLIGHT {
                let (answered, outcome): (usize, Result<Result<Response<_>, Status>, _>) =
                    calls.join_next().await.expect("writes are under way")?;
                match outcome.with_context(silent)? {
                    Ok(reply) => sent[answered].reply = Some(reply.into_inner()),
                    Err(status) if self.cluster.excuses(&status) => {}
                    Err(status) => return Err(status).context("a write was refused before the kill"),
                }
            }
            let write = self.nth_write(number, writes);
            let member = if number + 1 == writes { victim } else { self.any_member() };
            let call = send(self.cluster.channel(member)?, write.request(&self.data));
            calls.spawn(async move { (number, timeout(ANSWER_MAX, call).await) });
            sent.push(Sent { write, reply: None });
        }
        // A random delay lets the kill hit the last writes at different stages.
        sleep(Duration::from_millis(self.random.scaled(KILL_DELAY_MILLISECONDS_MAX) as u64 - 1)).await;
        self.cluster.kill(victim)?;
        while let Some(ended) = calls.join_next().await {
            let (number, outcome) = ended?;
            sent[number].reply = outcome.with_context(silent)?.ok().map(Response::into_inner);
        }
        Ok(sent)
    }

    /// Returns one of several concurrent writes. Each write uses its own keys, and begins with a put that identifies the write.
    pub(super) fn nth_write(&mut self, number: usize, writes: usize) -> Write {
        let share = self.data.all().len() / writes;
        let span = self.random.run(number * share..(number + 1) * share, 100);
        let middle = span.start + span.len() / 2;
        let mut write = self.puts(span.start..middle, NO_LEASE).swap_remove(0);
        write.success.extend(self.mixed_operations(middle..span.end));
        write
    }

    /// Starts a member without its index image (the saved copy of the key index), so that it has to read all rows.
    pub(super) async fn lose_image(&mut self) -> Result<()> {
        let member = self.any_member();
        // A clean stop saves the key index to a file. After a kill, there may be no such file.
        if self.counts.of(Count::StartsWithoutImage) > 0 && self.random.one_in(2) {
            self.cluster.kill(member)?;
        } else {
            self.cluster.terminate(member).await?;
        }
        let removed = self.cluster.files.remove_images(member)?;
        self.counts.add(Count::StartsWithoutImage, usize::from(removed > 0));
        self.recover(Vec::new()).await
    }

    /// Keeps a member down until the others have purged the log entries that it needs, so that it must get the leader's snapshot.
    pub(super) async fn outage(&mut self) -> Result<()> {
        for attempt in 1..=OUTAGE_ATTEMPTS {
            let member = self.any_member();
            self.close_watchers().await?;
            self.cluster.kill(member)?;
            sleep(OUTAGE_SILENCE).await;
            self.cluster.settle().await?;
            self.delete_run().await?;
            let key = self.hot_key(1);
            for _ in 0..attempt * OUTAGE_BYTES / VALUE_BYTES_MAX {
                let value = Value::of_length(VALUE_BYTES_MAX, &mut self.random);
                self.commit(Write::of(vec![Operation::Put { key, value, lease: NO_LEASE }])).await?;
            }
            // This compaction removes the records of the deletions. So the member can learn of them only from the leader's snapshot.
            self.compact_at(self.model.revision - 2, Mode::Physical).await?;
            self.transact().await?;
            self.recover(Vec::new()).await?;
            self.open_watchers().await?;
            if self.cluster.has_installed_snapshot(member).await? {
                self.counts.add(Count::SnapshotsInstalled, 1);
                return Ok(());
            }
        }
        bail!("no member needed a snapshot after {OUTAGE_ATTEMPTS} outages")
    }

    /// Saves a snapshot, writes more, and then replaces the store by one that is restored from the snapshot.
    pub(super) async fn restore(&mut self) -> Result<()> {
        let file = self.cluster.files.dir().join("snapshot.db");
        let member = self.any_member();
        self.save_snapshot(member, &file).await.context("save a snapshot")?;
        let saved = self.model.clone();
        self.transact().await?;
        self.close_watchers().await?;
        self.cluster.running().into_iter().try_for_each(|member| self.cluster.kill(member))?;

        // The largest `--bump-revision` makes the revisions exceed 32 bits.
        let bump = self.random.pick(&[0, 0, 1000, 5_000_000_000]);
        self.cluster.files.restore(&file, bump).await?;
        std::fs::remove_file(&file).context("remove the snapshot")?;
        self.model = saved;
        if bump > 0 {
            self.model.revision += bump;
            self.model.compact(self.model.revision);
        }
        self.counts.add(Count::Restores, 1);
        self.recover(Vec::new()).await?;
        self.open_watchers().await
    }

    /// Restarts the stopped members, finds out which writes the store has, and compares the store with the model.
    async fn recover(&mut self, sent: Vec<Sent>) -> Result<()> {
        let started = self.cluster.start_stopped().await?;
        self.resolve(sent).await?;
        self.resume_watchers().await?;
        for member in started {
            self.compare_all(member).await.context("comparison after a start")?;
        }
        self.watch_history().await
    }

    async fn member_in(&mut self, role: Role) -> Result<usize> {
        let leader = self.cluster.leader().await?;
        Ok(match role {
            Role::Leader => leader,
            Role::Follower => (leader + self.random.within(1..self.config.members)) % self.config.members,
        })
    }

    async fn save_snapshot(&mut self, member: usize, path: &Path) -> Result<()> {
        // A snapshot request is not linearizable, so make the member catch up with a linearizable read first.
        self.cluster.revision(member).await?;
        let open = async |channel| MaintenanceClient::new(channel).snapshot(SnapshotRequest {}).await;
        let mut stream = self.cluster.ask(member, open).await??;
        let mut file = File::create(path)?;
        let silent = || format!("no piece came within {ANSWER_MAX:?}");
        while let Some(piece) = timeout(ANSWER_MAX, stream.message()).await.with_context(silent)?? {
            file.write_all(&piece.blob)?;
        }
        Ok(())
    }
}
