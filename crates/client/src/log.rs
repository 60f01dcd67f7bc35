//! Client for a replicated log.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use pontoon_proto::metadata::SINCE;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::logs_client::LogsClient;
use pontoon_proto::v1::{
    AppendLogRequest, AppendLogResponse, CreateLogRequest, DescribeLogRequest, DescribeLogResponse,
    KeyspaceLimits, LogEntry, NewKeyspace, ReadLogRequest, ReadLogSnapshotRequest, TrimLogRequest,
    TrimLogResponse,
};
use tonic::{Code, Request, Response, Status};

use crate::call::{Caller, Kind};
use crate::error::CallError;
use crate::idempotency::number;

/// The size of the chunks in which a snapshot is uploaded.
const CHUNK_BYTES: usize = 512 << 10;
/// The largest snapshot that a log accepts.
const SNAPSHOT_BYTES_MAX: usize = 1 << 30;

/// A handle to a replicated log, returned by [`Client::log`](crate::Client::log). Cheap to clone.
///
/// Deadlines and cancel safety are the same as for [`Keyspace`](crate::Keyspace).
#[derive(Clone, Debug)]
pub struct Log {
    caller: Caller,
    name: String,
    /// An index that the log is known to have reached; 0 if none is known.
    reached: Arc<AtomicU64>,
}

/// The state that replaces a log's trimmed entries.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogSnapshot {
    /// The index of the last trimmed entry. Continue to read after it.
    pub index: u64,
    /// That entry's id. It is the prerequisite of the next append if no entry follows.
    pub id: Bytes,
    /// The data that was passed to [`Log::trim`].
    pub data: Bytes,
}

/// The result of [`Log::read`].
#[derive(Clone, Debug, PartialEq)]
pub enum LogPage {
    /// The next entries; none at the end of the log.
    Entries(Vec<LogEntry>),
    /// The requested entries are trimmed. Replace your state with this snapshot.
    Snapshot(LogSnapshot),
}

fn id_bytes(id: u128) -> Bytes {
    Bytes::copy_from_slice(&id.to_be_bytes())
}

impl Log {
    pub(crate) fn new(caller: Caller, name: &str) -> Self {
        Self { caller, name: name.to_owned(), reached: Arc::default() }
    }

