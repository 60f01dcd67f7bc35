//! Calls that append to, read and tail logs.

mod lifecycle;
mod quota;
mod tail;
mod trim;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use pontoon_common::random_entry_id;
use pontoon_gateway::{Caller, TenantCall, TenantWork};
use pontoon_kv::internal::log::{Conditions, Control, PinnedLog, encode_append, is_expired, pin};
use pontoon_kv::internal::{Authorization, Ownership, propose_status};
use pontoon_kv::log::{Append, AppendRefused, ENTRY_BYTES_MAX, LogEntry, LogState, decode_reply};
use pontoon_kv::{EtcdError, outcome};
use pontoon_node::ReadError;
use pontoon_node::internal::is_outdone;
use pontoon_proto::metadata::{LAST_ENTRY_ID, SINCE};
use pontoon_proto::v1 as api;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_raft_core::types::{EntryId, GroupId, LogIndex, StoreId};
use pontoon_registry::{ClusterVersion, GroupKind, GroupRecord};
use prost::Message as _;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

pub(crate) use self::lifecycle::check_log_change;
use super::AdminService;
use crate::engine_read::blocking;

/// The most entry bytes in one response.
const PAGE_BYTES: usize = 1 << 20;
/// The most entries in one response.
const PAGE_ENTRIES: usize = 10_000;

/// The longest time for which a description or a refusal waits for a read index. Without a quorum it uses the local state.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(1);

/// The longest time for which a call that cannot be forwarded waits for the local replica to open.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);
/// The polling interval of that wait. The directory does not signal that a replica has fetched its lost state.
const OPEN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The response stream of a call that tails a log.
pub(crate) type Tail = Pin<Box<dyn Stream<Item = Result<api::TailLogResponse, Status>> + Send>>;

fn id_bytes(id: EntryId) -> Bytes {
    Bytes::copy_from_slice(&id.0.to_be_bytes())
}

fn parse_id(bytes: &Bytes, what: &str) -> Result<EntryId, Status> {
    let id = bytes.as_ref().try_into().map(u128::from_be_bytes);
    id.map(EntryId).map_err(|_| {
        Status::invalid_argument(format!("{what} has {} bytes; an entry id has 16", bytes.len()))
    })
}

fn entry(entry: LogEntry) -> api::LogEntry {
    api::LogEntry { index: entry.index.0, id: id_bytes(entry.id), data: entry.data }
}

/// Reads entries from the index `from`, and returns them with the log's last index.
///
/// # Errors
/// OUT_OF_RANGE if the reader would miss a trimmed entry, and FAILED_PRECONDITION if it may have read a lost one.
async fn read_page(
    log: Arc<LogState>,
    from: LogIndex,
    most: usize,
) -> Result<(Vec<LogEntry>, LogIndex), Status> {
    let read = move || {
        let log = pin(&log)?;
        if let Err(missing) = check_retained(&log, from).and_then(|()| check_not_lost(&log, from)) {
            return Ok(Err(missing));
        }
        Ok(Ok((log.read(from, most, PAGE_BYTES)?, log.last())))
    };
    blocking(read).await?
}

fn check_retained(log: &PinnedLog, from: LogIndex) -> Result<(), Status> {
    let trim = log.trim();
    if from.0.max(1) > trim.through {
        return Ok(());
    }
    let remedy = match trim.snapshot_bytes {
        Some(_) => "read its snapshot (`pontoon log snapshot`, or Logs.ReadLogSnapshot), and then",
        None => "it has no snapshot, so the earlier entries are gone;",
    };
    let (through, next) = (trim.through, trim.through + 1);
    Err(Status::out_of_range(format!(
        "the log is trimmed through entry {through}; {remedy} read from {next}"
    )))
}

/// Fails if the entry before `from` may be lost. A reader that has stopped at the last surviving entry has seen nothing that the
/// log lacks, so it continues.
fn check_not_lost(log: &PinnedLog, from: LogIndex) -> Result<(), Status> {
    let (control, from) = (log.control(), from.0);
    let lost = control.lost_at(from.saturating_sub(1)).filter(|lost| from <= lost.through);
    // An index that the log has not reached comes from another copy of it.
    let beyond = control.lost().last().copied().filter(|_| from > log.next_index());
    match lost.or(beyond).filter(|_| from > log.trim().through) {
        Some(lost) => Err(Status::failed_precondition(format!(
            "cannot read from {from}: the entries after {} may be lost, because the log was restored, promoted by force, \
             recovered or created again; discard what you have read after that entry, and read from {}",
            lost.after,
            lost.after + 1
        ))),
        None => Ok(()),
    }
}

