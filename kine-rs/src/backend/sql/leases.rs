//! Deadlines of leases, by the database's clock, so that a lease can be renewed through any process.
//!
//! Every process knows when a lease was granted, and asks here before it revokes one: the row of `kine_leases` says whether it was
//! renewed, or granted anew, meanwhile. A row that is marked as over can't be renewed any more, so a renewal that was acknowledged
//! always counts.

use super::RETRY_AFTER;
use super::address::Address;
use super::connection::{Columns, Connection, Idle, quick};
use super::failure::Failure;
use crate::about::REQUEST_TIMEOUT;
use crate::backend::interface::{Deadlines, Unreachable};
use futures::FutureExt;
use futures::future::BoxFuture;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};

/// Requests that may wait; more wait to be sent.
const REQUESTS_MAX: usize = 4096;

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
    pub fn start(address: Arc<Address>, runtime: &tokio::runtime::Handle) -> Self {
        let (requests, received) = mpsc::channel(REQUESTS_MAX);
        runtime.spawn(run(address, received));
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

/// Answers all waiting requests together, with a few statements. During an outage it tries again, once at least; after `REQUEST_TIMEOUT` the
/// requests are dropped, and their senders get an error.
async fn run(address: Arc<Address>, mut requests: mpsc::Receiver<Request>) {
    let mut idle = None;
    let mut waiting = Vec::new();
    while requests.recv_many(&mut waiting, REQUESTS_MAX).await > 0 {
        let questions: Vec<Question> = waiting.iter().map(|request| request.question).collect();
        let (started, mut is_first) = (Instant::now(), true);
        let left = loop {
            match ask(&address, &mut idle, &questions).await {
                Ok(left) => break Some(left),
                Err(error) => {
                    tracing::debug!(%error, "leases cannot be renewed");
                    if !std::mem::take(&mut is_first) && started.elapsed() >= REQUEST_TIMEOUT {
                        break None;
                    }
                    tokio::time::sleep(RETRY_AFTER).await;
                }
            }
        };
        for Request { question, answer } in waiting.drain(..) {
            if let Some(left) = &left {
                // Nobody waits for it any more.
                answer.send(left.get(&question.id()).copied()).ok();
            }
        }
    }
}

/// Time left of all leases that are not over, after what was asked for was done.
async fn ask(
    address: &Address,
    idle: &mut Option<Idle>,
    questions: &[Question],
) -> Result<HashMap<i64, Duration>, Failure> {
    let mut connection = Connection::from_idle(idle.take(), address).await?;
    let now = quick(address, connection.now()).await?;
    let (mut renewed, mut ended) = (HashMap::new(), Vec::new());
    for question in questions {
        match *question {
            Question::Renew { id, ttl_seconds } => drop(renewed.insert(id, now + ttl_seconds * 1000)),
            Question::End { id } => ended.push(id),
            Question::Left { .. } => {}
        }
    }
    if !renewed.is_empty() {
        let rows = renewed.iter().map(|(id, deadline)| format!("({id},{deadline},0)"));
        quick(address, connection.run(renewal(connection.is_postgres(), rows))).await?;
    }
    if !ended.is_empty() {
        let rows = ended.iter().map(|id| format!("({id},0,1)"));
        quick(address, connection.run(end(connection.is_postgres(), rows, now))).await?;
    }
    let mut left = HashMap::new();
    let take = |row: &dyn Columns| {
        let millis = u64::try_from(row.number(1)? - now).unwrap_or(0);
        left.insert(row.number(0)?, Duration::from_millis(millis));
        Ok(())
    };
    let ids: Vec<i64> = questions.iter().map(|question| question.id()).collect();
    const LEFT: &str = "SELECT id, deadline FROM kine_leases WHERE is_over = 0 AND id";
    quick(address, connection.query_among(LEFT, &ids, take)).await?;
    *idle = Some(connection.into());
    Ok(left)
}

/// Gives leases a new deadline, but not those that are over.
fn renewal(is_postgres: bool, rows: impl Iterator<Item = String>) -> String {
    let rows = rows.collect::<Vec<_>>().join(",");
    let insert = format!("INSERT INTO kine_leases (id, deadline, is_over) VALUES {rows}");
    if is_postgres {
        format!(
            "{insert} ON CONFLICT (id) DO UPDATE SET deadline = EXCLUDED.deadline WHERE kine_leases.is_over = 0"
        )
    } else {
        format!("{insert} ON DUPLICATE KEY UPDATE deadline = IF(is_over = 0, VALUES(deadline), deadline)")
    }
}

/// Marks leases as over, but not those that have been renewed.
fn end(is_postgres: bool, rows: impl Iterator<Item = String>, now: i64) -> String {
    let rows = rows.collect::<Vec<_>>().join(",");
    let insert = format!("INSERT INTO kine_leases (id, deadline, is_over) VALUES {rows}");
    if is_postgres {
        format!("{insert} ON CONFLICT (id) DO UPDATE SET is_over = 1 WHERE kine_leases.deadline <= {now}")
    } else {
        format!("{insert} ON DUPLICATE KEY UPDATE is_over = IF(deadline <= {now}, 1, is_over)")
    }
}
