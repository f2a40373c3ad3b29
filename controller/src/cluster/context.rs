//! The values that the controller's parts (reconcilers) share: its settings, its client, and the results that one part hands to
//! another.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::core::NamespaceResourceScope;
use kube::{Api, Client, Resource, ResourceExt};
use tokio::sync::watch;

use super::addons::image_choice::Chosen;
use super::desired::Desired;
use super::leases;
use super::manifests::backlog::Backlog;
use super::settings::ControllerSettings;
use crate::config::K0sConfig;
use crate::datastore::InUse;
use crate::datastore::members::Members;
use crate::health::monitoring::Activity;
use crate::kubernetes::controller_list;
use crate::kubernetes::election::Elections;
use crate::kubernetes::reconcile::Watches;
use crate::kubernetes::resources::{Kind, Object};

pub const SYSTEM: &str = "kube-system";

/// The state of this controller that lasts as long as the process.
pub struct Controller {
    pub settings: ControllerSettings,
    pub activity: Activity,
    pub elections: Elections,
    /// The earlier minor release of Kubernetes that the components emulate, if any.
    pub emulated: watch::Sender<Option<u32>>,
    pub in_use: watch::Receiver<InUse>,
    /// Parts must call [`Controller::members`] instead of using this field, because a move may have replaced the raft group.
    pub(super) members: Members,
    /// This controller's configuration as it was read from `k0s.yaml`.
    pub own: Arc<K0sConfig>,
    pub desired: watch::Sender<Desired>,
    /// The reason why a component did not start with the desired configuration. It is cleared once it has been reported.
    pub refusal: watch::Sender<Option<String>>,
}

/// The context shared by the parts (reconcilers) that run under one lease. It is recreated whenever this controller acquires that
/// lease, because another controller may have acted while this one did not hold the lease.
#[derive(Clone)]
pub struct Context {
    controller: Arc<Controller>,
    pub client: Client,
    /// The CRDs that the parts (reconcilers) have requested, by name. Like `served`, this is shared by the contexts of all leases.
    pub definitions: watch::Sender<BTreeMap<String, fn() -> CustomResourceDefinition>>,
    pub served: watch::Sender<BTreeSet<String>>,
    pub backlog: Arc<Backlog>,
    /// The chosen system images, or `None` until the first choice.
    pub images: watch::Sender<Option<Chosen>>,
}

impl Controller {
    pub fn identity(&self) -> String {
        self.settings.identity(self.own.spec.api.address)
    }

    /// Returns the key that identifies this controller, in the form that [`leases::key`] returns.
    pub fn key(&self) -> String {
        leases::lease(&self.identity())
    }

    /// `None` unless the datastore is our raft group.
    pub fn members(&self) -> Option<Members> {
        self.in_use.borrow().is_raft().then(|| self.members.clone())
    }

    /// Returns this controller's entry for the list of controllers. A controller that cannot have peers has no lease, so the cluster's
    /// list lacks it.
    pub fn listed(&self) -> controller_list::Controller {
        controller_list::Controller {
            node: self.settings.node_name.clone(),
            address: Some(self.own.spec.api.address),
            names: self.own.spec.server_names(),
            settings: self.settings.common.clone(),
            is_witness: self.settings.is_witness,
            ..Default::default()
        }
    }
}

impl Context {
    pub fn new(controller: &Arc<Controller>, client: Client) -> Context {
        Context {
            controller: Arc::clone(controller),
            images: watch::Sender::default(),
            definitions: watch::Sender::default(),
            served: watch::Sender::default(),
            backlog: Arc::new(Backlog::new(client.clone())),
            client,
        }
    }

    pub fn anew(&self) -> Context {
        let definitions = self.definitions.clone();
        let served = self.served.clone();
        Context { definitions, served, ..Context::new(&self.controller, self.client.clone()) }
    }

    /// Requests the CRD of the kind `K`, and delays the calling part until the API serves that kind.
    pub fn define<K: Kind>(&self, watches: &mut Watches) -> Api<Object<K>> {
        let name = Object::<K>::definition().name_any();
        let mut served = self.served.subscribe();
        self.definitions.send_if_modified(|all| all.insert(name.clone(), Object::<K>::definition).is_none());
        watches.after(async move { drop(served.wait_for(|served| served.contains(&name)).await) });
        Object::api(&self.client)
    }

    pub fn all<K: Resource<DynamicType = ()>>(&self) -> Api<K> {
        Api::all(self.client.clone())
    }

    pub fn within<K: Resource<DynamicType = (), Scope = NamespaceResourceScope>>(
        &self,
        namespace: &str,
    ) -> Api<K> {
        Api::namespaced(self.client.clone(), namespace)
    }
}

impl Deref for Context {
    type Target = Controller;

    fn deref(&self) -> &Controller {
        &self.controller
    }
}