/// Parses the metadata [`SINCE`] of an append.
fn since<T>(request: &Request<T>) -> Result<Option<u64>, Status> {
    let parse = |value: &MetadataValue<_>| value.to_str().ok()?.parse().ok();
    let invalid = || Status::invalid_argument(format!("the metadata {SINCE} must be an index in decimal"));
    request.metadata().get(SINCE).map(|value| parse(value).ok_or_else(invalid)).transpose()
}

fn refused(refused: AppendRefused) -> Status {
    let message = refused.to_string();
    match refused {
        AppendRefused::BadPrerequisite { last } => {
            let mut status = Status::failed_precondition(message);
            if let Ok(last) = MetadataValue::try_from(last.to_string()) {
                status.metadata_mut().insert(LAST_ENTRY_ID, last);
            }
            status
        }
        AppendRefused::IdTaken { .. } => Status::already_exists(message),
        AppendRefused::Fenced => reworded(&EtcdError::Fenced.status(), message),
        AppendRefused::Incoming => not_executed(reworded(&EtcdError::Restoring.status(), message)),
        AppendRefused::OverQuota => not_executed(reworded(&EtcdError::NoSpace.status(), message)),
        AppendRefused::Unknown => Status::unimplemented(message),
    }
}

/// Returns the error that a keyspace has in the same state, with a log's message.
fn reworded(status: &Status, message: String) -> Status {
    Status::with_metadata(status.code(), message, status.metadata().clone())
}

fn not_executed(status: Status) -> Status {
    outcome::mark(status, outcome::NOT_EXECUTED)
}

/// Marks a write that has reached no replica. A client would otherwise have to assume that it may have been executed.
fn not_located(status: Status) -> Status {
    if status.code() == tonic::Code::Unavailable { not_executed(status) } else { status }
}

fn not_read(error: &ReadError) -> Status {
    match error {
        ReadError::Overloaded { .. } => Status::resource_exhausted(error.to_string()),
        _ => Status::unavailable(error.to_string()),
    }
}

/// The location of a log: a replica on this store, or a channel to a store that has one.
enum LogLocation {
    Here(Arc<LogState>),
    Elsewhere(pontoon_gateway::StoreChannel),
}

/// The replicas for a call to a log: the local one, or those on other stores in the order in which to try them.
enum LogRoute {
    Here(Arc<LogState>),
    Elsewhere(Vec<StoreId>),
}

/// Converts the description of a log's group.
pub(super) fn log(group: api::Keyspace) -> api::Log {
    let api::Keyspace { name, id, replicas_wanted, replicas, leader, term, settings, .. } = group;
    api::Log { name, id, replicas_wanted, replicas, leader, term, settings }
}

impl AdminService {
    /// Resolves the named log to its local replica, or to other stores if that cannot serve. In the second case, marks the request
    /// as forwarded.
    async fn locate_log<T>(&self, name: &str, request: &mut Request<T>) -> Result<LogLocation, Status> {
        let known = {
            let registry = self.registry();
            let caller = request.extensions();
            let is_meant = |g: &&GroupRecord| g.kind() == GroupKind::Log && Caller::sees(caller, g);
            registry.group_named(name).filter(is_meant).cloned()
        };
        let record = match known {
            Some(record) => record,
            // The log may have just been created through another store, so bring the local registry up to
            // date and look again.
            None => self.group_of(request.extensions(), GroupKind::Log, name).await?,
        };
        match self.route_to_log(&record, request) {
            Ok(LogRoute::Here(log)) => Ok(LogLocation::Here(log)),
            Ok(LogRoute::Elsewhere(stores)) => {
                self.relay.pass_on(request);
                Ok(LogLocation::Elsewhere(self.relay.log_channel(
                    &self.dialer,
                    &self.store.node,
                    name,
                    stores,
                )))
            }
            Err(refusal) => self.opened_log(record.id()).await.map(LogLocation::Here).ok_or(refusal),
        }
    }

    fn route_to_log<T>(&self, record: &GroupRecord, request: &Request<T>) -> Result<LogRoute, Status> {
        let others = || self.reached_voters(record, request).map(LogRoute::Elsewhere);
        match self.store.directory.log(record.id()) {
            Some(log) if is_outdone(&self.store.node, record, self.store.node.store()) => {
                Ok(others().unwrap_or(LogRoute::Here(log)))
            }
            Some(log) => Ok(LogRoute::Here(log)),
            None => others(),
        }
    }

