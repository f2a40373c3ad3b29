//! Released items of `controller::upgrade`.

use worker::host::paths::Paths;
use worker::role;

use crate::operation::upgrade_record::BY_HAND;
pub use crate::operation::upgrade_record::{UpgradeRecord as Record, UpgradeState as State};
use crate::upgrade::agent::Agent;
use crate::upgrade::artifacts::expected::Older;
use crate::upgrade::artifacts::fetch::Fetcher;
use crate::upgrade::rollback::machine;
use crate::upgrade::{Installed, Upgrade, UpgradeError, Wanted, refuse_own_rotation};

impl Agent {
    pub fn of_node(options: &role::Options) -> Agent {
        Agent::of_worker(&options.clone().into())
    }
}

impl Upgrade {
    /// Fetches the new k0s binary and examines it. The running k0s is not changed.
    pub async fn prepare(
        paths: &Paths,
        installed: Installed,
        wanted: &Wanted,
    ) -> Result<Upgrade, UpgradeError> {
        refuse_own_rotation(paths)?;
        let older = Older::by_version(wanted.version.as_deref().unwrap_or_default());
        Upgrade::prepare_with(&Fetcher::direct(paths), installed, wanted, older).await
    }
}

/// Ends the trial of a new release if one is running, or else puts the previous k0s binary back. A running k0s must be restarted
/// afterwards.
pub fn roll_back(paths: &Paths, installed: &Installed) -> Result<(), UpgradeError> {
    refuse_own_rotation(paths)?;
    machine::roll_back(paths, installed, BY_HAND.to_owned())
}
