//! Restores and rewinds of one keyspace, which run as [jobs](crate::jobs) with the caller's credentials.
//!
//! The stores authorize and audit every call of a job, as they do for the command line. Reading the backup is the exception: it uses the
//! store's bucket credentials. So it needs the operator role, which may also save every keyspace, and it is confined to this cluster's own
//! history at `--backup-to`. A request cannot name a location.

use std::sync::mpsc;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use pontoon_archive::{BackupLocation, Event, RestoreOptions, RewindOptions, RewindReport, Session, Until};
use pontoon_common::{keyspace_name, now_ms};
use pontoon_gateway::Caller as Operator;
use pontoon_kv::EtcdError;
use pontoon_kv::internal::etcd_error;
use pontoon_proto::etcdserverpb::RangeRequest;
use pontoon_registry::OperatorRole;
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

use super::actions::check_confirmation;
use super::keys::{end_of, keyspace_error, wants_user};
use super::{ApiRequest, ApiResult, Identified, Json, Site, id, json_body, parse_id};
use crate::error::ApiError;
use crate::rpc::{self, Caller};

/// The memory limit of a rewind, which holds the old state in the store's memory. Larger rewinds must use the
/// command line.
const REWIND_BYTES_MAX: u64 = 128 << 20;
/// The timeout of each gRPC call of a restore or rewind job. It allows for a leader election.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The most keys that a rewind's report lists for each kind of change.
const LISTED_KEYS_MAX: usize = 100;
/// The most characters that the report shows of each key.
const LISTED_KEY_CHARS_MAX: usize = 200;

/// The point to restore or rewind to.
#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Point {
    #[default]
    Latest,
    Revision(i64),
    /// The state at this time, in milliseconds since 1970.
    TimeMs(u64),
    /// The state this many milliseconds ago, by the store's clock.
    AgoMs(u64),
}

impl TryFrom<Point> for Until {
    type Error = ApiError;

    fn try_from(point: Point) -> Result<Self, ApiError> {
        match point {
            Point::Latest => Ok(Self::Now),
            Point::Revision(..=0) => Err(ApiError::bad("revisions begin with 1")),
            Point::Revision(revision) => Ok(Self::Revision(revision)),
            Point::TimeMs(ms) if ms > now_ms() => {
                Err(ApiError::bad("that time is in the future; times are in UTC"))
            }
            Point::TimeMs(ms) => Ok(Self::Time(ms)),
            Point::AgoMs(ms) => Ok(Self::Time(now_ms().saturating_sub(ms))),
        }
    }
}

/// The result of a job that restores a keyspace from a backup, or rewinds it to an earlier state.
#[derive(Clone, Serialize)]
#[serde(untagged)]
pub(super) enum Outcome {
    Restored {
        name: String,
        revision: i64,
        /// Warnings of the restore, for example about a setting that could not be restored.
        warnings: Vec<String>,
    },
    Rewound {
        to_revision: i64,
        from_revision: i64,
        put: Keys,
        deleted: Keys,
        leased: Keys,
        conflicts: Keys,
        /// After a dry run, the parameters of the real rewind, which makes the listed changes once the user
        /// confirms it.
        #[serde(skip)]
        confirmable: Option<Box<Rewind>>,
    },
}

/// The keys that a rewind changes in one way: their total number, and the first few of them.
#[derive(Clone, Serialize)]
pub(super) struct Keys {
    total: usize,
    keys: Vec<String>,
}

impl From<Vec<String>> for Keys {
    fn from(all: Vec<String>) -> Self {
        let shortened = |key: &String| match key.char_indices().nth(LISTED_KEY_CHARS_MAX) {
            Some((end, _)) => format!("{}…", &key[..end]),
            None => key.clone(),
        };
        Self { total: all.len(), keys: all.iter().take(LISTED_KEYS_MAX).map(shortened).collect() }
    }
}

#[derive(Clone)]
pub(super) struct Rewind {
    name: String,
    /// The keyspace's id, which prevents rewinding a newer keyspace of the same name.
    id: String,
    options: RewindOptions,
}

#[derive(Serialize)]
pub(super) struct Started {
    job: String,
}

impl Site {
    fn archive_session(&self, caller: &Caller) -> Session {
        Session::new(caller.authorize(self.service())).timeout(CALL_TIMEOUT).credentials(None)
    }

