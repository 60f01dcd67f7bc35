//! The handle that encodes typed requests and decodes their replies.

use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use pontoon_raft_core::types::LogIndex;

use super::commands::TypedCommands;
use super::{decode_leniently, encode, undecodable};
use crate::store::entry::RequestId;
use crate::store::error::ClusterError;
use crate::store::handle::GroupHandle;

/// A [`GroupHandle`] for a [`TypedState`](crate::TypedState), or for other [`TypedCommands`]. Created by [`GroupHandle::typed`]; cheap to clone.
pub struct TypedHandle<S> {
    group: GroupHandle,
    state: PhantomData<fn() -> S>,
}

impl GroupHandle {
    /// Returns a handle that encodes the requests and decodes the replies of `S`.
    #[must_use]
    pub fn typed<S: TypedCommands>(self) -> TypedHandle<S> {
        TypedHandle { group: self, state: PhantomData }
    }
}

impl<S: TypedCommands> TypedHandle<S> {
    /// Returns the untyped handle, for the calls that do not depend on `S`.
    #[must_use]
    pub fn group(&self) -> &GroupHandle {
        &self.group
    }

    /// Calls [`GroupHandle::with_timeout`].
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        self.group.with_timeout(timeout).typed()
    }

    /// Calls [`GroupHandle::propose`].
    ///
    /// # Errors
    /// As that method, and [`ClusterError::InvalidReply`].
    pub async fn propose(&self, command: S::Command) -> Result<S::Reply, ClusterError> {
        let encoded = encode(&command)?;
        drop(command);
        Self::decode(&self.group.propose(encoded).await?)
    }

    /// Calls [`GroupHandle::propose_once`].
    ///
    /// # Errors
    /// As [`propose`](Self::propose).
    pub async fn propose_once(&self, id: RequestId, command: S::Command) -> Result<S::Reply, ClusterError> {
        let command = encode(&command)?;
        Self::decode(&self.group.propose_once(id, command).await?)
    }

    /// Calls [`GroupHandle::propose_since`].
    ///
    /// # Errors
    /// As that method, and [`ClusterError::InvalidReply`].
    pub async fn propose_since(
        &self,
        id: RequestId,
        since: LogIndex,
        command: S::Command,
    ) -> Result<S::Reply, ClusterError> {
        let command = encode(&command)?;
        Self::decode(&self.group.propose_since(id, since, command).await?)
    }

    /// Calls [`GroupHandle::propose_if`].
    ///
    /// # Errors
    /// As that method, and [`ClusterError::InvalidReply`].
    pub async fn propose_if(
        &self,
        prerequisite: LogIndex,
        command: S::Command,
    ) -> Result<S::Reply, ClusterError> {
        let command = encode(&command)?;
        Self::decode(&self.group.propose_if(prerequisite, command).await?)
    }

    /// Calls [`GroupHandle::query`].
    ///
    /// # Errors
    /// As that method, and [`ClusterError::InvalidReply`].
    pub async fn query(&self, query: S::Query) -> Result<S::Reply, ClusterError> {
        let query = encode(&query)?;
        Self::decode_answer(&self.group.query(query).await?)
    }

    /// Calls [`GroupHandle::query_stale`].
    ///
    /// # Errors
    /// As that method, and [`ClusterError::InvalidReply`].
    pub async fn query_stale(&self, query: S::Query) -> Result<S::Reply, ClusterError> {
        let query = encode(&query)?;
        Self::decode_answer(&self.group.query_stale(query).await?)
    }

    fn decode_answer(reply: &[u8]) -> Result<S::Reply, ClusterError> {
        if reply.is_empty() {
            let reason = "a replica on Pontoon 0.3 cannot decode the query".to_owned();
            return Err(ClusterError::UnknownQuery { reason });
        }
        Self::decode(reply)
    }

    fn decode(reply: &[u8]) -> Result<S::Reply, ClusterError> {
        decode_leniently(reply).map_err(|error| {
            let reason = match reply {
                [] => "the replica could not encode it".to_owned(),
                _ => undecodable::<S::Reply>("value", error),
            };
            ClusterError::InvalidReply { reason }
        })
    }
}

impl<S> Clone for TypedHandle<S> {
    fn clone(&self) -> Self {
        Self { group: self.group.clone(), state: PhantomData }
    }
}

impl<S> fmt::Debug for TypedHandle<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.group.fmt(f)
    }
}
