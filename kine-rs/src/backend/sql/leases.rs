//! Deadlines of leases, by the database's clock, so that a lease can be renewed through any process.
//!
//! Every process knows when a lease was granted, and checks `kine_leases` before it revokes the lease: the lease's row says
//! whether the lease was renewed or granted again meanwhile. A lease whose row is marked as over cannot be renewed any more, so an
//! acknowledged renewal always takes effect. A row is valid only while its lease has a record in `kine_records`, because a process
//! that is behind can recreate the row of a revoked lease.
//!
//! A lease gets at most one grace period (see `disturbances`) between two renewals, whichever process gives it. So that a grace
//! period can be recognised, its deadline is a whole second, and all other deadlines are odd numbers of milliseconds.

use super::address::Address;
use super::connection::{Columns, Connection, Idle, quick};
use super::failure::Failure;
use super::shared::Shared;
use super::{RETRY_AFTER, proof};
use crate::about::REQUEST_TIMEOUT;
use crate::backend::interface::{Deadlines, Unreachable};
use futures::FutureExt;
use futures::future::BoxFuture;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};

/// Capacity of the request queue. When it is full, senders wait.
const REQUESTS_MAX: usize = 4096;

/// SQL rules for updating an existing deadline, in which `GIVEN` stands for the new deadline. A renewal never shortens the
/// deadline, because the renewal may carry the time to live of an earlier lease with the same id.
const RENEWAL: &str = "GREATEST(kine_leases.deadline, GIVEN) | 1";
const RESET: &str = "GIVEN";
const GRACE: &str =
    "GREATEST(kine_leases.deadline, CASE WHEN kine_leases.deadline % 1000 = 0 THEN 0 ELSE GIVEN END)";

/// Two statements: the first reads leases and counts their records, the second removes leases without a record. `$name` is
/// the SQL expression for a lease's record name.
macro_rules! by_record {
    ($name:literal) => {
        [
            concat!("SELECT id, deadline, is_over, (SELECT COUNT(*) FROM kine_records WHERE bucket = 1 AND name = ", $name, ") FROM kine_leases WHERE id"),
            concat!("DELETE FROM kine_leases WHERE NOT EXISTS (SELECT 1 FROM kine_records WHERE bucket = 1 AND name = ", $name, ") AND id"),
        ]
    };
}

pub struct Leases {
    requests: mpsc::Sender<Request>,
}

struct Request {
    question: Question,
    answer: oneshot::Sender<Option<Duration>>,
}

#[derive(Clone, Copy)]
enum Question {
    Renew { id: i64, ttl_seconds: i64 },
    Left { id: i64 },
    End { id: i64 },
}

impl Question {
    fn id(self) -> i64 {
        match self {
            Question::Renew { id, .. } | Question::Left { id } | Question::End { id } => id,
        }
    }
}

impl Leases {
    pub fn start(address: Arc<Address>, shared: Arc<Shared>, runtime: &tokio::runtime::Handle) -> Self {
        let (requests, received) = mpsc::channel(REQUESTS_MAX);
        runtime.spawn(run(address, shared, received));
        Leases { requests }
    }

    fn ask(&self, question: Question) -> BoxFuture<'static, Result<Option<Duration>, Unreachable>> {
        let requests = self.requests.clone();
        async move {
            let (answer, answered) = oneshot::channel();
            requests.send(Request { question, answer }).await.map_err(|_| Unreachable)?;
            answered.await.map_err(|_| Unreachable)
        }
        .boxed()
    }
}

impl Deadlines for Leases {
    fn renew(&self, id: i64, ttl_seconds: i64) -> BoxFuture<'static, Result<bool, Unreachable>> {
        self.ask(Question::Renew { id, ttl_seconds }).map(|left| left.map(|left| left.is_some())).boxed()
    }

    fn left(&self, id: i64) -> BoxFuture<'static, Result<Option<Duration>, Unreachable>> {
        self.ask(Question::Left { id })
    }

    fn end(&self, id: i64) -> BoxFuture<'static, Result<Option<Duration>, Unreachable>> {
        self.ask(Question::End { id })
    }
}

/// Answers all waiting requests together, with a few statements. During an outage it retries at least once. After
/// `REQUEST_TIMEOUT` the requests are dropped, and their senders get an error.
async fn run(address: Arc<Address>, shared: Arc<Shared>, mut requests: mpsc::Receiver<Request>) {
    let mut idle = None;
    let mut waiting = Vec::new();
    while requests.recv_many(&mut waiting, REQUESTS_MAX).await > 0 {
        let questions: Vec<Question> = waiting.iter().map(|request| request.question).collect();
        let (started, mut failures) = (Instant::now(), 0);
        let left = loop {
            shared.disturbances.failed(failures);
            match ask(&address, &shared, &mut idle, &questions).await {
                Ok(left) => break Some(left),
                Err(error) => {
                    tracing::debug!(%error, "leases cannot be renewed");
                    failures += 1;
                    if failures > 1 && started.elapsed() >= REQUEST_TIMEOUT {
                        break None;
                    }
                    tokio::time::sleep(RETRY_AFTER).await;
                }
            }
        };
        // Only a slow renewal counts as a disturbance (which gives all leases a grace period). Expiring very many leases is slow
        // too, but that must not delay the next expiries.
        if questions.iter().any(|question| matches!(question, Question::Renew { .. })) {
            shared.disturbances.waited(started);
        }
        for Request { question, answer } in waiting.drain(..) {
            if let Some(left) = &left {
                // The sender may have stopped waiting.
                answer.send(left.get(&question.id()).copied()).ok();
            }
        }
    }
}

