//! Names the only controller in the leases of kube-scheduler and kube-controller-manager, which hold no elections there.
//!
//! Scripts read these leases to find the machine that runs them. A lease without a duration is free, so a component that elects takes it at once.

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use kube::api::{ObjectMeta, PostParams};

use crate::cluster::context::{Context, SYSTEM};
use crate::kubernetes::reconcile::leadership::holder;
use crate::plan::{KUBE_CONTROLLER_MANAGER, KUBE_SCHEDULER};

/// A lease with a holder stays as it is: the user may have turned its election on.
pub async fn announce(cx: &Context) -> kube::Result<()> {
    let leases = cx.within::<Lease>(SYSTEM);
    let parameters = PostParams::default();
    for name in
        [KUBE_CONTROLLER_MANAGER, KUBE_SCHEDULER].into_iter().filter(|name| !cx.settings.disables(name))
    {
        // The components write their host's name before an underscore, too.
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
