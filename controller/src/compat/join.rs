//! Released items of `controller::join`.

use worker::host::paths::Paths;

use super::datastore::member_name;
use crate::config::Datastore;
use crate::join::client::Joined;
use crate::join::entry::{Entrant, EntryError, TokenSource, Wanted, enter_as};

/// Joins a cluster if necessary. Returns `None` if this controller founds a cluster or already belongs to one.
pub async fn enter(
    token: Option<&TokenSource>,
    datastore: &Datastore,
    paths: &Paths,
    wanted: Wanted,
) -> Result<Option<Joined>, EntryError> {
    enter_as(Entrant { token, datastore, paths, member_name: member_name(), settings: None }, wanted).await
}