/// Carries out the requests. Returns the remaining time of each requested lease, except for leases that are over.
async fn ask(
    address: &Address,
    shared: &Shared,
    idle: &mut Option<Idle>,
    questions: &[Question],
) -> Result<HashMap<i64, Duration>, Failure> {
    shared.check_rivals(address)?;
    let mut connection = Connection::from_idle(idle.take(), address).await?;
    let now = proof::prove(&mut connection, address, shared).await?.now;
    let (mut renewed, mut ended) = (HashMap::new(), Vec::new());
    for question in questions {
        match *question {
            Question::Renew { id, ttl_seconds } => drop(renewed.insert(id, (now + ttl_seconds * 1000) | 1)),
            Question::End { id } => ended.push(id),
            Question::Left { .. } => {}
        }
    }
    let graces = graces(shared, questions, now);
    // After a disturbance (see `disturbances`), the database's clock may have jumped. So the stored deadline is replaced even if
    // it is later than the new deadline.
    let renewal = if shared.disturbances.grace(Duration::MAX).is_zero() { RENEWAL } else { RESET };
    // Store the grace periods too. Otherwise another process could expire a lease before the time that this process reports.
    for (deadlines, rule) in [(renewed, renewal), (graces, GRACE)] {
        if !deadlines.is_empty() {
            let statement = store(connection.is_postgres(), &deadlines, rule);
            quick(address, connection.run(statement)).await?;
        }
    }
    if !ended.is_empty() {
        let rows = ended.iter().map(|id| format!("({id},0,1)"));
        quick(address, connection.run(end(connection.is_postgres(), rows, now))).await?;
    }
    let (mut left, mut orphans) = (HashMap::new(), Vec::new());
    let take = |row: &dyn Columns| {
        let (id, millis) = (row.number(0)?, u64::try_from(row.number(1)? - now).unwrap_or(0));
        match (row.number(2)?, row.number(3)?) {
            (_, 0) => orphans.push(id),
            (0, _) => drop(left.insert(id, Duration::from_millis(millis))),
            _ => {}
        }
        Ok(())
    };
    let ids: Vec<i64> = questions.iter().map(|question| question.id()).collect();
    let [read, remove] = if connection.is_postgres() {
        by_record!("int8send(kine_leases.id)")
    } else {
        by_record!("UNHEX(LPAD(HEX(kine_leases.id), 16, '0'))")
    };
    quick(address, connection.query_among(read, &ids, take)).await?;
    if !orphans.is_empty() {
        quick(address, connection.query_among(remove, &orphans, |_| Ok(()))).await?;
    }
    *idle = Some(connection.into());
    Ok(left)
}

/// Returns the leases that are in a grace period after a disturbance, with their earliest deadlines. Leases that are being
/// renewed are left out, because a renewal gives more time anyway.
fn graces(shared: &Shared, questions: &[Question], now: i64) -> HashMap<i64, i64> {
    let Some(listener) = shared.listener.get() else { return HashMap::new() };
    if shared.disturbances.grace(Duration::MAX).is_zero() {
        return HashMap::new();
    }
    let (view, _) = (listener.pin)();
    let grace =
        |id: i64| Some((id, shared.disturbances.grace(Duration::from_secs(view.lease(id)?.ttl as u64))));
    questions
        .iter()
        .filter(|question| !matches!(question, Question::Renew { .. }))
        .filter_map(|question| grace(question.id()))
        .filter(|(_, grace)| !grace.is_zero())
        .map(|(id, grace)| (id, (now + grace.as_millis() as i64 + 999) / 1000 * 1000))
        .collect()
}

/// Builds the statement that updates the deadlines by `rule`. It skips leases that are over.
fn store(is_postgres: bool, deadlines: &HashMap<i64, i64>, rule: &str) -> String {
    let rows: Vec<_> = deadlines.iter().map(|(id, deadline)| format!("({id},{deadline},0)")).collect();
    let insert = format!("INSERT INTO kine_leases (id, deadline, is_over) VALUES {}", rows.join(","));
    let given = if is_postgres { "EXCLUDED.deadline" } else { "VALUES(deadline)" };
    let new = rule.replace("GIVEN", given);
    if is_postgres {
        format!("{insert} ON CONFLICT (id) DO UPDATE SET deadline = {new} WHERE kine_leases.is_over = 0")
    } else {
        format!("{insert} ON DUPLICATE KEY UPDATE deadline = IF(is_over = 0, {new}, deadline)")
    }
}

/// Builds the statement that marks leases as over. It skips leases that have been renewed.
fn end(is_postgres: bool, rows: impl Iterator<Item = String>, now: i64) -> String {
    let rows = rows.collect::<Vec<_>>().join(",");
    let insert = format!("INSERT INTO kine_leases (id, deadline, is_over) VALUES {rows}");
    if is_postgres {
        format!("{insert} ON CONFLICT (id) DO UPDATE SET is_over = 1 WHERE kine_leases.deadline <= {now}")
    } else {
        format!("{insert} ON DUPLICATE KEY UPDATE is_over = IF(deadline <= {now}, 1, is_over)")
    }
}