    /// Authenticates the caller of a change, and rejects a viewer.
    async fn job_operator(&self, req: &ApiRequest) -> Result<Operator, ApiError> {
        self.check_changes_allowed(req).await?;
        let operator = self.identify(&req.caller).await?.operator;
        match operator.role {
            OperatorRole::Admin | OperatorRole::Operator | OperatorRole::Owner => Ok(operator),
            OperatorRole::Viewer | OperatorRole::Unknown => {
                Err(ApiError::forbidden("a viewer may not restore or rewind a keyspace"))
            }
        }
    }

    /// Returns the location of the store's continuous backup, and the name of the directory in it that holds
    /// this cluster's history. Fails unless the caller is an operator or an admin.
    async fn own_backup(&self, caller: &Caller) -> Result<(BackupLocation, String), ApiError> {
        let Identified { operator, store, registry } = self.identify(caller).await?;
        if !matches!(operator.role, OperatorRole::Admin | OperatorRole::Operator) {
            return Err(ApiError::forbidden(
                "this needs the cluster's backup, which only an operator or an admin may read",
            ));
        }
        let Some(bucket) = &self.console.0.options.backup else {
            let message = "this needs a continuous backup, and this store has none; start the stores with --backup-to URL";
            return Err(Status::failed_precondition(message).into());
        };
        let history = pontoon_archive::current_history(bucket, store.cluster, &registry).await;
        let history = history.map_err(|error| Status::unavailable(error.to_string()))?;
        let history = history.ok_or_else(|| {
            Status::failed_precondition("the continuous backup has no data of this cluster yet")
        })?;
        Ok((BackupLocation::Storage(bucket.clone()), history))
    }

