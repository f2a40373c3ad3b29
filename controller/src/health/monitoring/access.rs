//! Authorization of the metrics port: a caller needs Kubernetes' permission to get `/metrics`.
//!
//! Invariant: a caller is allowed only if its certificate has one of the allowed groups, or if the API server has allowed it
//! within the last [`WITHOUT_API_FOR`] and has not refused it since. Only digests of tokens are stored.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec};
use k8s_openapi::api::authorization::v1::{
    NonResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec,
};
use kube::Api;
use kube::api::PostParams;
use sha2::{Digest, Sha256};
use tokio::time::{Instant, timeout};
use tower::BoxError;
use x509_parser::prelude::{FromDer, X509Certificate};

/// Groups that Kubernetes always allows. A caller with a certificate for one of them is allowed without asking the API server.
const ALLOWED_GROUPS: [&str; 2] = ["system:monitoring", "system:masters"];
/// How long the API server's permission for a caller is reused without asking again.
const FRESH_FOR: Duration = Duration::from_secs(60);
/// While the API server does not answer, a caller stays allowed for this long after the API server last allowed it.
const WITHOUT_API_FOR: Duration = Duration::from_secs(3600);
const ASK_WITHIN: Duration = Duration::from_secs(3);
const REMEMBERED_MAX: usize = 256;

#[derive(Clone)]
pub enum Caller {
    Certificate { name: String, groups: Vec<String> },
    Token(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Allowed,
    Forbidden,
    /// The caller is not a user of this cluster.
    Unknown,
    /// No decision is possible, because the API server does not answer.
    Undecided,
}

impl Caller {
    /// Returns the caller that a client certificate names. The certificate must already have been verified.
    pub fn of_certificate(der: &[u8]) -> Option<Caller> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let subject = certificate.subject();
        let name = subject.iter_common_name().last()?.as_str().ok()?.to_owned();
        let groups = subject.iter_organization().filter_map(|group| Some(group.as_str().ok()?.to_owned()));
        Some(Caller::Certificate { name, groups: groups.collect() })
    }

    /// Returns the caller for the bearer token in the value of an `Authorization` header.
    pub fn of_header(header: &str) -> Option<Caller> {
        let (scheme, token) = header.split_once(' ')?;
        let is_token = scheme.eq_ignore_ascii_case("bearer") && !token.trim().is_empty();
        is_token.then(|| Caller::Token(token.trim().to_owned()))
    }

    fn digest(&self) -> [u8; 32] {
        match self {
            Caller::Certificate { name, groups } => {
                Sha256::digest(format!("certificate {name:?} {groups:?}"))
            }
            Caller::Token(token) => Sha256::digest(format!("token {token}")),
        }
        .into()
    }
}

/// The time at which the API server last allowed each caller, by the caller's digest.
#[derive(Default)]
pub struct Access(Mutex<HashMap<[u8; 32], Instant>>);

impl Access {
    /// Decides whether the caller is allowed. `answer` asks the API server, and is awaited only if that is necessary.
    pub async fn decide(
        &self,
        caller: &Caller,
        answer: impl Future<Output = Result<Verdict, BoxError>>,
    ) -> Verdict {
        if let Caller::Certificate { groups, .. } = caller
            && groups.iter().any(|group| ALLOWED_GROUPS.contains(&group.as_str()))
        {
            return Verdict::Allowed;
        }
        let digest = caller.digest();
        let was_allowed = |within| self.allowed().get(&digest).is_some_and(|at| at.elapsed() < within);
        if was_allowed(FRESH_FOR) {
            return Verdict::Allowed;
        }
        let Ok(Ok(verdict)) = timeout(ASK_WITHIN, answer).await else {
            return if was_allowed(WITHOUT_API_FOR) { Verdict::Allowed } else { Verdict::Undecided };
        };
        let mut allowed = self.allowed();
        allowed.retain(|other, at| *other != digest && at.elapsed() < WITHOUT_API_FOR);
        if verdict == Verdict::Allowed && allowed.len() < REMEMBERED_MAX {
            allowed.insert(digest, Instant::now());
        }
        verdict
    }

    fn allowed(&self) -> MutexGuard<'_, HashMap<[u8; 32], Instant>> {
        self.0.lock().expect("no holder of the permissions panics")
    }
}

/// Asks the API server whether the caller may get `/metrics`.
pub async fn ask(client: kube::Client, caller: &Caller) -> Result<Verdict, BoxError> {
    let params = PostParams::default();
    let mut spec = SubjectAccessReviewSpec::default();
    match caller {
        Caller::Certificate { name, groups } => {
            spec.user = Some(name.clone());
            spec.groups = Some([groups.as_slice(), &["system:authenticated".to_owned()]].concat());
        }
        Caller::Token(token) => {
            let asked = TokenReviewSpec { token: token.clone(), ..Default::default() };
            let review = TokenReview { spec: asked, ..Default::default() };
            let status = Api::all(client.clone()).create(&params, &review).await?.status.unwrap_or_default();
            let Some(user) = status.user.filter(|_| status.authenticated == Some(true)) else {
                return Ok(Verdict::Unknown);
            };
            (spec.user, spec.uid, spec.groups, spec.extra) =
                (user.username, user.uid, user.groups, user.extra);
        }
    }
    spec.non_resource_attributes =
        Some(NonResourceAttributes { path: Some("/metrics".to_owned()), verb: Some("get".to_owned()) });
    let review =
        Api::all(client).create(&params, &SubjectAccessReview { spec, ..Default::default() }).await?;
    Ok(if review.status.is_some_and(|status| status.allowed) { Verdict::Allowed } else { Verdict::Forbidden })
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn a_permission_outlasts_the_api_server_for_a_while_but_not_a_refusal() {
        let access = Access::default();
        let [caller, stranger] = ["one", "two"].map(|token| Caller::Token(token.to_owned()));
        let pass = |time| access.allowed().values_mut().for_each(|at| *at -= time);
        let down = || ready(Err("refused".into()));
        let decide = |answer| access.decide(&caller, ready(Ok(answer)));
        assert_eq!(decide(Verdict::Allowed).await, Verdict::Allowed);
        assert_eq!(access.decide(&stranger, down()).await, Verdict::Undecided);
        pass(FRESH_FOR);
        assert_eq!(access.decide(&caller, down()).await, Verdict::Allowed);
        pass(WITHOUT_API_FOR);
        assert_eq!(access.decide(&caller, down()).await, Verdict::Undecided);

        decide(Verdict::Allowed).await;
        pass(FRESH_FOR);
        assert_eq!(decide(Verdict::Forbidden).await, Verdict::Forbidden);
        assert_eq!(access.decide(&caller, down()).await, Verdict::Undecided);
    }
}
