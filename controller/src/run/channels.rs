//! The state that the tasks of a running controller share. It is made once, and lasts as long as the node.

use tokio::sync::watch;
use worker::host::paths::Paths;
use worker::host::ports::PortClaim;

use crate::cluster::task::Shared;
use crate::datastore::InUse;
use crate::datastore::members::Members;
use crate::health::monitoring::Activity;
use crate::kubernetes::election::Elections;
use crate::moving::Route;

pub(super) struct Channels {
    pub activity: Activity,
    pub in_use: watch::Sender<InUse>,
    pub route: watch::Sender<Route>,
    /// The ports of the components that run.
    pub ports: watch::Sender<Vec<PortClaim>>,
    pub elections: Elections,
    /// The earlier minor release that k0s tells the components to emulate.
    pub emulated: watch::Sender<Option<u32>>,
}

impl Channels {
    pub fn new(activity: Activity, in_use: watch::Sender<InUse>) -> Channels {
        Channels {
            activity,
            in_use,
            route: watch::Sender::default(),
            ports: watch::Sender::default(),
            elections: Elections::default(),
            emulated: watch::Sender::default(),
        }
    }

    /// The channels that the parts of `cluster` use.
    pub fn shared(&self, paths: &Paths) -> Shared {
        Shared {
            activity: self.activity.clone(),
            elections: self.elections.clone(),
            emulated: self.emulated.clone(),
            in_use: self.in_use.subscribe(),
            members: Members::of(&paths.datastore_socket()),
        }
    }
}
