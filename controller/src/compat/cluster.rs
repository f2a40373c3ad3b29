//! Released items of `controller::cluster`.

use std::sync::Arc;

pub use crate::cluster::ControllerSettings as Settings;
use crate::cluster::{ControllerSettings, Handle, Setup, with_setup};
use crate::config::K0sConfig;
use crate::health::monitoring::Activity;
use crate::run::parts;

/// The task does nothing until [`Handle::use_new_credentials`] is called.
pub fn new(
    config: Arc<K0sConfig>,
    settings: ControllerSettings,
) -> (Handle, impl Future<Output = ()> + Send) {
    with_setup(config, settings, Setup::default(), Activity::default(), parts::table())
}
