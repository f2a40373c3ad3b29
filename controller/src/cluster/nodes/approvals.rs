//! Approves the serving certificates of kubelets.
//!
//! `names` approves their client certificates. Kubernetes has no approver for serving certificates, which kube-apiserver needs
//! for `kubectl logs` and `exec`.
//!
//! Invariant: only a node gets a serving certificate, and only for its own node name. The certificate never contains a name
//! under which clients reach the API server, unless the node is a controller's machine. A request that breaks a rule stays
//! pending, and is reported until it is approved or removed.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec};
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestSpec};
use kube::ResourceExt;
use kube::api::{Patch, PatchParams, PostParams};
use rustls_pki_types::CertificateSigningRequestDer;
use rustls_pki_types::pem::PemObject;
use serde_json::json;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::FromDer;

use crate::cluster::context::Context;
use crate::config::ClusterSpec;
use crate::kubernetes::controller_list::{self, Controller};
use crate::kubernetes::reconcile::{Cache, Decision, Describe, Failure, Part, Subject, Watches, all, api};
use crate::pki::names::Name;

const SIGNER: &str = "spec.signerName=kubernetes.io/kubelet-serving";
/// Pause before requests that were not approved are checked again.
const RETRY_EVERY: Duration = Duration::from_secs(10);
const NODE_PREFIX: &str = "system:node:";

/// Names under which clients look for the API server.
#[derive(Debug)]
pub struct Reserved {
    /// Names of the `kubernetes` service, which no node may have.
    of_service: BTreeSet<Name>,
    /// All controllers, running or not. The node on a controller's machine may have the names of any controller.
    controllers: Vec<Controller>,
}

impl Reserved {
    pub fn new(spec: &ClusterSpec, controllers: Vec<Controller>) -> Reserved {
        let service = "kubernetes.default";
        let domain = &spec.network.cluster_domain;
        let names = [service.to_owned(), format!("{service}.svc"), format!("{service}.svc.{domain}")];
        let addresses = spec.network.api_service_addresses(spec.primary_address_family());
        let of_service = names.into_iter().map(Name::Dns).chain(addresses.into_iter().map(Name::Ip));
        Reserved { of_service: of_service.map(canonical).collect(), controllers }
    }

    fn check(&self, name: &Name, node: &str) -> Result<(), Broken> {
        let text = match name {
            Name::Dns(name) => name.clone(),
            Name::Ip(address) => address.to_string(),
        };
        if self.of_service.contains(name) || text.contains('*') {
            return Err(Broken::Reserved(text));
        }
        if self.controllers.iter().any(|controller| controller.node == node) {
            return Ok(());
        }
        let has_it = |controller: &&Controller| {
            let names = controller.names.iter().map(|name| Name::parse(name));
            names.chain(controller.address.map(Name::Ip)).any(|own| canonical(own) == *name)
        };
        match (self.controllers.iter().find(has_it), name) {
            (Some(controller), _) => Err(Broken::OfController(text, controller.node.clone())),
            // `kubernetes` and `localhost` are allowed only as the node's own name.
            (None, Name::Dns(name))
                if ["kubernetes", "localhost"].contains(&name.as_str()) && name != node =>
            {
                Err(Broken::Reserved(text))
            }
            (None, Name::Ip(address)) if address.is_loopback() => Err(Broken::Reserved(text)),
            _ => Ok(()),
        }
    }
}

/// Normalizes a name: DNS names are case-insensitive and may end with a dot, and an IPv4 address may be written as IPv6.
fn canonical(name: Name) -> Name {
    match name {
        Name::Dns(name) => Name::Dns(name.trim_end_matches('.').to_lowercase()),
        Name::Ip(address) => Name::Ip(address.to_canonical()),
    }
}

pub struct Approvals {
    cx: Context,
    pending: Cache<CertificateSigningRequest>,
}

pub struct Facts {
    pending: Vec<CertificateSigningRequest>,
    reserved: Reserved,
}