    /// Returns this handle with a different per-call timeout.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.caller.timeout = timeout;
        self
    }

    /// Creates the log and waits until it accepts appends. If `replicas` is 0, the cluster's default applies.
    ///
    /// # Errors
    /// [`CallError`]; refused with `AlreadyExists` or `InvalidArgument`.
    pub async fn create(&self, replicas: u32) -> Result<(), CallError> {
        let send = |channel, request| async move { AdminClient::new(channel).create_log(request).await };
        self.caller
            .call(Kind::Write, CreateLogRequest { name: self.name.clone(), replicas }, send)
            .await
            .map(drop)
    }

    /// Like [`Log::create`], with a quota, rate limits or a class.
    ///
    /// # Errors
    /// As [`Log::create`]. A limit that concerns only keyspaces is an `InvalidArgument`.
    pub async fn create_limited(&self, replicas: u32, limits: KeyspaceLimits) -> Result<(), CallError> {
        let send = |channel, request| async move { LogsClient::new(channel).define_log(request).await };
        let definition =
            NewKeyspace { name: self.name.clone(), replicas, limits: Some(limits), ..Default::default() };
        self.caller.call(Kind::Write, definition, send).await.map(drop)
    }

    /// Returns the log's replicas, indexes and size.
    ///
    /// # Errors
    /// [`CallError`]; refused with `NotFound`.
    pub async fn describe(&self) -> Result<DescribeLogResponse, CallError> {
        let send = |channel, request| async move { AdminClient::new(channel).describe_log(request).await };
        let request = DescribeLogRequest { name: self.name.clone() };
        let described = self.caller.call(Kind::Repeatable, request, send).await?;
        self.reached.fetch_max(described.last, Ordering::Relaxed);
        Ok(described)
    }

    /// Appends an entry once. `id` must not be 0, nor belong to another entry. With a `prerequisite`, the log's last entry must
    /// have that id; 0 requires an empty log.
    ///
    /// The call's own retries are safe even if the entry is trimmed meanwhile. A later call with the same id is safe until
    /// 65,536 later entries are trimmed.
    ///
    /// # Errors
    /// [`CallError`]; refused with `FailedPrecondition` if the prerequisite does not hold, with `AlreadyExists` if the
    /// id has other data, and with `ResourceExhausted` if the log is at its quota. A rate limit delays the call.
    pub async fn append(
        &self,
        id: u128,
        prerequisite: Option<u128>,
        data: impl Into<Bytes>,
    ) -> Result<AppendLogResponse, CallError> {
        let (name, id, prerequisite) = (self.name.clone(), id_bytes(id), prerequisite.map(id_bytes));
        let request = AppendLogRequest { name, id, prerequisite, data: data.into() };
        let since = match self.reached.load(Ordering::Relaxed) {
            0 => self.describe().await?.last,
            reached => reached,
        };
        let mut is_retry = false;
        let send = |channel, mut request: Request<_>| {
            if std::mem::replace(&mut is_retry, true) {
                request.metadata_mut().insert(SINCE, since.into());
            }
            async move { AdminClient::new(channel).append_log(request).await }
        };
        let appended = self.caller.call(Kind::Deduplicated, request, send).await?;
        self.reached.fetch_max(appended.index, Ordering::Relaxed);
        Ok(appended)
    }

    /// Reads about 1 MiB of entries from the index `from`, or the snapshot if they are trimmed. The read is linearizable.
    ///
    /// # Errors
    /// [`CallError`]; refused with `OutOfRange` if the entries were trimmed without a snapshot, and with
    /// `FailedPrecondition` if the entry before `from` may be lost. [`Log::describe`] then lists the lost indexes.
    pub async fn read(&self, from: u64) -> Result<LogPage, CallError> {
        let send = |channel, request| async move { AdminClient::new(channel).read_log(request).await };
        let request = ReadLogRequest { name: self.name.clone(), from, entries_max: 0 };
        match self.caller.call(Kind::Repeatable, request, send).await {
            Err(CallError::Refused(status)) if status.code() == Code::OutOfRange => {
                self.snapshot().await?.map(LogPage::Snapshot).ok_or(CallError::Refused(status))
            }
            page => Ok(LogPage::Entries(page?.entries)),
        }
    }

    /// Returns the log's snapshot, if it has one. The timeout covers the whole download.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn snapshot(&self) -> Result<Option<LogSnapshot>, CallError> {
        let send = |channel, request| async move {
            let mut stream = LogsClient::new(channel).read_log_snapshot(request).await?.into_inner();
            let ended = || Status::unavailable("the store ended the snapshot early");
            let first = stream.message().await?.ok_or_else(ended)?;
            let Some(bytes) = first.snapshot_bytes else { return Ok(Response::new(None)) };
            let mut data = first.data.to_vec();
            while (data.len() as u64) < bytes {
                data.extend_from_slice(&stream.message().await?.ok_or_else(ended)?.data);
            }
            Ok(Response::new(Some(LogSnapshot {
                index: first.trimmed,
                id: first.trimmed_id,
                data: data.into(),
            })))
        };
        self.caller.call(Kind::Repeatable, ReadLogSnapshotRequest { name: self.name.clone() }, send).await
    }

    /// Removes the entries up to and including the index `through`. `snapshot` is your state after them, and has at most
    /// 1 GiB. Without one, the log also loses an earlier snapshot. The call is safe to repeat.
    ///
    /// # Errors
    /// [`CallError`]; refused with `OutOfRange` if the log ends before `through`, and with `FailedPrecondition` if it is
    /// trimmed further or has another snapshot there. The status is `Aborted` if another client's upload replaced this one.
    pub async fn trim(&self, through: u64, snapshot: Option<Bytes>) -> Result<TrimLogResponse, CallError> {
        if snapshot.as_ref().is_some_and(|data| data.len() > SNAPSHOT_BYTES_MAX) {
            let why = format!("the snapshot is too large; at most {SNAPSHOT_BYTES_MAX} bytes");
            return Err(CallError::Refused(Box::new(Status::invalid_argument(why))));
        }
        let send = |channel, request| async move {
            match LogsClient::new(channel).trim_log(request).await {
                // A retry of the chunk cannot succeed.
                Err(status) if status.code() == Code::Aborted => Ok(Response::new(Err(status))),
                response => Ok(response?.map(Ok)),
            }
        };
        let (upload, mut rest, mut offset) = (number() | 1, snapshot, 0);
        loop {
            let snapshot = rest.as_mut().map(|rest| rest.split_to(rest.len().min(CHUNK_BYTES)));
            let more = rest.as_ref().is_some_and(|rest| !rest.is_empty());
            let request = TrimLogRequest { name: self.name.clone(), through, snapshot, upload, offset, more };
            let response = self.caller.call(Kind::Deduplicated, request, send).await?;
            let response = response.map_err(|status| CallError::Refused(Box::new(status)))?;
            if !more {
                return Ok(response);
            }
            offset += CHUNK_BYTES as u64;
        }
    }
}
