//! Warns about every other controller whose security settings or address ranges differ from this controller's. `config::common`
//! compares the settings. This module also warns if this controller has a different CA than the leader.

use std::convert::Infallible;
use std::path::PathBuf;

use k8s_openapi::api::core::v1::ConfigMap;

use crate::cluster::context::{Context, SYSTEM};
use crate::cluster::nodes::worker_config::OF_NODES;
use crate::config::common::Side;
use crate::kubernetes::controller_list::{self, Controller};
use crate::kubernetes::reconcile::{Cache, Decision, Failure, Part, Subject, Watches, named};
use crate::pki::succession::share_a_key;

const SUBJECT: &str = "other controllers' settings";

pub struct Agreement {
    own: Controller,
    all: Cache<Controller>,
    ca_file: PathBuf,
    /// The CAs that the leader has published for the nodes.
    published: Cache<String>,
}

pub struct Facts {
    own: Controller,
    all: Vec<Controller>,
    has_other_ca: bool,
}

impl Agreement {
    pub fn new(cx: Context, watches: &mut Watches) -> Agreement {
        Agreement {
            own: cx.listed(),
            all: controller_list::watch(&cx.client, watches),
            ca_file: cx.settings.paths.pki("ca.crt"),
            published: watches
                .cache(cx.within::<ConfigMap>(SYSTEM), named(OF_NODES), |map| map.data?.remove("ca.crt")),
        }
    }
}

impl Part for Agreement {
    type Facts = Facts;
    type Step = Infallible;

    fn subject(&self) -> Subject {
        Subject::warning(SUBJECT)
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        // Ignore a missing file here, because `rotation::certificates` reports it.
        let cas = std::fs::read_to_string(&self.ca_file).ok().zip(self.published.only()?);
        let has_other_ca = cas.is_some_and(|(own, published)| !share_a_key(&own, &published));
        Ok(Facts { own: self.own.clone(), all: self.all.read()?.into_values().collect(), has_other_ca })
    }

    fn decide(Facts { own, all, has_other_ca }: Facts, decision: &mut Decision<Infallible>) {
        if has_other_ca && all.len() > 1 {
            let remedy = "copy pki/ca.crt and pki/ca.key from a controller with the right CA to the others, and restart k0s there";
            let message = "this controller's pki/ca.crt is not the CA of the leading controller, so clients reach only some controllers";
            decision.problem(Subject::warning(SUBJECT).key("CA").remedy(remedy), message);
        }
        // Skip this controller's own lease, which may still have the settings of its previous start.
        for other in all.iter().filter(|other| (&other.node, other.address) != (&own.node, own.address)) {
            let Some((here, there)) = own.settings.as_ref().zip(other.settings.as_ref()) else { continue };
            let mut sentences = Vec::new();
            for difference in here.differences(there) {
                let values = difference.between(&own.node, &other.node);
                sentences.push(match difference.weaker() {
                    Some(Side::Here) => format!("{values}, so {} is weaker", own.node),
                    Some(Side::There) => format!("{values}, so {} is weaker", other.node),
                    None => values,
                });
            }
            if !sentences.is_empty() {
                let mut remedy =
                    "give all controllers the same settings, and restart them one at a time".to_owned();
                if other.has_stopped {
                    remedy += &format!(
                        "; if {} is gone for good, run `k0s kubectl -n kube-node-lease delete lease {}`",
                        other.node, other.lease
                    );
                }
                decision.problem(
                    Subject::warning(SUBJECT).key(&other.lease).remedy(remedy),
                    sentences.join("; "),
                );
            }
        }
    }

    async fn act(&self, step: &Infallible) -> Result<(), Failure> {
        match *step {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::common::{CommonSettings, Flags};
    use crate::config::{ClusterSpec, Hardening};

    fn controller(node: &str, hardening: Option<Hardening>) -> Controller {
        let spec = ClusterSpec { hardening, ..ClusterSpec::default() };
        let settings = Some(CommonSettings::of(&spec, Flags::default(), |_| None));
        Controller { node: node.to_owned(), settings, ..Controller::default() }
    }

    #[test]
    fn both_controllers_name_the_weaker_one() {
        let of_earlier_release = Controller { settings: None, ..controller("c", None) };
        let all = vec![controller("a", Some(Hardening::Cis)), controller("b", None), of_earlier_release];
        for own in &all[..2] {
            Decision::of::<Agreement>(Facts { own: own.clone(), all: all.clone(), has_other_ca: false })
                .assert(&["so b is weaker"]);
        }
        Decision::of::<Agreement>(Facts { own: controller("a", None), all, has_other_ca: false }).assert(&[]);
    }
}
