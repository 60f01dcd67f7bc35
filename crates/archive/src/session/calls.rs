//! The login, the timeouts and the error handling of all calls to a store or to a member of an etcd.

use std::time::Duration;

use futures_util::{FutureExt as _, TryFutureExt as _};
use pontoon_kv::EtcdError;
use pontoon_kv::internal::etcd_error;
use pontoon_proto::etcdserverpb::AuthenticateRequest;
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::metadata::{KEYSPACE, KEYSPACE_ID};
use pontoon_proto::v1::restore_client::RestoreClient;
use pontoon_proto::v1::{LookRequest, LookResponse};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status};

use super::{Channel, Session};
use crate::error::Error;

/// A connection to one store.
#[derive(Clone, Debug)]
pub struct Store {
    session: Session,
    pub(crate) endpoint: usize,
    /// The channel, for generated gRPC clients.
    pub channel: Channel,
}

impl Store {
    pub(crate) fn new(session: &Session, endpoint: usize, channel: Channel) -> Self {
        Self { session: session.clone(), endpoint, channel }
    }

    pub(crate) fn session(&self) -> &Session {
        &self.session
    }

    pub(crate) fn address(&self) -> String {
        self.session.connector.address(self.endpoint)
    }

    /// Awaits a unary call for at most the session's timeout.
    pub(crate) fn in_time<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> impl Future<Output = Result<T, Status>> {
        within(self.session.timeout, call).map_ok(Response::into_inner)
    }

    /// Like [`Self::in_time`], and converts an error status with [`Self::refusal`].
    pub(crate) fn call<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> impl Future<Output = anyhow::Result<T>> {
        self.in_time(call).map_err(move |status| self.refusal(&status))
    }

    /// Returns a keyspace's id and restore status, or `None` if there is no such keyspace.
    ///
    /// # Errors
    /// The store rejects the call, or does not respond in time.
    pub async fn look(&self, keyspace: &str) -> anyhow::Result<Option<LookResponse>> {
        let mut client = RestoreClient::new(self.channel.clone());
        match self.in_time(client.look(addressed(LookRequest {}, keyspace, None)?)).await {
            Ok(found) => Ok(Some(found)),
            Err(status) if status.code() == Code::NotFound => Ok(None),
            Err(status) => Err(self.refusal(&status)),
        }
    }

    /// Converts this store's error status into an [`Error`].
    #[must_use]
    pub fn refusal(&self, status: &Status) -> anyhow::Error {
        self.refusal_with(status, "")
    }

    fn refusal_with(&self, status: &Status, advice: &str) -> anyhow::Error {
        let message = self.session.connector.explain(self.endpoint, status) + advice;
        match is_transient(status) {
            true => Error::Unavailable(message).into(),
            false => Error::Rejected { code: status.code(), message }.into(),
        }
    }
}

/// A client of the etcd API, of a keyspace or of an etcd.
#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) store: Store,
    /// `None` for an etcd.
    keyspace: Option<String>,
    token: Option<String>,
}

impl Client {
    /// Logs in if `user` (`NAME:PASSWORD`) is set, and authentication is enabled.
    pub(crate) async fn log_in(
        store: Store,
        keyspace: Option<&str>,
        user: Option<&str>,
    ) -> anyhow::Result<Self> {
        let client = Self { store, keyspace: keyspace.map(str::to_owned), token: None };
        let Some(user) = user else { return Ok(client) };
        let token = client.authenticate(user).await.map_err(|status| client.refusal(&status))?;
        Ok(Self { token, ..client })
    }

    async fn authenticate(&self, user: &str) -> Result<Option<String>, Status> {
        within(self.store.session.timeout, log_in(self.channel(), self.keyspace.as_deref(), user)).await
    }

    /// Whether the server has authentication enabled. etcd 3.4 lacks `AuthStatus`, so this attempts a login with an empty name.
    pub(crate) async fn is_auth_enabled(&self) -> anyhow::Result<bool> {
        match self.authenticate("").await {
            Ok(token) => Ok(token.is_some()),
            Err(status) if etcd_error(&status) == Some(EtcdError::AuthFailed) => Ok(true),
            Err(status) => Err(self.refusal(&status)),
        }
    }

    pub(crate) fn token(&self) -> Option<&str> {
        self.token.as_deref()
    }

    pub(crate) fn channel(&self) -> Channel {
        self.store.channel.clone()
    }

