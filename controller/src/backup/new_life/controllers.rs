//! Removes the leases and the ControlNodes of the controllers that a restored cluster no longer has.
//!
//! After a restore there is one controller, whose name may differ from all names in the backup. The objects of the other
//! controllers would block every upgrade Plan, datastore move and key rotation. A controller that joins again recreates its lease
//! and its ControlNode.

use std::io;

use kube::ResourceExt;

use crate::datastore::client::Client;
use crate::kubernetes::controller_list::{NODE, PREFIX};
use crate::kubernetes::resources::control_node::ControlNode;

const CONTROL_NODES: &str = "/registry/autopilot.k0sproject.io/controlnodes/";
const LEASES: &str = "/registry/leases/kube-node-lease/";
/// The leases that elect one controller for a task. Their holders are gone after a restore.
const OF_PARTS: [&str; 2] = ["k0s-backup", "k0s-endpoint-reconciler"];

/// The names of this controller's objects.
pub struct Own {
    pub control_node: String,
    /// The two possible names of this controller's Lease. It is named after the host, or after the host and its address.
    pub leases: [String; 2],
}

pub struct Departed {
    keys: Vec<String>,
    /// The node names of the departed controllers.
    pub nodes: Vec<String>,
}

impl Departed {
    /// Finds the objects of the other controllers, except for objects that were written at `first_revision` or later. Such newer
    /// objects exist if the release `+k0s.100` has run since the restore, because that release skips this clean-up.
    pub async fn find(datastore: &Client, own: &Own, first_revision: i64) -> io::Result<Departed> {
        let mut departed =
            Departed { keys: OF_PARTS.map(|name| format!("{LEASES}{name}")).into(), nodes: Vec::new() };
        let mut keys = datastore.names(CONTROL_NODES).await?;
        keys.extend(datastore.names(&format!("{LEASES}{PREFIX}")).await?);
        for key in keys {
            let key = String::from_utf8_lossy(&key).into_owned();
            let is_own = key.strip_prefix(CONTROL_NODES) == Some(&own.control_node)
                || own.leases.iter().any(|name| key.strip_prefix(LEASES) == Some(name));
            let stored = datastore.get(&key).await?;
            let Some(stored) = stored.filter(|stored| !is_own && stored.mod_revision < first_revision) else {
                continue;
            };
            if let Ok(object) = serde_json::from_slice::<ControlNode>(&stored.value) {
                departed
                    .nodes
                    .push(object.annotations().get(NODE).cloned().unwrap_or_else(|| object.name_any()));
            }
            departed.keys.push(key);
        }
        Ok(departed)
    }

    pub async fn forget(self, datastore: &Client) -> io::Result<()> {
        for key in self.keys {
            datastore.delete(&key).await?;
        }
        Ok(())
    }
}
