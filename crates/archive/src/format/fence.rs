//! The two objects through which a standby and its primary communicate.
//!
//! The standby writes [`Fence`], and every store of the primary polls it. While it exists, the primary writes [`Heartbeat`].

use std::collections::BTreeMap;

use pontoon_bucket::{Bucket, BucketError};
use prost::Message;

use crate::format::envelope::{get_message, put_message};

const FENCE: &str = "FENCE";
const HEARTBEAT: &str = "HEARTBEAT";

/// The keyspaces that the primary must not serve, each with the id of its fence.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Fence {
    /// The id of the standby that wrote the object.
    #[prost(fixed64, tag = "1")]
    pub(crate) standby: u64,
    /// The fence of all keyspaces that `keyspaces` does not name.
    #[prost(uint64, optional, tag = "2")]
    pub(crate) all: Option<u64>,
    #[prost(btree_map = "string, uint64", tag = "3")]
    pub(crate) keyspaces: BTreeMap<String, u64>,
}

impl Fence {
    pub(crate) fn of(&self, keyspace: &str) -> Option<u64> {
        self.keyspaces.get(keyspace).copied().or(self.all)
    }

    /// The id of the newest fence; `None` if no keyspace is fenced.
    pub(crate) fn newest(&self) -> Option<u64> {
        self.keyspaces.values().copied().chain(self.all).max()
    }

    pub(crate) async fn read(history: &Bucket) -> Result<Option<Self>, BucketError> {
        get_message(history, FENCE).await
    }

    pub(crate) async fn write(&self, history: &Bucket) -> Result<(), BucketError> {
        put_message(history, FENCE, self).await
    }
}

/// The state of the primary's store that leads the registry. It distinguishes an idle primary from one that is cut off.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Heartbeat {
    /// The time up to which that store has uploaded its groups, in milliseconds since 1970.
    #[prost(uint64, tag = "1")]
    pub(crate) uploaded_ms: u64,
    /// The newest catalogue has all definitions from before the fence with this id.
    #[prost(uint64, tag = "2")]
    pub(crate) fence: u64,
}

impl Heartbeat {
    pub(crate) async fn read(history: &Bucket) -> Result<Option<Self>, BucketError> {
        get_message(history, HEARTBEAT).await
    }

    pub(crate) async fn write(&self, history: &Bucket) -> Result<(), BucketError> {
        put_message(history, HEARTBEAT, self).await
    }
}
