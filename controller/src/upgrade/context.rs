//! The context of the parts (reconciliation loops) that handle upgrades. It adds the list of the cluster's machines to the
//! context that all parts share.

use std::ops::Deref;

use tokio::sync::watch;

use super::fleet::Fleet;
use super::trial::probes::Prober;
use crate::cluster::context as cluster;
use crate::kubernetes::reconcile::{Failure, Watches};

/// The cluster's machines. The value is `None` until `releases::drift` has read them, and lives as long as the process.
pub type SharedFleet = watch::Sender<Option<Fleet>>;

#[derive(Clone)]
pub struct Context {
    cluster: cluster::Context,
    pub fleet: SharedFleet,
}

/// Wraps the constructor of an upgrade part (reconciliation loop), so that it fits into the controller's table of parts.
pub fn with_fleet<P>(
    fleet: &SharedFleet,
    new: fn(Context, &mut Watches) -> P,
) -> impl Fn(cluster::Context, &mut Watches) -> P + Clone + use<P> {
    let fleet = fleet.clone();
    move |cluster, watches| new(Context { cluster, fleet: fleet.clone() }, watches)
}

impl Context {
    pub fn fleet(&self) -> Result<Fleet, Failure> {
        self.fleet.borrow().clone().ok_or(Failure::Unknown)
    }

    pub fn prober(&self) -> Prober {
        Prober::of(self)
    }
}

impl Deref for Context {
    type Target = cluster::Context;

    fn deref(&self) -> &cluster::Context {
        &self.cluster
    }
}
