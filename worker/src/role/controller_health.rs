//! Health of the controllers that a node knows, by their API servers' `/readyz`.
//!
//! A controller that accepts connections may still hang, or be cut off from the majority. Invariant: a controller is avoided only while
//! another one is not. A node with one controller asks nothing. `load_balancer` follows the result.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use futures::future::join_all;
use kube::Client;
use kube::client::Body;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::bootstrap::ApiAccess;
use super::load_balancer::Servers;
use crate::status::problems::{Reporter, Severity};

/// Time without a good answer after which a controller is unhealthy.
const HEALTHY_WITHIN: Duration = Duration::from_secs(5);
const ASK_EVERY: Duration = Duration::from_secs(2);
/// Time after which a new connection is made, with the node's newest certificate. In between, a question costs no TLS handshake.
const CONNECTION_KEPT: Duration = Duration::from_secs(60);

/// Asks one API server.
pub(super) trait Probe {
    async fn is_ready(&mut self) -> bool;
}

pub(super) struct Readyz<'a> {
    access: &'a ApiAccess,
    server: String,
    client: Option<(Client, Instant)>,
}

impl Readyz<'_> {
    pub fn new<'a>(access: &'a ApiAccess, server: &str) -> Readyz<'a> {
        Readyz { access, server: server.to_owned(), client: None }
    }
}

impl Probe for Readyz<'_> {
    async fn is_ready(&mut self) -> bool {
        // Taken, so that a connection that fails or hangs is not used again.
        let (client, made) = match self.client.take().filter(|(_, made)| made.elapsed() < CONNECTION_KEPT) {
            Some(kept) => kept,
            None => match self.access.direct_client(&self.server).await {
                Ok(client) => (client, Instant::now()),
                // The mistake is this node's, and says nothing about the controller.
                Err(_) => return true,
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

/// Keeps in `avoided` the `servers` that are unhealthy. Only those that the cluster has `listed` are reported: the controller that a node
/// joined through may be gone for good.
pub(super) async fn follow<P: Probe>(
    mut servers: watch::Receiver<Servers>,
    listed: &watch::Sender<Servers>,
    avoided: &watch::Sender<BTreeSet<String>>,
    probe: impl Fn(&str) -> P,
) -> Infallible {
    loop {
        let current = servers.borrow_and_update().clone();
        let (unhealthy, mut changes) = watch::channel(BTreeSet::new());
        let asked = current.iter().filter(|_| current.len() > 1);
        let ask = join_all(asked.map(|server| ask_for_ever(server, probe(server), listed, &unhealthy)));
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
    listed: &watch::Sender<Servers>,
    unhealthy: &watch::Sender<BTreeSet<String>>,
) {
    let reporter = Reporter::new(format!("controller {server}"));
    loop {
        let ready = async {
            while !probe.is_ready().await {
                sleep(ASK_EVERY).await;
            }
        };
        if timeout(HEALTHY_WITHIN, ready).await.is_ok() {
            unhealthy.send_if_modified(|unhealthy| unhealthy.remove(server));
            reporter.resolve();
            sleep(ASK_EVERY).await;
        } else {
            unhealthy.send_if_modified(|unhealthy| unhealthy.insert(server.clone()));
            match listed.borrow().contains(server) {
                true => reporter.report(
                    Severity::Warning,
                    "is unreachable or not ready, so this node prefers the others",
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
        let [a, b] = [Answer::Ready; 2].map(watch::Sender::new);
        let (list, servers) = watch::channel(vec!["a:1".to_owned(), "b:1".to_owned()]);
        let avoided = watch::Sender::new(BTreeSet::new());
        let until =
            async |expected: &[&str]| drop(avoided.subscribe().wait_for(|now| now.iter().eq(expected)).await);
        let story = async {
            a.send_replace(Answer::Never);
            until(&["a:1"]).await;
            // No controller is better than the other.
            b.send_replace(Answer::Error);
            until(&[]).await;
            a.send_replace(Answer::Ready);
            until(&["b:1"]).await;
        };
        tokio::select! {
            () = story => {}
            never = follow(servers, &list, &avoided, |server| if server == "a:1" { &a } else { &b }.subscribe()) => match never {},
        }
    }
}
