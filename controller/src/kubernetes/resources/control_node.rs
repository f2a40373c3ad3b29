//! ControlNode: the object that represents a controller for Plans and for Cluster API.

use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub type ControlNode = super::Object<Kind>;

#[derive(Debug, Clone, Default)]
pub struct Kind;

impl super::Kind for Kind {
    type Spec = ();
    type Status = Status;
    const NAME: &str = "ControlNode";
    const API: (&str, &str) = super::AUTOPILOT;
    const COLUMNS: &[(&str, &str)] =
        &[("Address", ".status.addresses[0].address"), ("Version", ".status.k0sVersion")];
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    pub addresses: Vec<Address>,
    pub k0s_version: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Address {
    pub r#type: String,
    pub address: String,
}

impl Status {
    pub fn new(name: &str, address: IpAddr, k0s_version: &str) -> Status {
        let addresses = [("InternalIP", address.to_string()), ("Hostname", name.to_owned())];
        let addresses = addresses.map(|(kind, address)| Address { r#type: kind.to_owned(), address });
        Status { addresses: addresses.into(), k0s_version: k0s_version.to_owned() }
    }

    pub fn address(&self) -> Option<IpAddr> {
        self.addresses.iter().find(|address| address.r#type == "InternalIP")?.address.parse().ok()
    }
}