    /// Waits for the local replica of a log to open. Returns `None` if the registry assigns no voter to this store, or
    /// after [`OPEN_TIMEOUT`].
    async fn opened_log(&self, group: GroupId) -> Option<Arc<LogState>> {
        let is_voter =
            |record: &GroupRecord| record.voters().any(|voter| voter.store == self.store.header.store.0);
        let opened = async {
            while self.registry().group(group).is_some_and(is_voter) {
                if let Some(log) = self.store.directory.log(group) {
                    return Some(log);
                }
                self.store.directory.ask_for(group);
                tokio::time::sleep(OPEN_POLL_INTERVAL).await;
            }
            None
        };
        tokio::time::timeout(OPEN_TIMEOUT, opened).await.ok()?
    }

    /// Replicates a command. It takes effect only if its caller still has access then.
    async fn propose_to_log(
        &self,
        log: &LogState,
        authorization: &Authorization,
        command: Bytes,
    ) -> Result<Bytes, Status> {
        let propose = |command| async move {
            self.store.node.propose(log.group(), command).await.map_err(|error| propose_status(&error))
        };
        authorization.propose(log.gate(), command, propose).await
    }

    pub(super) async fn log_described(
        &self,
        mut request: Request<api::DescribeLogRequest>,
    ) -> Result<Response<api::DescribeLogResponse>, Status> {
        let name = request.get_ref().name.clone();
        let record = self.group_of(request.extensions(), GroupKind::Log, &name).await?;
        let log = match self.locate_log(&name, &mut request).await? {
            LogLocation::Here(log) => log,
            LogLocation::Elsewhere(channel) => return AdminClient::new(channel).describe_log(request).await,
        };
        let _ = tokio::time::timeout(BARRIER_TIMEOUT, self.store.node.read_barrier(log.group())).await;
        let (ownership, quota_bytes) = (self.log_ownership(&log), self.log_quota(&log).unwrap_or(0));
        let lost = log.control().borrow().lost().to_vec();
        let (figures, trim) =
            blocking(move || pin(&log).and_then(|log| Ok((log.figures()?, log.trim())))).await?;
        let last_id = if figures.last_id == EntryId::NONE { Bytes::new() } else { id_bytes(figures.last_id) };
        Ok(Response::new(api::DescribeLogResponse {
            log: Some(self::log(self.keyspace(&record).await)),
            first: figures.first.0,
            last: figures.last.0,
            last_id,
            bytes: figures.bytes,
            applied: figures.applied.0,
            trimmed: trim.through,
            snapshot_bytes: trim.snapshot_bytes,
            incoming: ownership.is_incoming(),
            fenced: matches!(ownership, Ownership::Left(_)),
            lost,
            quota_bytes,
        }))
    }

    pub(super) async fn log_appended(
        &self,
        mut request: Request<api::AppendLogRequest>,
    ) -> Result<Response<api::AppendLogResponse>, Status> {
        let asked = request.get_ref().clone();
        if asked.data.len() > ENTRY_BYTES_MAX {
            return Err(Status::invalid_argument(format!(
                "an entry of {} bytes is too large; at most {ENTRY_BYTES_MAX}; split it",
                asked.data.len()
            )));
        }
        let id = if asked.id.is_empty() {
            random_entry_id().map_err(|e| outcome::internal(e.to_string()))?
        } else {
            parse_id(&asked.id, "the id")?
        };
        if id == EntryId::NONE {
            return Err(Status::invalid_argument(
                "the all-zero id is reserved for \"no entry\"; choose another",
            ));
        }
        let prerequisite =
            asked.prerequisite.as_ref().map(|p| parse_id(p, "the prerequisite")).transpose()?;
        let since = since(&request)?;
        let log = match self.locate_log(&asked.name, &mut request).await.map_err(not_located)? {
            LogLocation::Here(log) => log,
            LogLocation::Elsewhere(channel) => {
                request.get_mut().id = id_bytes(id);
                return AdminClient::new(channel).append_log(request).await;
            }
        };
        let mut call = TenantCall::admit(&request, &log, TenantWork::Write(asked.data.len())).await?;
        let authorization = Authorization::of(request.extensions());
        self.check_log_writable(&log).await?;
        let append = Append { id, prerequisite, data: asked.data };
        let quota = self.check_append_quota(&asked.name, &log, &append).await?;
        let quota_bytes =
            quota.filter(|_| self.store.node.require(&self.registry(), ClusterVersion::V0_5).is_ok());
        let command = encode_append(&append, Conditions { since, quota_bytes });
        let reply = call.run(self.propose_to_log(&log, &authorization, command)).await?;
        if is_expired(&reply) {
            return Err(Status::out_of_range(
                "the log has forgotten the ids of entries that it trimmed since the first attempt, so the entry may have \
                 been appended; check the log's snapshot or your own state",
            ));
        }
        let appended = match (decode_reply(&reply).map_err(|e| outcome::internal(e.to_string()))?, quota) {
            (Err(AppendRefused::OverQuota), Some(quota)) => {
                return Err(quota::over_quota(&asked.name, log.used_bytes(), quota));
            }
            (result, _) => result.map_err(refused)?,
        };
        Ok(Response::new(api::AppendLogResponse {
            id: id_bytes(id),
            index: appended.index.0,
            repeated: appended.repeated,
        }))
    }

