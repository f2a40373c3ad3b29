//! Released items of `controller::virtual_address`.

use worker::host::paths::Paths;

use super::config::Spec;
use crate::kubernetes::reconcile::Driver;
use crate::virtual_address::{Holders, VirtualAddresses};

impl VirtualAddresses {
    /// Starts nothing if the configuration has no such address. Errors are reported as problems, and tried again.
    pub fn start(spec: &Spec, paths: &Paths) -> VirtualAddresses {
        VirtualAddresses::start_on(&spec.to_living(), paths, Driver::default(), &Holders::default())
    }
}
