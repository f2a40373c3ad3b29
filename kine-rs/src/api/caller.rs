//! Identifies the caller of a request, by its token or by the certificate of its connection.
//!
//! While authentication is off this costs one load and one branch. Permissions are checked later, on the state that the
//! request is answered from; only the checks that etcd makes first are here.

use super::Api;
use crate::auth::jwt::{Claims, Jwt, JwtError, VerifyOnly};
use crate::auth::{AuthOptions, Caller, Refusal, Tokens};
use http::{Extensions, HeaderMap};
use std::sync::Arc;
use std::time::{Instant, SystemTime};
use tokio::sync::Semaphore;
use tonic::Request;
use tonic::metadata::MetadataMap;

/// Passwords hashed or compared at once: each takes a core for a tenth of a second, and reads need threads too.
const HASHING_MAX: usize = 2;

/// Verifies tokens and certificates.
pub struct Authenticator {
    jwt: Option<Jwt>,
    certificate_names_user: bool,
    pub(super) bcrypt_cost: u32,
    pub(super) hashing: Semaphore,
}

impl Authenticator {
    /// Reads the keys of signed tokens.
    pub fn load(options: &AuthOptions) -> Result<Self, JwtError> {
        let jwt = match &options.tokens {
            Tokens::Simple { .. } => None,
            Tokens::Jwt(options) => Some(Jwt::load(options)?),
        };
        Ok(Authenticator {
            jwt,
            certificate_names_user: options.certificate_names_user,
            bcrypt_cost: options.bcrypt_cost,
            hashing: Semaphore::new(HASHING_MAX),
        })
    }

    /// True if the common name of a client's certificate is its user name.
    pub fn certificate_names_user(&self) -> bool {
        self.certificate_names_user
    }

    /// Makes a signed token. `None`: this server uses simple tokens, which the store gives out.
    pub(super) fn sign(&self, user: &str, auth_revision: u64) -> Option<Result<String, VerifyOnly>> {
        let claims = Claims { user: user.to_owned(), auth_revision };
        self.jwt.as_ref().map(|jwt| jwt.sign(&claims, SystemTime::now()))
    }
}

/// The common name of the client's certificate, put into the request by the server.
#[derive(Clone, Debug)]
pub struct CertificateName(pub Arc<str>);

/// The user of a token, found by the member that the client uses, which passes the request on to the leader.
///
/// A simple token is renewed only on the member where it is used, so the leader may not know it any more.
#[derive(Clone, Debug)]
pub struct IdentifiedUser {
    pub name: Arc<str>,
    pub auth_revision: u64,
}

/// The credentials of a request, not verified yet. A stream keeps them and verifies each of its requests, because a token can
/// expire before the stream ends.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    pub token: Option<String>,
    pub certificate_name: Option<Arc<str>>,
    pub identified: Option<IdentifiedUser>,
}

impl Credentials {
    pub fn of<T>(request: &Request<T>) -> Self {
        let metadata = request.metadata();
        let certificate_name = certificate_name(metadata.as_ref(), request.extensions()).cloned();
        let identified = request.extensions().get().cloned();
        Credentials { token: token(metadata), certificate_name, identified }
    }
}

/// The name in the caller's certificate. Requests through a gateway arrive on the gateway's connection, whose certificate is not the
/// caller's.
pub fn certificate_name<'a>(headers: &HeaderMap, extensions: &'a Extensions) -> Option<&'a Arc<str>> {
    let through_gateway = headers.contains_key("grpcgateway-accept");
    extensions.get::<CertificateName>().filter(|_| !through_gateway).map(|CertificateName(name)| name)
}

fn token(metadata: &MetadataMap) -> Option<String> {
    let value = metadata.get("token").or_else(|| metadata.get("authorization"))?;
    // A token that is not text is invalid, which is different from no token.
    let text = value.to_str().unwrap_or("");
    Some(text.strip_prefix("Bearer ").unwrap_or(text).to_owned())
}

impl Api {
    /// The caller of a request.
    pub fn caller<T>(&self, request: &Request<T>) -> Result<Caller, Refusal> {
        if !self.store.sessions().enforced() {
            return Ok(Caller::Nobody);
        }
        self.identify(&Credentials::of(request))
    }

    /// As `caller`, but refuses callers without a user name while authentication is on.
    pub(super) fn known_caller<T>(&self, request: &Request<T>) -> Result<Caller, Refusal> {
        let caller = self.caller(request)?;
        if caller == Caller::Nobody {
            self.store.view().auth.check_known(&caller)?;
        }
        Ok(caller)
    }

    /// As `caller`, but refuses users without the role root.
    pub(super) fn root_caller<T>(&self, request: &Request<T>) -> Result<Caller, Refusal> {
        let caller = self.caller(request)?;
        self.store.view().auth.check_root(&caller)?;
        Ok(caller)
    }

    pub(super) fn identify(&self, credentials: &Credentials) -> Result<Caller, Refusal> {
        if !self.store.sessions().enforced() {
            return Ok(Caller::Nobody);
        }
        // Before the token is looked up: a login that a change of users has ended must not get the revision after that change.
        let auth_revision = self.store.view().auth.revision;
        let user = |name| Caller::User { name, auth_revision };
        match (&credentials.token, &self.auth.jwt) {
            (Some(token), Some(jwt)) => {
                let claims = jwt.verify(token, SystemTime::now()).ok_or(Refusal::InvalidToken)?;
                Ok(Caller::User { name: claims.user.into(), auth_revision: claims.auth_revision })
            }
            (Some(token), None) => match self.store.sessions().user(token, Instant::now()) {
                Some(name) => Ok(user(name)),
                // Users and roles must be the same as there: a change may have ended the login.
                None => match &credentials.identified {
                    Some(known) if known.auth_revision == auth_revision => Ok(user(known.name.clone())),
                    _ => Err(Refusal::InvalidToken),
                },
            },
            (None, _) if self.auth.certificate_names_user => {
                Ok(credentials.certificate_name.clone().map_or(Caller::Nobody, user))
            }
            (None, _) => Ok(Caller::Nobody),
        }
    }
}