    pub(super) async fn log_page(
        &self,
        mut request: Request<api::ReadLogRequest>,
    ) -> Result<Response<api::ReadLogResponse>, Status> {
        let asked = request.get_ref().clone();
        let log = match self.locate_log(&asked.name, &mut request).await? {
            LogLocation::Here(log) => log,
            LogLocation::Elsewhere(channel) => return AdminClient::new(channel).read_log(request).await,
        };
        let mut call = TenantCall::admit(&request, &log, TenantWork::Scan).await?;
        let most = match usize::try_from(asked.entries_max).unwrap_or(usize::MAX) {
            0 => PAGE_ENTRIES,
            most => most.min(PAGE_ENTRIES),
        };
        let authorization = Authorization::of(request.extensions());
        let read = async {
            self.check_log_readable(&log, &authorization).await?;
            read_page(Arc::clone(&log), LogIndex(asked.from), most).await
        };
        let (entries, last) = call.run(read).await?;
        let more = entries.last().is_some_and(|entry| entry.index < last);
        let entries = entries.into_iter().map(entry).collect();
        let response = api::ReadLogResponse { entries, more };
        call.count(response.encoded_len());
        Ok(Response::new(response))
    }

    pub(super) async fn log_tail(
        &self,
        mut request: Request<api::TailLogRequest>,
    ) -> Result<Response<Tail>, Status> {
        let asked = request.get_ref().clone();
        let log = match self.locate_log(&asked.name, &mut request).await? {
            LogLocation::Here(log) => log,
            LogLocation::Elsewhere(channel) => {
                let stream = AdminClient::new(channel).tail_log(request).await?;
                return Ok(stream.map(|stream| stream.boxed() as Tail));
            }
        };
        let call = TenantCall::admit(&request, &log, TenantWork::Stream).await?;
        // After the barrier, this replica has every entry that was acknowledged before the call, so the starting index is exact.
        let authorization = Authorization::of(request.extensions());
        self.check_log_readable(&log, &authorization).await?;
        let from = match asked.from {
            Some(from) => LogIndex(from.max(1)),
            None => log.last().borrow().next(),
        };
        let reader = Arc::clone(&log);
        check_not_lost(&blocking(move || pin(&reader)).await?, from)?;
        let first = Ok(api::TailLogResponse { entries: Vec::new(), next: from.0 });
        let follower = Follower {
            last: log.last(),
            ended: log.ended(),
            control: log.control(),
            next: from,
            log,
            call,
            authorization,
        };
        let pages = futures_util::stream::try_unfold(follower, Follower::next_page);
        Ok(Response::new(futures_util::stream::iter([first]).chain(pages).boxed()))
    }
}

/// A client that tails a log. Pages are read on demand, so a slow client holds at most one page.
struct Follower {
    log: Arc<LogState>,
    last: tokio::sync::watch::Receiver<LogIndex>,
    ended: tokio::sync::watch::Receiver<bool>,
    control: tokio::sync::watch::Receiver<Control>,
    next: LogIndex,
    call: TenantCall,
    authorization: Authorization,
}

impl Follower {
    async fn next_page(mut self) -> Result<Option<(api::TailLogResponse, Self)>, Status> {
        let next = self.next;
        tokio::select! {
            biased;
            _ = self.ended.wait_for(|ended| *ended) => {
                return Err(Status::unavailable("this store no longer serves the log; continue at another store"));
            }
            _ = self.control.wait_for(|control| control.fence().is_some()) => {
                return Err(refused(AppendRefused::Fenced));
            }
            there = self.last.wait_for(|last| *last >= next) => if there.is_err() {
                return Err(Status::unavailable("this store no longer serves the log; continue at another store"));
            },
        }
        let (entries, _) = read_page(Arc::clone(&self.log), next, PAGE_ENTRIES).await?;
        self.authorization.confirm(self.log.gate()).await?;
        let last =
            entries.last().ok_or_else(|| outcome::internal("the last entry of a log cannot be read"))?;
        self.next = last.index.next();
        let entries = entries.into_iter().map(entry).collect();
        let response = api::TailLogResponse { entries, next: self.next.0 };
        self.call.count(response.encoded_len());
        Ok(Some((response, self)))
    }
}
