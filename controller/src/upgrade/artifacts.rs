//! Gets the files of a release, and examines them before anything is stopped.

pub(crate) mod bundles;
pub(crate) mod examine;
pub(crate) mod expected;
pub(crate) mod fetch;
pub(crate) mod relay;
