//! Client for Pontoon's admin API.

use std::time::Duration;

use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::{
    CreateKeyspaceRequest, DeleteKeyspaceRequest, DescribeKeyspaceRequest, DescribeKeyspaceResponse,
    IdentityRequest, IdentityResponse, Keyspace, ListKeyspacesRequest, ListStoresRequest, ListStoresResponse,
    MemoryFigure, MemoryRequest, StatusRequest, StatusResponse, TakeLeadershipRequest,
    TakeLeadershipResponse, TransferLeadershipRequest, TransferLeadershipResponse,
};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::call::{Caller, Kind};
use crate::error::CallError;
use crate::session::SessionStatus;

/// A handle to the admin API, returned by [`Client::admin`](crate::Client::admin). Cheap to clone.
///
/// Queries return the view of the store that the session is currently connected to, which
/// [`session`](Self::session) reports. To query a specific store, create a client with only that store's
/// address.
///
/// # Deadlines and cancel safety
/// The same as for [`Keyspace`](crate::Keyspace). Calls that wait for a result, such as a new keyspace or a
/// new leader, may need a longer [`with_timeout`](Self::with_timeout).
#[derive(Clone, Debug)]
pub struct Admin {
    caller: Caller,
}

/// Expands to a closure that sends one attempt of a call through the generated gRPC admin client.
macro_rules! admin {
    ($self:ident, $method:ident) => {{
        let limit = $self.caller.response_bytes_max;
        move |channel, request| async move {
            AdminClient::new(channel).max_decoding_message_size(limit).$method(request).await
        }
    }};
}

impl Admin {
    pub(crate) fn new(caller: Caller) -> Self {
        Self { caller }
    }

    /// Returns this handle with a different per-call timeout.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.caller.timeout = timeout;
        self
    }

    /// Returns the status of the session, the client's set of connections to one store.
    #[must_use]
    pub fn session(&self) -> SessionStatus {
        self.caller.session.status()
    }

    /// Makes a call that has no method here, with this handle's deadline, retries and failover. `send` makes one attempt
    /// through a generated client of [`proto`](crate::proto). The call must be idempotent, because it is also retried after an
    /// unknown outcome.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn call_idempotent<M, A, S, F>(&self, message: M, send: S) -> Result<A, CallError>
    where
        M: Clone,
        S: FnMut(Channel, Request<M>) -> F,
        F: Future<Output = Result<Response<A>, Status>>,
    {
        self.caller.call(Kind::Repeatable, message, send).await
    }

    /// Returns the identity of the connected store.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn identity(&self) -> Result<IdentityResponse, CallError> {
        self.caller.call(Kind::Repeatable, IdentityRequest {}, admin!(self, identity)).await
    }

    /// Returns the connected store's view of the cluster, or of one group.
    ///
    /// # Errors
    /// [`CallError`]; refused with `NotFound` if the store does not know the group.
    pub async fn status(&self, group: Option<&str>) -> Result<StatusResponse, CallError> {
        let request = StatusRequest { group: group.unwrap_or_default().to_owned() };
        self.caller.call(Kind::Repeatable, request, admin!(self, status)).await
    }

    /// Lists the stores of the cluster.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn stores(&self) -> Result<ListStoresResponse, CallError> {
        self.caller.call(Kind::Repeatable, ListStoresRequest {}, admin!(self, list_stores)).await
    }

    /// Creates a keyspace and waits until it accepts writes. If `replicas` is 0, the cluster's default applies.
    ///
    /// # Errors
    /// [`CallError`]; refused with `AlreadyExists` or `InvalidArgument`.
    pub async fn create_keyspace(&self, name: &str, replicas: u32) -> Result<Option<Keyspace>, CallError> {
        let request = CreateKeyspaceRequest { name: name.to_owned(), replicas };
        Ok(self.caller.call(Kind::Write, request, admin!(self, create_keyspace)).await?.keyspace)
    }

    /// Lists all keyspaces, sorted by name.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn keyspaces(&self) -> Result<Vec<Keyspace>, CallError> {
        let request = ListKeyspacesRequest {};
        Ok(self.caller.call(Kind::Repeatable, request, admin!(self, list_keyspaces)).await?.keyspaces)
    }

    /// Returns a keyspace's details, including its replicas and statistics.
    ///
    /// # Errors
    /// [`CallError`]; refused with `NotFound`.
    pub async fn describe_keyspace(&self, name: &str) -> Result<DescribeKeyspaceResponse, CallError> {
        let request = DescribeKeyspaceRequest { name: name.to_owned() };
        self.caller.call(Kind::Repeatable, request, admin!(self, describe_keyspace)).await
    }

    /// Deletes a keyspace and all its data, provided that `name` still refers to the keyspace with this `id`.
    ///
    /// # Errors
    /// [`CallError`]; refused with `FailedPrecondition` if `id` does not match.
    pub async fn delete_keyspace(&self, name: &str, id: u64) -> Result<(), CallError> {
        let request = DeleteKeyspaceRequest { name: name.to_owned(), id };
        self.caller.call(Kind::Write, request, admin!(self, delete_keyspace)).await?;
        Ok(())
    }

    /// Asks a group's leader to transfer leadership. `store` is the target's name, address or id prefix; with
    /// `None`, the leader chooses the target.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn transfer_leadership(
        &self,
        group: &str,
        store: Option<&str>,
    ) -> Result<TransferLeadershipResponse, CallError> {
        let store = store.unwrap_or_default().to_owned();
        let request = TransferLeadershipRequest { group: group.to_owned(), store };
        self.caller.call(Kind::Write, request, admin!(self, transfer_leadership)).await
    }

    /// Makes the connected store campaign for leadership of a group.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn take_leadership(&self, group: &str) -> Result<TakeLeadershipResponse, CallError> {
        let request = TakeLeadershipRequest { group: group.to_owned() };
        self.caller.call(Kind::Write, request, admin!(self, take_leadership)).await
    }

    /// Returns the connected store's memory usage by category.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn memory(&self) -> Result<Vec<MemoryFigure>, CallError> {
        Ok(self.caller.call(Kind::Repeatable, MemoryRequest {}, admin!(self, memory)).await?.figures)
    }
}
