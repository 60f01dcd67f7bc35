//! Finds a request's keyspace and authenticates its caller.

use std::ops::Deref;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use http::{Extensions, HeaderMap};
use pontoon_platform::task::in_order;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Request, Status};

use super::EtcdServices;
use super::resumable::Resumable;
use crate::access::Authorization;
use crate::auth::{Access, AuthStore, Caller};
use crate::command::{of_caller, with_author};
use crate::consensus::Consensus;
use crate::error::{EtcdError, outcome};
use crate::keyspace::{self, FoundKeyspace, HiddenKeyspace};
use crate::mvcc::author::{self, ClientIdentity};
use crate::mvcc::control::Control;
use crate::mvcc::key_changes::KeyChanges;
use crate::mvcc::state::Keyspace;
use crate::ownership::Ownership;

/// The metadata keys for a login token. HTTP gateways use the second.
const TOKEN_METADATA: [&str; 2] = ["token", "authorization"];

/// etcd's metadata key for requiring a leader. With the value `true`, the request fails fast if the store has
/// known no leader for a while.
const NEEDS_LEADER_METADATA: &str = "hasleader";

/// A request extension: the user that the connection's verified certificate stands for.
///
/// As in etcd, it is the certificate's common name, and a token takes precedence. Requests through an HTTP gateway do
/// not get one, because the certificate is the gateway's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateUser(pub Arc<str>);

/// The credentials that a caller has presented.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Credentials {
    Nothing,
    Token(String),
    Certificate(CertificateUser),
}

impl Credentials {
    pub(super) fn by(metadata: &HeaderMap, extensions: &Extensions) -> Self {
        let certificate = || extensions.get::<CertificateUser>().cloned();
        match token_of(metadata) {
            Some(token) => Self::Token(token.to_owned()),
            None => certificate().map_or(Self::Nothing, Self::Certificate),
        }
    }

    /// Resolves the credentials to a caller. It accepts a token that had not expired `age_seconds` ago.
    ///
    /// # Errors
    /// [`EtcdError::InvalidAuthToken`]; or [`EtcdError::AuthNotEnabled`] for a token that cannot be checked because
    /// authentication is disabled.
    pub(super) fn resolve(&self, auth: &AuthStore, age_seconds: u64) -> Result<Caller, EtcdError> {
        let name = match self {
            Self::Nothing => return Ok(Caller::Anonymous),
            Self::Token(_) if !auth.is_enabled() => return Err(EtcdError::AuthNotEnabled),
            Self::Token(token) => {
                let name = auth.check_token(token, now_seconds().saturating_sub(age_seconds));
                name.ok_or(EtcdError::InvalidAuthToken)?.into()
            }
            // Do not check here that the certificate's user exists. The later permission checks reject an unknown user.
            Self::Certificate(CertificateUser(name)) => Arc::clone(name),
        };
        Ok(Caller::User { name, revision: auth.revision() })
    }

    /// Builds a request that carries `message` and these credentials. [`by`](Self::by) extracts them again.
    pub(super) fn with<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        match self {
            Self::Nothing => {}
            Self::Token(token) => {
                // The conversion cannot fail, because the token came from a gRPC metadata value.
                if let Ok(token) = MetadataValue::try_from(token.as_str()) {
                    request.metadata_mut().insert(TOKEN_METADATA[0], token);
                }
            }
            Self::Certificate(user) => _ = request.extensions_mut().insert(user.clone()),
        }
        request
    }
}

impl Keyspace {
    /// Returns whether authentication is enabled, and a request's credentials are those of a user with the role `root`.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn is_root(&self, metadata: &HeaderMap, extensions: &Extensions) -> bool {
        let control = self.control();
        let caller = Credentials::by(metadata, extensions).resolve(&control.auth, 0);
        control.auth.is_enabled() && caller.and_then(|caller| control.auth.permit_admin(&caller)).is_ok()
    }
}

