//! Runs a table of parts (reconcilers). Each group of parts runs either on every controller or on the holder of a lease. The table
//! is in `run::parts`.

use std::convert::Infallible;
use std::future::pending;

use futures::future::{BoxFuture, join, join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use super::context::Context;
use super::leases;
use crate::kubernetes::reconcile::leadership::Leadership;
use crate::kubernetes::reconcile::{Part, Watches};

/// Lists the parts that this controller runs. It is called again whenever the controller gets new credentials.
pub trait Table: Fn(&Context) -> Vec<Runner> + Send + Sync + 'static {}

impl<F: Fn(&Context) -> Vec<Runner> + Send + Sync + 'static> Table for F {}

pub async fn run(table: &impl Table, cx: Context) -> Infallible {
    together(table(&cx).iter().map(|runner| runner.run(&cx).boxed()).collect()).await
}

/// Releases this controller's leases, so that the other controllers can take over at once.
pub async fn release_leases(table: &impl Table, cx: &Context) {
    if cx.settings.has_peers {
        let held: Vec<_> = table(cx)
            .into_iter()
            .flat_map(|runner| runner.leadership(cx).into_iter().chain(runner.further_leases))
            .collect();
        join(leases::release(&cx.client, &cx.key()), join_all(held.iter().map(Leadership::release))).await;
    }
}

type Start = Box<dyn Fn(Context) -> BoxFuture<'static, Infallible> + Send + Sync>;

/// A group of parts that runs on the holder of `lease`, or on every controller if there is no lease.
#[derive(Default)]
pub struct Runner {
    lease: Option<String>,
    /// Leases that one of the parts takes by itself.
    further_leases: Vec<Leadership>,
    parts: Vec<Start>,
}

impl Runner {
    pub fn holder_of(lease: &str) -> Runner {
        Runner { lease: Some(lease.to_owned()), ..Runner::default() }
    }

    pub fn add<P: Part + 'static>(
        &mut self,
        name: &'static str,
        new: impl Fn(Context, &mut Watches) -> P + Clone + Send + Sync + 'static,
        is_wanted: bool,
    ) {
        if is_wanted {
            self.work(move |cx| {
                let new = new.clone();
                async move { cx.activity.driver.run(name, |watches| new(cx.clone(), watches)).await }
            });
        }
    }

    pub fn work<F: Future<Output = Infallible> + Send + 'static>(
        &mut self,
        work: impl Fn(Context) -> F + Send + Sync + 'static,
    ) {
        self.parts.push(Box::new(move |cx| work(cx).boxed()));
    }

    pub fn may_also_hold(&mut self, lease: Leadership) {
        self.further_leases.push(lease);
    }

    /// Runs the parts without waiting for the lease.
    pub fn start(&self, cx: &Context) -> impl Future<Output = Infallible> + Send + use<> {
        together(self.parts.iter().map(|start| start(cx.clone())).collect())
    }

    fn leadership(&self, cx: &Context) -> Option<Leadership> {
        let lease = self.lease.as_ref().filter(|_| cx.settings.has_peers)?;
        Some(Leadership::new(&cx.client, lease, &cx.identity(), cx.elections.clone()))
    }

    async fn run(&self, cx: &Context) -> Infallible {
        let work = || self.start(&cx.anew());
        match self.leadership(cx) {
            Some(leadership) => leadership.work(work).await,
            None => work().await,
        }
    }
}

async fn together(mut work: FuturesUnordered<BoxFuture<'_, Infallible>>) -> Infallible {
    work.next().await;
    pending().await
}
