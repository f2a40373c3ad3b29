//! Released items of `controller::datastore`.

pub mod gateway;

use crate::datastore::StartOptions;

/// Earlier name of [`StartOptions`].
pub type Surroundings<'a> = StartOptions<'a>;
