//! Tracks the health of the controllers that a node knows, by probing `/readyz` of their API servers.
//!
//! A controller that accepts connections may still hang, or be cut off from the majority. Invariant: the controllers are never
//! all avoided at once. A node that knows only one controller does not probe it. `load_balancer` acts on the result.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use kube::Client;
use kube::client::Body;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::bootstrap::ApiAccess;
use super::load_balancer::Servers;
use crate::status::problems::{Reporter, Severity};

/// The probe timing that a node uses.
pub(super) const OF_NODE: Pace =
    Pace { ask_every: Duration::from_secs(2), healthy_within: Duration::from_secs(5) };
/// Time after which a connection is replaced, to use the node's newest certificate. Until then, probes need no TLS handshake.
const CONNECTION_KEPT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy)]
pub struct Pace {
    pub ask_every: Duration,
    /// Time without a good answer after which a controller is unhealthy.
    pub healthy_within: Duration,
}

impl Pace {
    pub async fn is_healthy(self, probe: &mut impl Probe) -> bool {
        let ready = async {
            while !probe.is_ready().await {
                sleep(self.ask_every).await;
            }
        };
        timeout(self.healthy_within, ready).await.is_ok()
    }
}

/// Checks whether one API server is ready.
pub trait Probe {
    fn is_ready(&mut self) -> impl Future<Output = bool> + Send;
}

/// Makes a client for one API server. Returns `None` if credentials are missing.
pub type Connect<'a> = Box<dyn Fn() -> BoxFuture<'a, Option<Client>> + Send + Sync + 'a>;

pub struct Readyz<'a> {
    connect: Connect<'a>,
    client: Option<(Client, Instant)>,
}

impl<'a> Readyz<'a> {
    pub fn with(connect: Connect<'a>) -> Readyz<'a> {
        Readyz { connect, client: None }
    }

    pub(super) fn of_node(access: &'a ApiAccess, server: &str) -> Readyz<'a> {
        let server = server.to_owned();
        Readyz::with(Box::new(move || {
            let server = server.clone();
            Box::pin(async move { access.direct_client(&server).await.ok() })
        }))
    }
}

impl Probe for Readyz<'_> {
    async fn is_ready(&mut self) -> bool {
        // Take the client out of `self`, so that a connection that fails or hangs is not used again.
        let (client, made) = match self.client.take().filter(|(_, made)| made.elapsed() < CONNECTION_KEPT) {
            Some(kept) => kept,
            None => match (self.connect)().await {
                Some(client) => (client, Instant::now()),
                // This node lacks credentials, which says nothing about the controller's health.
                None => return true,
            },
        };
        let request = hyper::Request::get("/readyz").body(Body::empty()).expect("the request is constant");
        let Ok(reply) = client.send(request).await else { return false };
        let status = reply.status();
        if reply.into_body().collect_bytes().await.is_ok() {
            self.client = Some((client, made));
        }
        !status.is_server_error()
    }
}

/// Probes `servers`, and keeps the unhealthy servers in `avoided`. A problem is reported only for the servers in `listed`, which
/// the cluster has published. The controller that a node joined through may be gone permanently, which is not a problem.
pub async fn follow<P: Probe>(
    mut servers: watch::Receiver<Servers>,
    listed: &watch::Sender<Servers>,
    avoided: &watch::Sender<BTreeSet<String>>,
    pace: Pace,
    probe: impl Fn(&str) -> P,
) -> Infallible {
    loop {
        let current = servers.borrow_and_update().clone();
        let still_avoided =
            avoided.borrow().iter().filter(|server| current.contains(server)).cloned().collect();
        let (unhealthy, mut changes) = watch::channel::<BTreeSet<String>>(still_avoided);
        let asked = current.iter().filter(|_| current.len() > 1);
        let ask = join_all(asked.map(|server| ask_for_ever(server, probe(server), pace, listed, &unhealthy)));
        let publish = async {
            loop {
                let found =
                    Some(changes.borrow_and_update().clone()).filter(|found| found.len() < current.len());
                avoided.send_replace(found.unwrap_or_default());
                changes.changed().await.expect("the sender outlives this loop");
            }
        };
        tokio::select! {
            Ok(()) = servers.changed() => {}
            (_, ()) = futures::future::join(ask, publish) => {}
        }
    }
}

async fn ask_for_ever(
    server: &String,
    mut probe: impl Probe,
    pace: Pace,
    listed: &watch::Sender<Servers>,
    unhealthy: &watch::Sender<BTreeSet<String>>,
) {
    let reporter = Reporter::new(format!("controller {server}"));
    loop {
        if pace.is_healthy(&mut probe).await {
            unhealthy.send_if_modified(|unhealthy| unhealthy.remove(server));
            reporter.resolve();
            sleep(pace.ask_every).await;
        } else {
            unhealthy.send_if_modified(|unhealthy| unhealthy.insert(server.clone()));
            match listed.borrow().contains(server) {
                true => reporter.report(
                    Severity::Warning,
                    "is unreachable or not ready, so this node prefers the other controllers",
                    "",
                ),
                false => reporter.resolve(),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Copy, PartialEq)]
    enum Answer {
        Ready,
        Error,
        Never,
    }

    impl Probe for watch::Receiver<Answer> {
        async fn is_ready(&mut self) -> bool {
            let answer = *self.borrow();
            if answer == Answer::Never {
                std::future::pending::<()>().await;
            }
            answer == Answer::Ready
        }
    }

    #[tokio::test]
    async fn a_controller_that_hangs_or_fails_is_avoided_while_another_one_is_healthy() {
        let a = watch::Sender::new(Answer::Ready);
        let b = watch::Sender::new(Answer::Ready);
        let (list, servers) = watch::channel(vec!["a:1".to_owned(), "b:1".to_owned()]);
        let avoided = watch::Sender::new(BTreeSet::new());
        let until =
            async |expected: &[&str]| drop(avoided.subscribe().wait_for(|now| now.iter().eq(expected)).await);
        let pace = Pace { ask_every: Duration::from_millis(20), healthy_within: Duration::from_millis(200) };
        let story = async {
            a.send_replace(Answer::Never);
            until(&["a:1"]).await;
            // When both controllers are unhealthy, neither is avoided.
            b.send_replace(Answer::Error);
            until(&[]).await;
            a.send_replace(Answer::Ready);
            until(&["b:1"]).await;
        };
        tokio::select! {
            () = story => {}
            never = follow(servers, &list, &avoided, pace, |server| if server == "a:1" { &a } else { &b }.subscribe()) => match never {},
        }
    }
}