    /// Builds a request with the keyspace's name and the token.
    pub(crate) fn request<T>(&self, message: T) -> Result<Request<T>, Status> {
        request(message, self.keyspace.as_deref(), self.token())
    }

    /// Like [`Store::call`], with the advice of [`Self::refusal`].
    pub(crate) fn call<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> impl Future<Output = anyhow::Result<T>> {
        self.store.in_time(call).map_err(move |status| self.refusal(&status))
    }

    /// Applies the session's timeout to any future.
    pub(crate) fn in_time<T>(
        &self,
        call: impl Future<Output = T>,
    ) -> impl Future<Output = anyhow::Result<T>> {
        within(self.store.session.timeout, call.map(Ok)).map_err(move |status| self.refusal(&status))
    }

    /// Like [`Store::refusal`], with advice on the login.
    pub(crate) fn refusal(&self, status: &Status) -> anyhow::Error {
        let advice = match etcd_error(status) {
            Some(EtcdError::UserEmpty) => {
                let flag = if self.keyspace.is_some() { "--user" } else { "--etcd-user" };
                format!(
                    "; {} has authentication enabled; log in by {flag} root:PASSWORD",
                    self.store.address()
                )
            }
            Some(EtcdError::PermissionDenied) => "; log in as a user with the role root".to_owned(),
            _ => String::new(),
        };
        self.store.refusal_with(status, &advice)
    }
}

/// Logs in to etcd's API as `user`, which is `NAME:PASSWORD`. Returns the token, or `None` if authentication is not enabled.
///
/// # Errors
/// The server rejects the login, or cannot be reached.
pub async fn log_in(channel: Channel, keyspace: Option<&str>, user: &str) -> Result<Option<String>, Status> {
    let (name, password) = user.split_once(':').unwrap_or((user, ""));
    let login = AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
    // A stale token would make the login itself fail.
    match AuthClient::new(channel).authenticate(request(login, keyspace, None)?).await {
        Ok(response) => Ok(Some(response.into_inner().token)),
        Err(status) if etcd_error(&status) == Some(EtcdError::AuthNotEnabled) => Ok(None),
        Err(status) => Err(status),
    }
}

/// Awaits a call, or a message of a stream, for at most `limit`.
///
/// It boxes the call at once. An `async fn` would hold its argument twice, so a few layers of them overflow the stack.
pub(crate) fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> impl Future<Output = Result<T, Status>> {
    let call = Box::pin(call);
    async move {
        let late = |_elapsed| Status::unavailable(format!("no answer within {limit:?}"));
        tokio::time::timeout(limit, call).await.map_err(late)?
    }
}

/// Whether a call may succeed later, or at another server. A broken connection has no status code of its own.
pub(crate) fn is_transient(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Unknown | Code::Cancelled)
        || std::error::Error::source(status).is_some()
}

/// Whether an error comes from a [transient](is_transient) status.
pub(crate) fn is_unavailable(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(Error::Unavailable(_)))
}

/// Builds a request with a keyspace's name and an etcd auth token, if they are given.
///
/// # Errors
/// The name or the token is not a valid header value.
pub fn request<T>(message: T, keyspace: Option<&str>, token: Option<&str>) -> Result<Request<T>, Status> {
    let mut request = Request::new(message);
    for (key, value) in [(KEYSPACE, keyspace), ("token", token)] {
        let Some(value) = value else { continue };
        let invalid =
            |_| Status::invalid_argument(format!("the metadata {key} has characters that gRPC forbids"));
        request.metadata_mut().insert(key, MetadataValue::try_from(value).map_err(invalid)?);
    }
    Ok(request)
}

/// Whether the caller lacks the role for a call, or the store is too old for it.
pub(crate) fn is_denied(status: &Status) -> bool {
    matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated | Code::Unimplemented)
}

/// Builds a request to a keyspace, with an etcd auth token if there is one.
///
/// # Errors
/// The name or the token is not a valid header value.
pub fn addressed<T>(message: T, keyspace: &str, token: Option<&str>) -> anyhow::Result<Request<T>> {
    Ok(request(message, Some(keyspace), token)?)
}

/// Builds a request to `pontoon.v1.Restore` that fails if another keyspace has taken the name.
pub(crate) fn addressed_by_id<T>(message: T, keyspace: &str, id: u64) -> Result<Request<T>, Status> {
    let mut request = request(message, Some(keyspace), None)?;
    request.metadata_mut().insert(KEYSPACE_ID, id.into());
    Ok(request)
}
