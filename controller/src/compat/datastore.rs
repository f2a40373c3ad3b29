//! Released items of `controller::datastore`.

use crate::datastore::StartOptions;

/// Earlier name of [`StartOptions`].
pub type Surroundings<'a> = StartOptions<'a>;