impl Approvals {
    pub fn new(cx: Context, watches: &mut Watches) -> Approvals {
        Approvals {
            pending: watches
                .cache(cx.all(), all().fields(SIGNER), |request| (!is_decided(&request)).then_some(request)),
            cx,
        }
    }

    async fn approve(&self, request: &CertificateSigningRequest) -> Result<(), Failure> {
        let review = self.cx.all().create(&PostParams::default(), &access_review(&request.spec)).await?;
        if !review.status.is_some_and(|status| status.allowed) {
            return Err(Failure::Lasting("the requester is not allowed to request certificates".to_owned()));
        }
        let message = "Auto approving kubelet serving certificate after SubjectAccessReview.";
        answer(&self.cx, request, ("Approved", "Autoapproved by K0s CSRApprover"), message).await?;
        tracing::info!("approved the serving certificate of {}", requester(&request.spec));
        Ok(())
    }
}

impl Part for Approvals {
    type Facts = Facts;
    type Step = CertificateSigningRequest;

    fn subject(&self) -> Subject {
        Subject::warning("serving certificates of kubelets")
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        let pending: Vec<_> = self.pending.read()?.into_values().collect();
        let mut controllers = vec![self.cx.listed()];
        if !pending.is_empty() {
            controllers.extend(controller_list::list(&self.cx.client).await?);
        }
        Ok(Facts { pending, reserved: Reserved::new(&self.cx.own.spec, controllers) })
    }

    fn decide(facts: Facts, decision: &mut Decision<CertificateSigningRequest>) {
        for request in facts.pending {
            let name = request.name_any();
            let remedy = format!("if the request is legitimate, run: k0s kubectl certificate approve {name}");
            let subject = Subject::warning(format!("certificate request {name}")).remedy(remedy);
            if let Err(broken) = check(&request.spec, &facts.reserved) {
                decision.problem(subject, format!("{}: {broken}", not_approved(&request)));
                decision.again_after = Some(RETRY_EVERY);
            } else {
                decision.step(subject, request);
            }
        }
    }

    async fn act(&self, request: &CertificateSigningRequest) -> Result<(), Failure> {
        self.approve(request).await.describe(&not_approved(request))
    }
}

fn not_approved(request: &CertificateSigningRequest) -> String {
    format!("did not approve the certificate request of {}", requester(&request.spec))
}

pub fn is_decided(request: &CertificateSigningRequest) -> bool {
    let conditions = request.status.iter().filter_map(|status| status.conditions.as_ref()).flatten();
    conditions.into_iter().any(|condition| ["Approved", "Denied"].contains(&condition.type_.as_str()))
}

/// Approves or denies a request, unless it has changed since it was examined.
pub async fn answer(
    cx: &Context,
    request: &CertificateSigningRequest,
    (verdict, reason): (&str, &str),
    message: &str,
) -> kube::Result<()> {
    let mut conditions: Vec<_> =
        request.status.iter().flat_map(|status| &status.conditions).flatten().map(|old| json!(old)).collect();
    conditions.push(json!({"type": verdict, "status": "True", "reason": reason, "message": message}));
    let patch = json!({"metadata": {"resourceVersion": request.resource_version()}, "status": {"conditions": conditions}});
    let name = api::path_segment(&request.name_any());
    cx.all::<CertificateSigningRequest>()
        .patch_approval(&name, &PatchParams::default(), &Patch::Merge(patch))
        .await
        .map(drop)
}

fn access_review(spec: &CertificateSigningRequestSpec) -> SubjectAccessReview {
    let attributes = ResourceAttributes {
        group: Some("certificates.k8s.io".to_owned()),
        resource: Some("certificatesigningrequests".to_owned()),
        verb: Some("create".to_owned()),
        ..ResourceAttributes::default()
    };
    let spec = SubjectAccessReviewSpec {
        user: spec.username.clone(),
        uid: spec.uid.clone(),
        groups: spec.groups.clone(),
        extra: spec.extra.clone(),
        resource_attributes: Some(attributes),
        ..SubjectAccessReviewSpec::default()
    };
    SubjectAccessReview { spec, ..SubjectAccessReview::default() }
}

