//! The messages of a managed store: its calls to other stores, and its record in the log store. Fields are only ever
//! added.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_storage::LogStore;
use pontoon_transport::internal::calls::{CallFailed, Caller};
use prost::Message as _;

use super::error::{ClusterError, StoreError};
use crate::lineage::LineageError;
use crate::meta::StoreRecord;

const ROSTER_KEY: &str = "roster";

/// The facts that a store needs before its replica of the registry is open.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Roster {
    #[prost(fixed64, tag = "1")]
    pub(super) cluster: u64,
    /// The stores with which the registry began.
    #[prost(fixed64, repeated, tag = "2")]
    pub(super) founders: Vec<u64>,
    /// The number of this store's replica of the registry.
    #[prost(uint64, tag = "3")]
    pub(super) number: u64,
    /// The latest known addresses of the stores.
    #[prost(message, repeated, tag = "4")]
    pub(super) stores: Vec<StoreRecord>,
}

impl Roster {
    /// Returns the roster in `log`, or `None` if the directory is not that of a managed store.
    pub(super) fn read(log: &LogStore) -> Result<Option<Self>, StoreError> {
        let unreadable = |_| LineageError::Unreadable { key: ROSTER_KEY.to_owned() }.into();
        log.note(ROSTER_KEY).map(Self::decode).transpose().map_err(unreadable)
    }

    /// Writes the roster durably. Blocks on disk I/O.
    pub(super) fn write(&self, log: &LogStore) -> Result<(), StoreError> {
        Ok(log.put_note(ROSTER_KEY, &self.encode_to_vec()).map_err(LineageError::from)?)
    }
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Request {
    /// The caller's cluster; 0 if a joining store does not know it yet.
    #[prost(fixed64, tag = "1")]
    pub(super) cluster: u64,
    #[prost(uint64, tag = "2")]
    pub(super) group: u64,
    #[prost(oneof = "Call", tags = "3, 4, 5, 12, 13, 18")]
    pub(super) call: Option<Call>,
    /// For a command: an index that precedes the entries of all its attempts.
    #[prost(uint64, optional, tag = "14")]
    pub(super) since: Option<u64>,
    // The tag 15 is reserved: release 0.4 still sends it.
    /// For a command: a finalized version that is at least the command's.
    #[prost(uint32, tag = "16")]
    pub(super) version: u32,
    /// For a joining store: the highest version of each state type that its build supports.
    #[prost(btree_map = "string, uint32", tag = "17")]
    pub(super) supported: BTreeMap<String, u32>,
    /// For a command: whether its flow-control class is elastic.
    #[prost(bool, tag = "270")]
    pub(super) is_elastic: bool,
    /// For a query: whether a stale state may answer it.
    #[prost(bool, tag = "271")]
    pub(super) is_stale: bool,
}

impl Request {
    pub(super) fn new(call: Call) -> Self {
        Self { call: Some(call), ..Self::default() }
    }
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(super) enum Call {
    /// An entry for the group's log (`entry.rs`).
    #[prost(bytes, tag = "3")]
    Propose(Bytes),
    #[prost(bytes, tag = "4")]
    Query(Bytes),
    /// A new store's request for admission. The response is its [`Roster`].
    #[prost(message, tag = "5")]
    Join(StoreRecord),
    /// A linearizable read of the store's part of a group's state. The response is an [`Inspected`].
    #[prost(message, tag = "12")]
    Inspect(()),
    /// A request for the state type that the store gives a group of this name. Release 0.4 sends it until the cluster
    /// version is 0.4. The response is a [`Support`].
    #[prost(string, tag = "13")]
    Support(String),
    /// A request for the cluster's identity. The response is a [`Roster`] with only the id and the founders.
    #[prost(message, tag = "18")]
    Cluster(()),
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Inspected {
    #[prost(uint64, tag = "1")]
    pub(super) applied: u64,
    /// The highest version entry in the group's log.
    #[prost(uint32, optional, tag = "2")]
    pub(super) version: Option<u32>,
    /// The highest version that the store's build supports.
    #[prost(uint32, tag = "3")]
    pub(super) supported: u32,
    /// The index at which the replica last hashed its state.
    #[prost(uint64, tag = "4")]
    pub(super) hash_index: u64,
    #[prost(fixed64, optional, tag = "5")]
    pub(super) hash: Option<u64>,
}

impl Inspected {
    pub(super) fn of(response: Bytes) -> Result<Self, ClusterError> {
        Self::decode(response).map_err(|error| ClusterError::unavailable(&error))
    }
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Support {
    /// The prefix of group names for which the state type was registered.
    #[prost(string, tag = "1")]
    pub(super) prefix: String,
    /// The highest version that the store's build supports.
    #[prost(uint32, tag = "2")]
    pub(super) version: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Response {
    #[prost(bytes = "bytes", tag = "1")]
    payload: Bytes,
    #[prost(string, optional, tag = "2")]
    error: Option<String>,
    #[prost(bool, tag = "3")]
    is_refused: bool,
    #[prost(bool, tag = "4")]
    outcome_is_unknown: bool,
    /// Set together with `is_refused`.
    #[prost(bool, tag = "5")]
    is_unknown_query: bool,
}

impl Response {
    pub(super) fn encode_result(result: Result<Bytes, ClusterError>) -> Bytes {
        let response = match result {
            Ok(payload) => Self { payload, ..Self::default() },
            Err(ClusterError::Unavailable { reason, outcome_is_unknown }) => {
                Self { error: Some(reason), outcome_is_unknown, ..Self::default() }
            }
            Err(ClusterError::UnknownQuery { reason }) => {
                Self { error: Some(reason), is_refused: true, is_unknown_query: true, ..Self::default() }
            }
            Err(error) => Self { error: Some(error.to_string()), is_refused: true, ..Self::default() },
        };
        response.encode_to_vec().into()
    }
}

/// Sends a request to the store at `address`.
pub(super) async fn call(caller: &Caller, address: &str, request: &Request) -> Result<Bytes, ClusterError> {
    let unknown = |reason| ClusterError::Unavailable { reason, outcome_is_unknown: true };
    let response =
        caller.call(address, request.encode_to_vec().into()).await.map_err(|error| match error {
            CallFailed::NotSent(reason) => ClusterError::unavailable(&reason),
            CallFailed::Broken(reason) => unknown(reason),
        })?;
    let Response { payload, error, is_refused, outcome_is_unknown, is_unknown_query } =
        Response::decode(response).map_err(|error| unknown(error.to_string()))?;
    match error {
        None => Ok(payload),
        Some(reason) if is_unknown_query => Err(ClusterError::UnknownQuery { reason }),
        Some(reason) if is_refused => Err(ClusterError::Refused { reason }),
        Some(reason) => Err(ClusterError::Unavailable { reason, outcome_is_unknown }),
    }
}
