//! Adapts commands to a witness. A witness has the datastore and the keys, but no control plane, no backups and
//! no local history.
//!
//! Invariant: a command either works on a witness, or refuses and names the controllers. `needs` decides which.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::instance::Located;
use crate::config::{self, BackupSpec, Location, Source};
use crate::kubernetes::api_client;
use crate::kubernetes::controller_list;
use crate::run::witness_note;

/// Time limits for finding a controller, and for each attempt to connect to one.
const FOUND_WITHIN: Duration = Duration::from_secs(20);
const CONNECTED_WITHIN: Duration = Duration::from_secs(3);

/// The witness on this machine.
pub struct Witness {
    controllers: Vec<String>,
}

impl Witness {
    /// Returns `None` if this machine is not a witness.
    pub fn of(located: &Located) -> Option<Witness> {
        witness_note::read(&located.paths).map(|controllers| Witness { controllers })
    }

    /// Names the controllers for a message, as in `the controller c1 (10.0.0.1) or c2 (10.0.0.2)`.
    pub fn controllers(&self) -> String {
        match self.controllers.is_empty() {
            true => "a controller".to_owned(),
            false => format!("the controller {}", self.controllers.join(" or ")),
        }
    }

    pub fn refusal(&self, reason: &str) -> anyhow::Error {
        anyhow!("this machine is a witness, which {reason}: run this command on {}", self.controllers())
    }

    /// Refuses a command that needs `spec.backup.target`, unless this machine knows the target and can reach it.
    pub fn check_target(&self, located: &Located) -> anyhow::Result<BackupSpec> {
        let backup = located.config(&Source::Default)?.spec.backup;
        let backup = backup.ok_or_else(|| self.refusal("has neither spec.backup nor a local history"))?;
        match backup.target.parse() {
            Ok(Location::Directory(path)) if !path.is_dir() => {
                Err(self.refusal(&format!("does not have the directory {}", path.display())))
            }
            _ => Ok(backup),
        }
    }
}

/// Returns the API settings with the address that other machines should use. A witness serves no other machine, so unless there
/// is an external address, it uses the address of a controller that accepts connections at `port`.
pub async fn api_for_others(located: &Located, api: &config::Api, port: u16) -> anyhow::Result<config::Api> {
    let Some(witness) = Witness::of(located).filter(|_| api.external_address.is_none()) else {
        return Ok(api.clone());
    };
    let found = timeout(FOUND_WITHIN, running_controller(located, api, port)).await;
    let address = found.unwrap_or_else(|_| Err(anyhow!("the controllers do not answer")));
    let address = address.with_context(|| witness.refusal("cannot find an address for other machines"))?;
    Ok(config::Api { address, ..api.clone() })
}

async fn running_controller(located: &Located, api: &config::Api, port: u16) -> anyhow::Result<IpAddr> {
    let client = api_client::admin(&located.paths, api)?;
    for address in controller_list::serving(&client).await? {
        if let Ok(Ok(_)) = timeout(CONNECTED_WITHIN, TcpStream::connect((address, port))).await {
            return Ok(address);
        }
    }
    bail!("no controller accepts connections at port {port}")
}