/// A keyspace, and the authenticated caller of a request to it.
#[derive(Clone)]
pub(super) struct Session {
    pub(super) keyspace: Arc<Keyspace>,
    pub(super) caller: Caller,
    /// The identity to record with writes. Present if the keyspace recorded authors when the request arrived.
    pub(super) origin: Option<Box<Origin>>,
    pub(super) authorization: Authorization,
}

/// The identities that are recorded with a session's writes.
#[derive(Clone)]
pub(super) struct Origin {
    /// The etcd user of the login token.
    user: Option<Arc<str>>,
    identity: ClientIdentity,
}

impl Origin {
    fn of(caller: &Caller, metadata: &HeaderMap, extensions: &Extensions) -> Self {
        let user = match caller {
            Caller::User { name, .. } if token_of(metadata).is_some() => Some(Arc::clone(name)),
            _ => None,
        };
        // A host that adds no `ClientIdentity` knows only the certificate.
        let identity = extensions.get::<ClientIdentity>().cloned().unwrap_or_else(|| ClientIdentity {
            operator: None,
            certificate: extensions.get().map(|CertificateUser(name)| Arc::clone(name)),
        });
        Self { user, identity }
    }
}

impl Deref for Session {
    type Target = Keyspace;

    fn deref(&self) -> &Keyspace {
        &self.keyspace
    }
}

impl Session {
    /// Prepends the authenticated user to a command. If the keyspace records who writes each version, also
    /// prepends the client's identity and the current time.
    pub(super) fn wrap(&self, command: Bytes) -> Bytes {
        let command = of_caller(&self.caller, command);
        match &self.origin {
            Some(origin) => {
                with_author(&author::of_client(origin.user.as_deref(), &origin.identity), &command)
            }
            None => command,
        }
    }

    /// Checks that the host still authorizes the call, as of this replica's last access barrier.
    pub(super) async fn confirm(&self) -> Result<(), Status> {
        self.authorization.confirm(self.gate()).await.map(drop)
    }

    /// Checks the caller's permission on a range of keys against the locally applied roles.
    pub(super) fn permit(&self, access: Access, key: &[u8], range_end: &[u8]) -> Result<(), Status> {
        self.control().auth.permit(&self.caller, access, key, range_end).map_err(EtcdError::status)
    }

    /// Checks that the caller has the root role, if authentication is enabled.
    pub(super) fn permit_admin(&self) -> Result<(), Status> {
        self.control().auth.permit_admin(&self.caller).map_err(EtcdError::status)
    }

    /// Checks that the caller is a user, if authentication is enabled.
    pub(super) fn permit_user(&self) -> Result<(), Status> {
        self.control().auth.permit_user(&self.caller).map_err(EtcdError::status)
    }

    /// Waits for [`KeyChanges::wait`]. Fails if the keyspace is fenced or the replica is closed first, because no change follows then.
    pub(super) async fn next_change(&self, changes: KeyChanges) -> Result<i64, Status> {
        let mut fenced = self.keyspace.fenced.subscribe();
        tokio::select! {
            biased;
            revision = changes.wait() => Ok(revision),
            () = async { drop(in_order(fenced.wait_for(|fenced| *fenced)).await) } => Err(EtcdError::Fenced.status()),
            () = self.keyspace.ended() => Err(outcome::replica_ended()),
        }
    }

    /// Checks that users and roles have not changed since the request arrived. Otherwise the caller may have lost the
    /// permission for the data that was read.
    pub(super) fn check_unchanged(&self) -> Result<(), Status> {
        let control = self.control();
        check_serves(&control)?;
        match &self.caller {
            _ if !control.auth.is_enabled() => Ok(()),
            Caller::User { revision, .. } if *revision == control.auth.revision() => Ok(()),
            Caller::User { .. } => Err(EtcdError::AuthOldRevision.status()),
            Caller::Anonymous => Err(EtcdError::UserEmpty.status()),
        }
    }
}

