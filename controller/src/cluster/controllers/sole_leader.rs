//! Writes the only controller's name into the leases of kube-scheduler and kube-controller-manager, which run without leader
//! election while there is just one controller.
//!
//! Scripts read these leases to find the machine that runs the components. The leases have no duration and so count as free:
//! a component that starts with leader election acquires its lease at once.

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use kube::api::{ObjectMeta, PostParams};

use crate::cluster::context::{Context, SYSTEM};
use crate::kubernetes::reconcile::leadership::holder;
use crate::plan::{KUBE_CONTROLLER_MANAGER, KUBE_SCHEDULER};

/// Writes both leases. A lease that has a holder is left unchanged, because the user may have enabled leader election.
pub async fn announce(cx: &Context) -> kube::Result<()> {
    let leases = cx.within::<Lease>(SYSTEM);
    let parameters = PostParams::default();
    for name in
        [KUBE_CONTROLLER_MANAGER, KUBE_SCHEDULER].into_iter().filter(|name| !cx.settings.disables(name))
    {
        // Use the same form of identity as the components, which begins with the host name and an underscore.
        let spec = Some(LeaseSpec {
            holder_identity: Some(format!("{}_sole", cx.settings.host_name)),
            ..LeaseSpec::default()
        });
        let metadata = ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() };
        match leases.get_opt(name).await? {
            Some(lease) if holder(&lease).is_some() => continue,
            Some(lease) => leases.replace(name, &parameters, &Lease { spec, ..lease }).await?,
            None => leases.create(&parameters, &Lease { metadata, spec }).await?,
        };
    }
    Ok(())
}