    fn start_rewind(&self, caller: &Caller, operator: &Operator, rewind: Rewind) -> ApiResult<Started> {
        let session = self.archive_session(caller);
        let job = self.console.0.jobs.start(operator, async move || {
            let report = pontoon_archive::rewind(&session, &rewind.name, &rewind.options).await?;
            let RewindReport { dry_run, to_revision, from_revision, put, deleted, leased, conflicts, .. } =
                report;
            let options = RewindOptions {
                dry_run: false,
                to: Until::Revision(to_revision),
                from_revision: Some(from_revision),
                ..rewind.options
            };
            Ok(Outcome::Rewound {
                to_revision,
                from_revision,
                put: put.into(),
                deleted: deleted.into(),
                leased: leased.into(),
                conflicts: conflicts.into(),
                confirmable: dry_run.then(|| Box::new(Rewind { name: rewind.name, id: rewind.id, options })),
            })
        })?;
        Ok(Json(Started { job: id(job) }))
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Restore {
    /// The name that the keyspace to restore has in the backup.
    from: String,
    #[serde(default)]
    at: Point,
    /// The name of the new keyspace.
    name: String,
}

pub(super) async fn restore(State(site): State<Site>, req: ApiRequest, body: Bytes) -> ApiResult<Started> {
    let operator = site.job_operator(&req).await?;
    let Restore { from, at, name } = json_body(&body)?;
    let [from, name] = [from, name]
        .map(|name| keyspace_name(&name).map_err(|why| ApiError::bad(format!("{name:?}: {why}"))));
    let (from, name, at) = (from?, name?, Until::try_from(at)?);
    let (location, history) = site.own_backup(&req.caller).await?;
    match site.describe(&req.caller, &name).await {
        Err(status) if status.code() == Code::NotFound => {}
        Err(status) => return Err(status.into()),
        Ok(_) => {
            let message =
                format!("the keyspace {name:?} exists already; choose another name, or rewind that keyspace");
            return Err(ApiError::new(StatusCode::CONFLICT, message));
        }
    }
    let options = RestoreOptions {
        keyspace: Some(from),
        rename: Some(name),
        at,
        history: Some(history),
        without_operators: true,
        ..RestoreOptions::default()
    };
    let (sender, notes) = mpsc::channel();
    let session = site.archive_session(&req.caller.without_user()).on_event(move |event| match event {
        // Drop the notes that only announce a keyspace.
        Event::Note(text) if !text.starts_with("restoring revision ") => drop(sender.send(text.to_owned())),
        _ => {}
    });
    let job = site.console.0.jobs.start(&operator, {
        let site = site.clone();
        async move || {
            let mut report = pontoon_archive::restore(&session, &location, &options, pontoon_archive::RestoreMode::default()).await?;
            if let Some(failure) = report.failure() {
                return Err(pontoon_archive::Error::Failed(failure).into());
            }
            site.console.0.tables.clear();
            let reached =
                report.groups.pop().ok_or_else(|| Status::internal("the restore reported no keyspace"))?;
            let mut warnings: Vec<String> = notes.try_iter().collect();
            warnings.extend(reached.uncertain_until.map(|last| format!("the backup has no exact commit times there, so revisions up to {last} may also precede that time")));
            Ok(Outcome::Restored { name: reached.name, revision: reached.revision, warnings })
        }
    })?;
    Ok(Json(Started { job: id(job) }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PlanRewind {
    id: String,
    to: Point,
    #[serde(default)]
    prefix: String,
}

/// Returns whether the live keyspace still has its state at `to`, because compaction has not removed that
/// revision. Fails if the caller may not read the keys with `prefix`.
async fn is_retained(
    site: &Site,
    caller: &Caller,
    name: &str,
    prefix: &[u8],
    to: Until,
) -> Result<bool, ApiError> {
    let revision = if let Until::Revision(revision) = to { revision } else { 0 };
    let key = if prefix.is_empty() { vec![0] } else { prefix.to_vec() };
    let range = RangeRequest {
        key: key.into(),
        range_end: end_of(prefix).into(),
        revision,
        count_only: true,
        ..RangeRequest::default()
    };
    match rpc::kv(site.service()).range(caller.keyspace(name, range)?).await {
        Ok(_) => Ok(revision > 0),
        Err(status) if etcd_error(&status) == Some(EtcdError::Compacted) => Ok(false),
        Err(status) if status.code() == Code::OutOfRange => {
            Err(ApiError::bad(format!("the keyspace has not reached revision {revision} yet")))
        }
        Err(status) if wants_user(&status) => Err(ApiError::forbidden(
            "this keyspace has users; browse its keys and log in as a user with the role root first",
        )),
        Err(status) => Err(keyspace_error(status)),
    }
}

/// Starts the dry run of a rewind.
pub(super) async fn plan_rewind(
    State(site): State<Site>,
    req: ApiRequest,
    body: Bytes,
) -> ApiResult<Started> {
    let operator = site.job_operator(&req).await?;
    let PlanRewind { id, to, prefix } = json_body(&body)?;
    let (name, to) = (site.keys_of(&req).await?, Until::try_from(to)?);
    if to == Until::Now {
        return Err(ApiError::bad("give the revision or the time to rewind to"));
    }
    site.describe_same(&req.caller, name, &id).await?;
    let (backup, history) = match is_retained(&site, &req.caller, name, prefix.as_bytes(), to).await? {
        true => (None, None),
        false => Some(site.own_backup(&req.caller).await.map_err(|error| match to {
            Until::Revision(revision) => {
                ApiError::new(error.code, format!("revision {revision} is compacted; {}", error.message))
            }
            Until::Now | Until::Time(_) => error,
        })?)
        .unzip(),
    };
    let options = RewindOptions {
        to,
        prefix: Some(prefix),
        dry_run: true,
        backup,
        history,
        same_keyspace: true,
        memory_bytes_max: Some(REWIND_BYTES_MAX),
        ..RewindOptions::default()
    };
    site.start_rewind(&req.caller, &operator, Rewind { name: name.to_owned(), id, options })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ApplyRewind {
    /// The id of the dry-run job that listed the changes of this rewind.
    dry_run: String,
    #[serde(default)]
    confirm: String,
}

/// Makes the changes that the caller's dry run has listed. The API has no other way to start a rewind.
pub(super) async fn apply_rewind(
    State(site): State<Site>,
    req: ApiRequest,
    body: Bytes,
) -> ApiResult<Started> {
    let operator = site.job_operator(&req).await?;
    let ApplyRewind { dry_run, confirm } = json_body(&body)?;
    let Some(Outcome::Rewound { confirmable: Some(rewind), .. }) =
        site.console.0.jobs.result(&operator.name, parse_id(&dry_run)?)?
    else {
        return Err(ApiError::bad("that job is not a finished dry run"));
    };
    check_confirmation(&rewind.name, &confirm)?;
    site.describe_same(&req.caller, &rewind.name, &rewind.id).await?;
    if rewind.options.backup.is_some() {
        // The caller's role may have changed since the dry run.
        site.own_backup(&req.caller).await?;
    }
    site.start_rewind(&req.caller, &operator, *rewind)
}

#[derive(Serialize)]
pub(super) struct JobStatus {
    running: bool,
    result: Option<Outcome>,
}

/// Reports on a job. If the job has failed, its error is the response.
pub(super) async fn job(State(site): State<Site>, req: ApiRequest) -> ApiResult<JobStatus> {
    let operator = site.job_operator(&req).await?;
    let result = site.console.0.jobs.result(&operator.name, parse_id(req.query.text("id"))?)?;
    Ok(Json(JobStatus { running: result.is_none(), result }))
}
