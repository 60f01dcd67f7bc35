//! The service `pontoon.v1.Logs`, and its calls that trim logs and read their snapshots.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use pontoon_gateway::{TenantCall, TenantWork};
use pontoon_kv::internal::Authorization;
use pontoon_kv::internal::log::{
    LogExport, PinnedLog, Remember, SNAPSHOT_BYTES_MAX, Trim, TrimOutcome, TrimReply, pin,
};
use pontoon_kv::log::{AppendRefused, ENTRY_BYTES_MAX, LogState};
use pontoon_kv::outcome;
use pontoon_proto::metadata::ALLOW_FEWER_STORES;
use pontoon_proto::v1 as api;
use pontoon_proto::v1::logs_client::LogsClient;
use pontoon_proto::v1::logs_server::Logs;
use pontoon_registry::GroupKind;
use prost::Message as _;
use tonic::{Request, Response, Status};

use super::{LogLocation, id_bytes, not_read, refused};
use crate::AdminService;
use crate::engine_read::blocking;
use crate::keyspaces::definition::Leniency;

fn check(request: &api::TrimLogRequest) -> Result<(), Status> {
    let is_chunked = request.more || request.offset > 0;
    let bytes = request.snapshot.as_ref().map_or(0, Bytes::len);
    let problem = if request.through == 0 {
        "the index to trim through is 0; name an entry".to_owned()
    } else if is_chunked && (request.snapshot.is_none() || request.upload == 0) {
        "a snapshot in several chunks needs `snapshot` and an `upload` id in each of them".to_owned()
    } else if bytes > ENTRY_BYTES_MAX {
        format!(
            "a chunk of {bytes} bytes is too large; send the snapshot in chunks of at most {ENTRY_BYTES_MAX}"
        )
    } else if request.offset.saturating_add(bytes as u64) > SNAPSHOT_BYTES_MAX {
        format!("the snapshot is too large; at most {SNAPSHOT_BYTES_MAX} bytes")
    } else {
        return Ok(());
    };
    Err(Status::invalid_argument(problem))
}

/// Converts the log's reply. `through` is the requested index.
fn response(reply: TrimReply, through: u64) -> Result<api::TrimLogResponse, Status> {
    let outcome = reply.outcome();
    let TrimReply { trimmed, trimmed_id, removed, snapshot_bytes, last, .. } = reply;
    Err(match outcome {
        TrimOutcome::Done => {
            return Ok(api::TrimLogResponse { trimmed, trimmed_id, removed, snapshot_bytes });
        }
        TrimOutcome::NoSuchEntry if last == 0 => Status::out_of_range("the log has no entries to trim"),
        TrimOutcome::NoSuchEntry if through > last => Status::out_of_range(format!(
            "the log ends at entry {last}, so it cannot be trimmed through {through}"
        )),
        TrimOutcome::NoSuchEntry => Status::out_of_range(format!(
            "the log has no entry up to {through} that the snapshot could replace"
        )),
        TrimOutcome::TooLate => Status::failed_precondition(format!(
            "the snapshot is not stored: the log is already trimmed through entry {trimmed}{}; take one at a later entry",
            if through >= trimmed { ", with another snapshot" } else { "" }
        )),
        TrimOutcome::Interrupted => Status::aborted(
            "the chunk does not continue the log's current upload, which another client may have replaced; start again",
        ),
        TrimOutcome::Occupied => Status::failed_precondition(
            "the log exists already, and its entries differ from the saved ones; delete it to restore it",
        ),
        TrimOutcome::NotServed => refused(AppendRefused::Fenced),
        TrimOutcome::Lost => Status::failed_precondition(format!(
            "the log has no entry {through}: it may be lost, because the log was restored, promoted by force or recovered; \
             `pontoon log describe` shows the lost indexes"
        )),
        TrimOutcome::Invalid => Status::invalid_argument("the request is malformed"),
    })
}

impl AdminService {
    async fn propose_trim(
        &self,
        log: &LogState,
        authorization: Authorization,
        command: Bytes,
        through: u64,
    ) -> Result<Response<api::TrimLogResponse>, Status> {
        self.check_log_writable(log).await?;
        let reply = self.propose_to_log(log, &authorization, command).await?;
        let reply = TrimReply::decode(reply).map_err(|error| outcome::internal(error.to_string()))?;
        response(reply, through).map(Response::new)
    }

    /// Returns a view of the log with everything that was acknowledged before the call. The log may be fenced.
    async fn pin_for_backup(
        &self,
        log: Arc<LogState>,
        authorization: Authorization,
    ) -> Result<PinnedLog, Status> {
        self.store.node.read_barrier(log.group()).await.map_err(|error| not_read(&error))?;
        authorization.confirm(log.gate()).await?;
        if self.log_ownership(&log).is_incoming() {
            return Err(refused(AppendRefused::Incoming));
        }
        blocking(move || pin(&log)).await
    }
}

#[tonic::async_trait]
impl Logs for AdminService {
    async fn define_log(
        &self,
        request: Request<api::NewKeyspace>,
    ) -> Result<Response<api::KeyspaceDescription>, Status> {
        let leniency =
            Leniency { replicas: request.metadata().contains_key(ALLOW_FEWER_STORES), settings: false };
        let record = self.create_group(GroupKind::Log, request.into_inner(), leniency).await?;
        Ok(Response::new(self.description(&record).await))
    }

    async fn list_log_definitions(
        &self,
        request: Request<api::ListLogsRequest>,
    ) -> Result<Response<api::DescribeManyResponse>, Status> {
        let records = self.groups_of(request.extensions(), GroupKind::Log).await;
        let described = self.keyspaces(&records).await.into_iter().zip(&records).map(|(log, record)| {
            api::KeyspaceDescription { keyspace: Some(log), limits: record.limits, certificates: Vec::new() }
        });
        Ok(Response::new(api::DescribeManyResponse { keyspaces: described.collect(), missing: Vec::new() }))
    }

