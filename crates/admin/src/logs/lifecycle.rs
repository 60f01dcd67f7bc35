//! The ownership state and the definition of a log, and the loading of copies.

use std::time::Duration;

use bytes::Bytes;
use pontoon_common::diagnosis::{FENCED_ALARM, is_nearly_full};
use pontoon_gateway::Caller;
use pontoon_kv::internal::log::{TrimOutcome, TrimReply, load_command};
use pontoon_kv::internal::{Authorization, Ownership};
use pontoon_kv::log::{AppendRefused, LogState};
use pontoon_kv::outcome;
use pontoon_proto::v1 as api;
use pontoon_proto::v1::logs_client::LogsClient;
use pontoon_registry::{ClusterVersion, KeyspaceChange, numeric_limits};
use prost::Message as _;
use tonic::{Request, Response, Status};

use super::{BARRIER_TIMEOUT, LogLocation, not_executed, not_read, refused};
use crate::AdminService;

/// The most bytes of records in one step of a load.
const RECORDS_BYTES_MAX: usize = 2 << 20;
/// The longest time for which a load waits for a new cluster to finalize its version.
const VERSION_TIMEOUT: Duration = Duration::from_secs(2);

/// The numeric limits that apply to a log.
const LIMITS: [&str; 5] =
    ["storage_bytes", "requests_per_second", "requests_burst", "bytes_per_second", "bytes_burst"];

/// Refuses the parts of a definition, or of its change, that a log does not have.
pub(crate) fn check_log_change(change: &KeyspaceChange) -> Result<(), String> {
    let KeyspaceChange { settings, limits, closed } = change.clone();
    if closed.is_some() {
        return Err(
            "a log cannot be closed or opened: only operators and its owners have access to it".to_owned()
        );
    }
    let (settings, mut limits) = (settings.unwrap_or_default(), limits.unwrap_or_default());
    let others = [
        ("aliases", !settings.add_aliases.is_empty()),
        ("auto_compaction", settings.auto_compaction.is_some()),
        ("shard_of", settings.shard_of.is_some_and(|parent| !parent.is_empty())),
        ("record_authors", limits.record_authors()),
    ];
    let numeric = numeric_limits(&mut limits)
        .map(|(field, limit)| (field, limit.is_some_and(|limit| limit > 0) && !LIMITS.contains(&field)));
    match others.into_iter().chain(numeric).find(|(_, is_set)| *is_set) {
        Some((field, _)) => Err(format!(
            "a log has no setting `{field}`, which concerns etcd's API; it has a replica count, a leader zone, a storage \
             quota, limits on requests and traffic, and a class"
        )),
        None => Ok(()),
    }
}

/// Returns the error for a client, unless the log serves.
pub(super) fn check_serves(ownership: Ownership) -> Result<(), Status> {
    match ownership {
        Ownership::Serving => Ok(()),
        Ownership::Incoming(_) => Err(refused(AppendRefused::Incoming)),
        Ownership::Left(_) => Err(refused(AppendRefused::Fenced)),
    }
}

impl AdminService {
    /// The ownership state of a log's local replica.
    pub(crate) fn log_ownership(&self, log: &LogState) -> Ownership {
        log.ownership(|| self.registry().restore_source(log.group().0).is_some())
    }

    /// Whether `status` reports a log: it is nearly full, or its restore is unfinished.
    pub(crate) fn is_log_unwell(&self, log: &LogState) -> bool {
        is_nearly_full(log.used_bytes(), self.log_quota(log).unwrap_or(0))
            || self.log_ownership(log).is_incoming()
    }

    /// Adds a log's size, quota and ownership state to the health report of its replica.
    pub(crate) fn describe_log_of(&self, log: &LogState, replica: &mut api::ReplicaHealth) {
        let (ownership, control) = (self.log_ownership(log), log.control().borrow().clone());
        let (pieces, given_up) = control.loading().unwrap_or_default();
        (replica.size_bytes, replica.quota_bytes) = (log.used_bytes(), self.log_quota(log).unwrap_or(0));
        replica.alarms.extend(control.fence().map(|_| FENCED_ALARM.to_owned()));
        replica.restore = ownership.is_incoming().then(|| api::UnfinishedRestore {
            pieces,
            given_up,
            ..Default::default()
        });
    }

    /// Waits until the local replica has everything that was acknowledged before the call, and fails unless the log serves this caller.
    pub(super) async fn check_log_readable(
        &self,
        log: &LogState,
        authorization: &Authorization,
    ) -> Result<(), Status> {
        self.store
            .engine
            .fence_gate()
            .pass(log.group(), || self.log_ownership(log) != Ownership::Serving)
            .await?;
        self.store.node.read_barrier(log.group()).await.map_err(|error| not_read(&error))?;
        authorization.confirm(log.gate()).await?;
        check_serves(self.log_ownership(log))?;
        self.pass_log_floor(log).await
    }