/// Checks that a keyspace, which was serving when the request arrived, still does.
pub(super) fn check_serves(control: &Control) -> Result<(), Status> {
    control.ownership(false).check_serves().map_err(EtcdError::status)
}

/// Unix time in seconds by the store's clock. Only the expiry of tokens depends on it.
pub(super) fn now_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// The request's login token, if any.
fn token_of(metadata: &HeaderMap) -> Option<&str> {
    TOKEN_METADATA.into_iter().find_map(|name| metadata.get(name)?.to_str().ok())
}

/// Whether the request has the metadata `hasleader`, and so must fail when the keyspace has no leader.
pub(super) fn needs_leader(metadata: &HeaderMap) -> bool {
    metadata.get(NEEDS_LEADER_METADATA).is_some_and(|v| v == "true")
}

impl<C: Consensus> EtcdServices<C> {
    /// Finds the keyspace that a request addresses, without authenticating the caller.
    pub(super) fn find(
        &self,
        metadata: &HeaderMap,
        extensions: &Extensions,
    ) -> Result<Arc<Keyspace>, Status> {
        if let Some(FoundKeyspace(keyspace)) = extensions.get() {
            return Ok(Arc::clone(keyspace));
        }
        let is_hidden = extensions.get::<HiddenKeyspace>().is_some();
        keyspace::with_name(metadata, extensions, |name| {
            self.0
                .directory
                .find(name)
                .filter(|_| !is_hidden)
                .ok_or_else(|| keyspace::unknown(keyspace::name_in_errors(metadata, extensions, name)))
        })?
    }

    /// Finds the request's keyspace and authenticates its caller.
    pub(super) async fn session(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<Session, Status> {
        self.session_in(self.find(metadata.as_ref(), extensions)?, metadata.as_ref(), extensions).await
    }

    /// Authenticates a request's caller like [`session`](Self::session), for a keyspace that was already looked up.
    pub(super) async fn session_in(
        &self,
        keyspace: Arc<Keyspace>,
        metadata: &HeaderMap,
        extensions: &Extensions,
    ) -> Result<Session, Status> {
        let authorization = Authorization::of(extensions);
        authorization.confirm(keyspace.gate()).await?;
        let caller = self.enter(&keyspace, metadata, extensions).await?.map_err(EtcdError::status)?;
        let origin = keyspace.records_authors().then(|| Box::new(Origin::of(&caller, metadata, extensions)));
        Ok(Session { keyspace, caller, origin, authorization })
    }

    /// Authenticates the caller. An authentication failure is the inner error, for services that report it in their own
    /// way.
    pub(super) async fn enter(
        &self,
        keyspace: &Keyspace,
        metadata: &HeaderMap,
        extensions: &Extensions,
    ) -> Result<Result<Caller, EtcdError>, Status> {
        keyspace.pass_fence_gate().await?;
        if needs_leader(metadata) {
            self.has_leader(keyspace).await?;
        }
        let shown = Credentials::by(metadata, extensions);
        let age_seconds = Resumable::of(extensions).age_seconds;
        let caller = match shown.resolve(&keyspace.control().auth, age_seconds) {
            // The token may come from a login through another store, whose state is ahead of this replica's.
            // Catch up, and check it again.
            Err(EtcdError::InvalidAuthToken | EtcdError::AuthNotEnabled) => {
                self.catch_up(keyspace).await?;
                match shown.resolve(&keyspace.control().auth, age_seconds) {
                    Err(EtcdError::AuthNotEnabled) => Ok(Caller::Anonymous),
                    known => known,
                }
            }
            known => known,
        };
        self.ownership(keyspace).check_serves().map_err(EtcdError::status)?;
        self.pass_floor(keyspace).await?;
        Ok(caller)
    }

    pub(super) fn ownership(&self, keyspace: &Keyspace) -> Ownership {
        keyspace.ownership(|| self.consensus().restore_source(keyspace.group()).is_some())
    }
}