fn requester(spec: &CertificateSigningRequestSpec) -> &str {
    spec.username.as_deref().unwrap_or_default()
}

/// A rule that a request breaks. The first variants are Kubernetes' own rules for the signer of kubelet serving certificates.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Broken {
    #[error("it is not a certificate request in PEM form")]
    Unreadable,
    #[error("its organization must be system:nodes")]
    Organization,
    #[error("its common name {0:?} must have the form system:node:NAME and equal the name of the requester")]
    CommonName(String),
    #[error("it must have addresses or DNS names, and no names of other kinds")]
    Names,
    #[error("its usages must be digital signature, server auth and, optionally, key encipherment")]
    Usages,
    #[error("{0} is a name of the API server")]
    Reserved(String),
    #[error("{0} is a name of the API server of the controller {1}")]
    OfController(String, String),
}

fn check(spec: &CertificateSigningRequestSpec, reserved: &Reserved) -> Result<(), Broken> {
    let der =
        CertificateSigningRequestDer::from_pem_slice(&spec.request.0).map_err(|_| Broken::Unreadable)?;
    let (_, request) = X509CertificationRequest::from_der(&der).map_err(|_| Broken::Unreadable)?;
    let subject = &request.certification_request_info.subject;
    let organizations: Vec<_> = subject.iter_organization().map(|o| o.as_str()).collect();
    if !matches!(organizations.as_slice(), [Ok("system:nodes")]) {
        return Err(Broken::Organization);
    }
    let common_names: Vec<_> = subject.iter_common_name().filter_map(|name| name.as_str().ok()).collect();
    let common_name = common_names.join(",");
    let Some(node) = common_name.strip_prefix(NODE_PREFIX).filter(|_| common_name == requester(spec)) else {
        return Err(Broken::CommonName(common_name));
    };
    names(&request)?.into_iter().try_for_each(|name| reserved.check(&canonical(name), node))?;
    check_usages(spec.usages.as_deref().unwrap_or_default())
}

fn check_usages(usages: &[String]) -> Result<(), Broken> {
    let usages: BTreeSet<&str> = usages.iter().map(String::as_str).collect();
    let needed = ["digital signature", "server auth"];
    let allowed = |usage: &&str| needed.contains(usage) || *usage == "key encipherment";
    let is_complete = needed.iter().all(|usage| usages.contains(usage));
    if is_complete && usages.iter().all(allowed) { Ok(()) } else { Err(Broken::Usages) }
}

