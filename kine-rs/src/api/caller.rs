//! Identifies the caller of a request, by its token or by the certificate of its connection.
//!
//! While authentication is off, this costs one atomic load and one branch. This file has only the checks that etcd makes before
//! it processes a request. Permissions are checked later, against the state that the request is answered from.

pub use crate::store::forward::{Credentials, IdentifiedUser};

use super::Api;
use crate::auth::jwt::{Claims, Jwt, JwtError, VerifyOnly};
use crate::auth::{Accounts, AuthOptions, Caller, Refusal, Tokens};
use crate::store::Freshness;
use crate::store::forward::Requester;
use http::{Extensions, HeaderMap};
use std::sync::Arc;
use std::time::{Instant, SystemTime};
use tokio::sync::Semaphore;
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

/// The maximum number of passwords that are hashed or verified at once. Each takes a core for a tenth of a second, and reads
/// need blocking threads too.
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

    /// Makes a signed token. Returns `None` if this server uses simple tokens, which the store issues instead.
    pub(super) fn sign(&self, user: &str, auth_revision: u64) -> Option<Result<String, VerifyOnly>> {
        let claims = Claims { user: user.to_owned(), auth_revision };
        self.jwt.as_ref().map(|jwt| jwt.sign(&claims, SystemTime::now()))
    }
}

/// The common name of the client's certificate, put into the request by the server.
#[derive(Clone, Debug)]
pub struct CertificateName(pub Arc<str>);

impl Credentials {
    pub fn of<T>(request: &Request<T>) -> Self {
        let metadata = request.metadata();
        let certificate_name = certificate_name(metadata.as_ref(), request.extensions()).cloned();
        let identified = request.extensions().get().cloned();
        Credentials { token: token(metadata), certificate_name, identified }
    }
}

/// The common name in the caller's certificate. Returns `None` for a request through a gateway, because the certificate of that
/// connection is the gateway's and not the caller's.
pub fn certificate_name<'a>(headers: &HeaderMap, extensions: &'a Extensions) -> Option<&'a Arc<str>> {
    let through_gateway = headers.contains_key("grpcgateway-accept");
    extensions.get::<CertificateName>().filter(|_| !through_gateway).map(|CertificateName(name)| name)
}

fn token(metadata: &MetadataMap) -> Option<Arc<str>> {
    let value = metadata.get("token").or_else(|| metadata.get("authorization"))?;
    // A token that is not text is invalid, which is different from no token.
    let text = value.to_str().unwrap_or("");
    Some(text.strip_prefix("Bearer ").unwrap_or(text).into())
}

impl Api {
    /// Identifies the caller of a request.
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

    /// Identifies the caller of a write. In a raft group the credentials are kept, so that the leader can verify them.
    pub(super) fn requester<T>(&self, request: &Request<T>) -> Result<Requester, Refusal> {
        // A raft member needs the credentials even if authentication seems off, because it may not have learned yet that it is on.
        if !self.store.sessions().enforced() && self.store.group().is_none() {
            return Ok(Caller::Nobody.into());
        }
        self.requester_with(Credentials::of(request))
    }

    pub(super) fn requester_with(&self, credentials: Credentials) -> Result<Requester, Refusal> {
        self.store.requester(self.identify(&credentials), credentials)
    }

    /// As `requester`, but refuses callers without a user name while authentication is on.
    pub(super) async fn known_requester<T>(&self, request: &Request<T>) -> Result<Requester, Status> {
        self.checked(self.requester(request)?, Accounts::check_known).await
    }

    /// As `requester`, but refuses users without the role root.
    pub(super) async fn root_requester<T>(&self, request: &Request<T>) -> Result<Requester, Status> {
        self.checked(self.requester(request)?, Accounts::check_root).await
    }

    /// Applies `check` early, so that no work is done for a caller that will be refused. The store checks the caller again.
    async fn checked(
        &self,
        requester: Requester,
        check: fn(&Accounts, &Caller) -> Result<(), Refusal>,
    ) -> Result<Requester, Status> {
        if let Ok(caller) = &requester.caller
            && check(&self.store.view().auth, caller).is_err()
        {
            // This process may not yet have applied the change that permits the request, so check the newest state.
            check(&self.store.read(Freshness::Linearizable).await?.auth, caller)?;
        }
        Ok(requester)
    }

    pub(crate) fn identify(&self, credentials: &Credentials) -> Result<Caller, Refusal> {
        if !self.store.sessions().enforced() {
            return Ok(Caller::Nobody);
        }
        // Read the auth revision before the token is looked up. In the opposite order, a change of users could end the login between
        // the two steps, and the ended login would then get the new auth revision.
        let auth_revision = self.store.view().auth.revision;
        let user = |name| Caller::User { name, auth_revision };
        match (&credentials.token, &self.auth.jwt) {
            (Some(token), Some(jwt)) => {
                let claims = jwt.verify(token, SystemTime::now()).ok_or(Refusal::InvalidToken)?;
                Ok(Caller::User { name: claims.user.into(), auth_revision: claims.auth_revision })
            }
            (Some(token), None) => match self.store.sessions().user(token, Instant::now()) {
                Some(name) => Ok(user(name)),
                // Accept the user that the forwarding member has identified, but only at the same auth revision. A later
                // change of users or roles may have ended the login.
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
