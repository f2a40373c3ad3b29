//! Released items of `controller::cluster`.

use std::sync::Arc;

use crate::cluster::{Handle, Settings, Setup, with_setup};
use crate::config::ClusterConfig;
use crate::health::monitoring::Activity;
use crate::run::parts;

/// The task does nothing until [`Handle::use_new_credentials`] is called.
pub fn new(config: Arc<ClusterConfig>, settings: Settings) -> (Handle, impl Future<Output = ()> + Send) {
    with_setup(config, settings, Setup::default(), Activity::default(), parts::table())
}