    /// Refuses a write to a log that does not serve. The log checks that again when it applies the write, except for a load
    /// that only the registry announces.
    pub(super) async fn check_log_writable(&self, log: &LogState) -> Result<(), Status> {
        let is_stopped = || self.log_ownership(log) != Ownership::Serving;
        self.store.engine.fence_gate().pass(log.group(), is_stopped).await?;
        if is_stopped() {
            // This replica may lag behind the log's opening.
            let _ = tokio::time::timeout(BARRIER_TIMEOUT, self.store.node.read_barrier(log.group())).await;
        }
        check_serves(self.log_ownership(log))?;
        self.pass_log_floor(log).await
    }

    /// Returns the command that the log must apply before it serves, because an earlier log has used its name.
    fn floor_command(&self, log: &LogState) -> Option<Bytes> {
        let floor = self.store.registry.borrow().name_floor(log.group().0)?;
        log.control().borrow().floor_command(floor)
    }

    /// The first call proposes the floor, so a new log can still be loaded until a client uses it.
    async fn pass_log_floor(&self, log: &LogState) -> Result<(), Status> {
        let Some(command) = self.floor_command(log) else { return Ok(()) };
        let pass = async {
            self.propose_to_log(log, &Authorization::default(), command).await?;
            self.store.node.read_barrier(log.group()).await.map(drop).map_err(|error| not_read(&error))
        };
        // Whatever has become of that command, the client's own request was not proposed.
        Box::pin(pass).await.map_err(not_executed)
    }

    /// Describes the position of a log's local replica. `is_current` says that a read barrier has just succeeded.
    pub(crate) fn log_position(&self, log: &LogState, is_current: bool) -> api::DescribePositionResponse {
        let (ownership, floor) = (self.log_ownership(log), self.registry().name_floor(log.group().0));
        let last = log.last().borrow().0;
        api::DescribePositionResponse {
            revision: last.cast_signed(),
            term: 0,
            is_current,
            is_incoming: ownership.is_incoming(),
            has_left: matches!(ownership, Ownership::Left(_)),
            passed_floor: floor.filter(|_| self.floor_command(log).is_none()).map_or(0, |floor| floor.serial),
        }
    }

    async fn require_loading(&self) -> Result<(), Status> {
        let mut registry = self.store.registry.clone();
        let finalized = registry.wait_for(|registry| registry.version() >= ClusterVersion::V0_5);
        drop(tokio::time::timeout(VERSION_TIMEOUT, finalized).await);
        self.store.node.require(&self.registry(), ClusterVersion::V0_5).map_err(|lacking| {
            Status::failed_precondition(format!("a restored log could not keep its indexes: {lacking}"))
        })
    }

    pub(super) async fn log_loaded(
        &self,
        mut request: Request<api::LoadLogRequest>,
    ) -> Result<Response<api::LoadLogResponse>, Status> {
        if Caller::is_owner(request.extensions()) {
            return Err(Status::permission_denied("pontoon: restoring a log needs the role operator"));
        }
        self.require_loading().await?;
        let asked = request.get_ref().clone();
        if matches!(&asked.step, Some(api::load_log_request::Step::Records(it)) if it.len() > RECORDS_BYTES_MAX)
        {
            return Err(Status::invalid_argument(format!(
                "send at most {RECORDS_BYTES_MAX} bytes of records"
            )));
        }
        // The name may just have passed to another log.
        if self.registry().group_named(&asked.name).is_none_or(|record| record.group != asked.id) {
            self.catch_up().await;
        }
        let log = match self.locate_log(&asked.name, &mut request).await? {
            LogLocation::Here(log) => log,
            LogLocation::Elsewhere(channel) => return LogsClient::new(channel).load_log(request).await,
        };
        if ![0, log.group().0].contains(&asked.id) {
            return Err(Status::failed_precondition("another log has taken the name; run the command again"));
        }
        if asked.step.is_some() {
            self.propose_load(&log, asked).await?;
        } else {
            self.store.node.read_barrier(log.group()).await.map_err(|error| not_read(&error))?;
        }
        let (control, last) = (log.control().borrow().clone(), log.last().borrow().0);
        let (requests, given_up) = control.loading().unzip();
        let (id, source, given_up) = (log.group().0, control.source(), given_up == Some(true));
        // The registry stops naming the copy of an opened log once the whole restore has finished.
        let recorded = self.registry().restore_source(id).filter(|_| source != 0 && requests.is_none());
        let source = recorded.unwrap_or(source);
        Ok(Response::new(api::LoadLogResponse { id, source, requests, given_up, last }))
    }

    async fn propose_load(&self, log: &LogState, request: api::LoadLogRequest) -> Result<(), Status> {
        let reply = TrimReply::decode(
            self.propose_to_log(log, &Authorization::default(), load_command(request)).await?,
        );
        match reply.map_err(|error| outcome::internal(error.to_string()))?.outcome() {
            TrimOutcome::Done => Ok(()),
            TrimOutcome::NotServed => Err(Status::failed_precondition(AppendRefused::Fenced.to_string())),
            TrimOutcome::Invalid => Err(Status::invalid_argument("the step or its records are malformed")),
            _ => Err(Status::failed_precondition(
                "the step does not continue the log's load: the log has entries, or another command is restoring it",
            )),
        }
    }
}