/// Returns the requested subject alternative names. Fails if there are none, or if one is not an IP address or DNS name.
fn names(request: &X509CertificationRequest<'_>) -> Result<Vec<Name>, Broken> {
    let mut names = Vec::new();
    for extension in request.requested_extensions().into_iter().flatten() {
        let ParsedExtension::SubjectAlternativeName(alternative) = extension else { continue };
        for name in &alternative.general_names {
            names.push(match name {
                GeneralName::DNSName(name) => Name::Dns((*name).to_owned()),
                GeneralName::IPAddress(octets) => Name::from_octets(octets).ok_or(Broken::Names)?,
                _ => return Err(Broken::Names),
            });
        }
    }
    if names.is_empty() { Err(Broken::Names) } else { Ok(names) }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use rcgen::{CertificateParams, DnType, KeyPair, SanType};

    use super::*;

    struct Wanted<'a> {
        organization: &'a str,
        common_name: &'a str,
        names: &'a [&'a str],
        usages: &'a [&'a str],
    }

    const USUAL: Wanted<'_> = Wanted {
        organization: "system:nodes",
        common_name: "system:node:n1",
        names: &["n1", "192.0.2.7"],
        usages: &["digital signature", "server auth"],
    };

    fn checked(wanted: &Wanted<'_>) -> Result<(), Broken> {
        checked_beside("c2", wanted)
    }

    /// Checks the request in a cluster whose second controller has the node name `controller`.
    fn checked_beside(controller: &str, wanted: &Wanted<'_>) -> Result<(), Broken> {
        let facts = facts(controller, wanted);
        check(&facts.pending[0].spec, &facts.reserved)
    }

    fn facts(controller: &str, wanted: &Wanted<'_>) -> Facts {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::OrganizationName, wanted.organization);
        params.distinguished_name.push(DnType::CommonName, wanted.common_name);
        params.subject_alt_names = wanted
            .names
            .iter()
            .map(|name| match name.parse() {
                Ok(address) => SanType::IpAddress(address),
                Err(_) if name.contains('@') => SanType::Rfc822Name((*name).try_into().unwrap()),
                Err(_) => SanType::DnsName((*name).try_into().unwrap()),
            })
            .collect();
        let request = params.serialize_request(&KeyPair::generate().unwrap()).unwrap();
        let spec = CertificateSigningRequestSpec {
            request: ByteString(request.pem().unwrap().into_bytes()),
            username: Some("system:node:n1".to_owned()),
            usages: Some(wanted.usages.iter().map(|usage| (*usage).to_owned()).collect()),
            ..CertificateSigningRequestSpec::default()
        };
        let listed = |node: &str, address: &str, name: &str| Controller {
            node: node.to_owned(),
            address: address.parse().ok(),
            names: vec![name.to_owned()],
            has_stopped: node != "c1",
            ..Controller::default()
        };
        let controllers = vec![
            listed("c1", "192.0.2.1", "lb.example.com"),
            listed(controller, "192.0.2.2", "API.example.com"),
        ];
        Facts {
            pending: vec![CertificateSigningRequest { spec, ..Default::default() }],
            reserved: Reserved::new(&ClusterSpec::default(), controllers),
        }
    }

    #[test]
    fn names_of_controllers_are_for_their_machines_only() {
        for name in [
            "lb.example.com",
            "api.example.com",
            "192.0.2.1",
            "::ffff:192.0.2.2",
            "127.0.0.2",
            "::1",
            "localhost",
        ] {
            let wanted = Wanted { names: &["n1", name], ..USUAL };
            assert!(
                checked(&wanted).unwrap_err().to_string().contains("is a name of the API server"),
                "{name}"
            );
            assert_eq!(checked_beside("n1", &wanted), Ok(()));
        }
        assert!(checked_beside("n1", &Wanted { names: &["10.96.0.1"], ..USUAL }).is_err());
    }

    #[test]
    fn nodes_get_certificates_for_their_own_names_only() {
        assert_eq!(checked(&USUAL), Ok(()));
        let with_rsa = ["key encipherment", "digital signature", "server auth"];
        assert_eq!(checked(&Wanted { usages: &with_rsa, ..USUAL }), Ok(()));
        assert_eq!(checked(&Wanted { organization: "system:masters", ..USUAL }), Err(Broken::Organization));
        for other in ["system:node:n2", "admin", "system:node:n1,x"] {
            let broken = Broken::CommonName(other.to_owned());
            assert_eq!(checked(&Wanted { common_name: other, ..USUAL }), Err(broken));
        }
        for names in [&[][..], &["n1", "a@example.com"]] {
            assert_eq!(checked(&Wanted { names, ..USUAL }), Err(Broken::Names));
        }
        for usages in [&["server auth"][..], &["digital signature", "server auth", "client auth"]] {
            assert_eq!(checked(&Wanted { usages, ..USUAL }), Err(Broken::Usages));
        }
        for name in ["Kubernetes.default.svc", "kubernetes.default.svc.", "10.96.0.1", "*.example.com"] {
            assert!(matches!(checked(&Wanted { names: &["n1", name], ..USUAL }), Err(Broken::Reserved(_))));
        }
    }

    #[test]
    fn a_request_that_breaks_a_rule_is_shown_instead_of_approved() {
        for (name, expected) in [("n1", "approval"), ("10.96.0.1", "of system:node:n1: 10.96.0.1 is a name")]
        {
            Decision::of::<Approvals>(facts("c2", &Wanted { names: &[name], ..USUAL }))
                .check(|_| "approval".to_owned(), &[expected]);
        }
    }
}
