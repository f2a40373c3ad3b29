//! The parts (reconcilers) that choose the system images and tell the nodes where to get images.

pub(crate) mod pulls;
pub(crate) mod registries;
pub(crate) mod selection;
mod trials;