    async fn retire_log(
        &self,
        request: Request<api::RetireRequest>,
    ) -> Result<Response<api::RetireResponse>, Status> {
        self.retire_group(GroupKind::Log, request).await
    }

    async fn undelete_log(
        &self,
        request: Request<api::UndeleteRequest>,
    ) -> Result<Response<api::UndeleteResponse>, Status> {
        self.undelete_group(GroupKind::Log, request).await
    }

    async fn list_retired_logs(
        &self,
        _: Request<api::ListRetiredRequest>,
    ) -> Result<Response<api::ListRetiredResponse>, Status> {
        Ok(Response::new(self.list_retired_groups(GroupKind::Log).await))
    }

    async fn load_log(
        &self,
        request: Request<api::LoadLogRequest>,
    ) -> Result<Response<api::LoadLogResponse>, Status> {
        self.log_loaded(request).await
    }

    async fn trim_log(
        &self,
        mut request: Request<api::TrimLogRequest>,
    ) -> Result<Response<api::TrimLogResponse>, Status> {
        let api::TrimLogRequest { name, through, snapshot, upload, offset, more } = request.get_ref().clone();
        let location = self.locate_log(&name, &mut request).await?;
        check(request.get_ref())?;
        match location {
            LogLocation::Here(log) => {
                let work = TenantWork::Write(snapshot.as_ref().map_or(0, Bytes::len));
                let mut call = TenantCall::admit(&request, &log, work).await?;
                let trim = Trim { through, snapshot, upload, offset, more };
                self.check_trim_quota(&name, &log, &trim).await?;
                call.run(self.propose_trim(
                    &log,
                    Authorization::of(request.extensions()),
                    trim.command(),
                    through,
                ))
                .await
            }
            LogLocation::Elsewhere(channel) => LogsClient::new(channel).trim_log(request).await,
        }
    }

    async fn restore_trimmed_log(
        &self,
        mut request: Request<api::RestoreTrimmedLogRequest>,
    ) -> Result<Response<api::TrimLogResponse>, Status> {
        let api::RestoreTrimmedLogRequest { name, prerequisite, ids } = request.get_ref().clone();
        let location = self.locate_log(&name, &mut request).await?;
        let command = Remember { prerequisite, ids }.command().ok_or_else(|| {
            Status::invalid_argument(
                "expected a prerequisite of 16 bytes, and 1 to 16,384 ids with their hashes",
            )
        })?;
        match location {
            LogLocation::Here(log) => {
                let mut call = TenantCall::admit(&request, &log, TenantWork::Write(command.len())).await?;
                call.run(self.propose_trim(&log, Authorization::of(request.extensions()), command, 0)).await
            }
            LogLocation::Elsewhere(channel) => LogsClient::new(channel).restore_trimmed_log(request).await,
        }
    }

    type ReadLogSnapshotStream = BoxStream<'static, Result<api::ReadLogSnapshotResponse, Status>>;

    async fn read_log_snapshot(
        &self,
        mut request: Request<api::ReadLogSnapshotRequest>,
    ) -> Result<Response<Self::ReadLogSnapshotStream>, Status> {
        let name = request.get_ref().name.clone();
        let (call, log) = match self.locate_log(&name, &mut request).await? {
            LogLocation::Here(log) => {
                let call = TenantCall::admit(&request, &log, TenantWork::Stream).await?;
                self.check_log_readable(&log, &Authorization::of(request.extensions())).await?;
                (call, blocking(move || pin(&log)).await?)
            }
            LogLocation::Elsewhere(channel) => {
                return Ok(LogsClient::new(channel).read_log_snapshot(request).await?.map(|it| it.boxed()));
            }
        };
        let chunks = stream::try_unfold((log, 0), |(log, number): (PinnedLog, u32)| async move {
            let (reader, trim) = (log.clone(), log.trim());
            let data =
                blocking(move || reader.chunk(number)).await?.or_else(|| (number == 0).then(Bytes::new));
            let (trimmed, trimmed_id, snapshot_bytes) =
                (trim.through, id_bytes(trim.id), trim.snapshot_bytes);
            let response = |data| api::ReadLogSnapshotResponse { trimmed, trimmed_id, snapshot_bytes, data };
            Ok::<_, Status>(data.map(|data| (response(data), (log, number + 1))))
        });
        Ok(Response::new(chunks.inspect_ok(move |chunk| call.count(chunk.data.len())).boxed()))
    }

    type SaveLogStream = BoxStream<'static, Result<api::SaveLogResponse, Status>>;

    async fn save_log(
        &self,
        mut request: Request<api::SaveLogRequest>,
    ) -> Result<Response<Self::SaveLogStream>, Status> {
        let name = request.get_ref().name.clone();
        let (id, log) = match self.locate_log(&name, &mut request).await? {
            LogLocation::Here(log) => {
                (log.group().0, self.pin_for_backup(log, Authorization::of(request.extensions())).await?)
            }
            LogLocation::Elsewhere(channel) => {
                return Ok(LogsClient::new(channel).save_log(request).await?.map(|it| it.boxed()));
            }
        };
        let (position, trimmed_at, fence) = (log.position(), log.trim().at, log.control().fence());
        let chunks = stream::try_unfold(LogExport::new(&log, 0), move |mut export| async move {
            let (data, export) = blocking(move || export.read().map(|data| (data, export))).await?;
            Ok::<_, Status>(
                data.map(|data| (api::SaveLogResponse { id, position, trimmed_at, data, fence }, export)),
            )
        });
        Ok(Response::new(chunks.boxed()))
    }
}
