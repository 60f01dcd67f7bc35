//! The audit log: changes to the cluster, rejected attempts, and operators' access to tenants' data.
//!
//! The log is a private keyspace on all stores, so it is replicated, watched and read like any other, and the
//! registry stays small. It is created when the cluster gets its first admin. JSON lines for log collectors
//! (`--audit-log`) are written even without an admin.
//!
//! Authorized calls write their own records (`access/audit.rs`). Any client can cause rejected calls, so
//! their records go through a bounded queue and a rate limit, and have their own retention.

use std::collections::HashMap;
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use pontoon_cluster::StoreHandle;
use pontoon_cluster::{JoinAttempt, JoinAudit};
use pontoon_kv::outcome;
use pontoon_proto::etcdserverpb::PutRequest;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_registry::{MetaReply, OperatorRole};
use prost::Message as _;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::Instant;
use tonic::Status;

use crate::access::audit::{self, Audited, Auditor, Record};
use crate::listener::server::InternalKv;
use format::{Class, Stage};
use timeline::{Outbox, Timeline};

mod first_admin;
mod format;
mod keyspace;
mod request_text;
pub(crate) mod timeline;

/// The capacity of the queue of rejected calls. When it is full, further records are dropped and counted as
/// lost.
const QUEUED_MAX: usize = 1024;
/// The maximum number of concurrent record writes, including retries. Further records are dropped and counted
/// as lost.
const WRITES_MAX: usize = 4096;
/// Old audit records are deleted once per this many record writes.
const TRIM_INTERVAL: u64 = 100;
/// The rate limit for recording rejected calls on one store. It applies to each operator, to the
/// certificates of each keyspace, and to all anonymous callers together.
const REFUSED_PER_MINUTE_MAX: u32 = 100;
const MINUTE: Duration = Duration::from_secs(60);
/// How long the write of a `Pending` record is retried before its change is rejected. Long enough for an
/// election.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the write of a call's outcome is retried.
const FINISH_TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_millis(250);

const JOIN: &str = "/pontoon.peer.v1.Membership/Join";

/// The audit log of one store.
#[derive(Debug)]
pub struct AuditLog {
    queue: mpsc::Sender<Audited>,
    /// The start of the current rate-limit window, and its counts of rejected calls by operator or keyspace.
    refusals: Mutex<(Instant, HashMap<String, u32>)>,
    log: Arc<Log>,
}

/// The state that all writes of audit records share.
#[derive(Debug)]
struct Log {
    lines: Option<AuditLines>,
    stdout: fn(&str),
    store: StoreHandle,
    /// The KV service of the audit keyspace, while the [`AuditLogWriter`] runs.
    inside: Mutex<Option<InternalKv>>,
    /// The number of audit records that were dropped since the last one that was written.
    lost: AtomicU64,
    written: AtomicU64,
    writes: Semaphore,
    trim: Notify,
    outbox: Outbox,
    /// The number of records that `lines` could not take, and the error of the latest write if that has failed.
    unwritten: Mutex<(u64, String)>,
}

impl Auditor for AuditLog {
    fn note(&self, audited: Audited) {
        let mut refusals = self.refusals.lock().unwrap_or_else(PoisonError::into_inner);
        if refusals.0.elapsed() >= MINUTE {
            *refusals = (Instant::now(), HashMap::new());
        }
        // A tenant may choose the common name after the slash.
        let name = audited.caller.as_ref().and_then(|caller| caller.name.split_inclusive('/').next());
        let count = refusals.1.entry(name.unwrap_or_default().to_owned()).or_default();
        *count = count.saturating_add(u32::from(audited.outcome.is_err()));
        let is_throttled = audited.outcome.is_err() && *count > REFUSED_PER_MINUTE_MAX;
        if is_throttled || self.queue.try_send(audited).is_err() {
            self.log.lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn begin<'a>(&'a self, record: &'a mut Record) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            if !self.log.has_admin() {
                return Ok(());
            }
            record.is_begun = true;
            let lines = format::lines(record, Stage::Pending, &self.log.store.header.name, 0);
            self.log.store(Class::Change, record, &lines, BEGIN_TIMEOUT).await.map_err(|cause| {
                let status = Status::unavailable(format!(
                    "pontoon: nothing was changed, because the audit log cannot be written: {}; try again, or make the change \
                     on a store's Unix socket (--listen-admin unix:PATH)",
                    cause.message()
                ));
                outcome::mark(status, outcome::NOT_EXECUTED)
            })
        })
    }

    fn finish(&self, record: Record) -> BoxFuture<'static, ()> {
        let log = Arc::clone(&self.log);
        let class = if record.keyspace.is_some() { Class::Access } else { Class::Change };
        Box::pin(async move { log.write(class, &record).await })
    }
}

fn join_call(attempt: &JoinAttempt) -> Audited {
    Audited::new(None, attempt.from, JOIN, attempt.request.encode_to_vec().into())
}

impl JoinAudit for AuditLog {
    fn refused(&self, attempt: JoinAttempt, reason: &str) {
        let mut audited = join_call(&attempt);
        audited.end(&Status::unauthenticated(reason));
        self.note(audited);
    }

    fn run(
        self: Arc<Self>,
        attempt: JoinAttempt,
        change: BoxFuture<'static, Result<MetaReply, Status>>,
    ) -> BoxFuture<'static, Result<MetaReply, Status>> {
        let task = tokio::spawn(async move {
            let mut record = Record::from(join_call(&attempt));
            let reply = match Auditor::begin(&*self, &mut record).await {
                Ok(()) => change.await,
                Err(status) => Err(status),
            };
            match &reply {
                Ok(reply) if reply.is_done() => {}
                Ok(reply) => record.audited.end(&Status::failed_precondition(&reply.error)),
                Err(status) => record.audited.end(status),
            }
            audit::finish(&*self, record).await;
            reply
        });
        Box::pin(async { task.await.unwrap_or_else(|error| Err(outcome::internal(error.to_string()))) })
    }
}

/// The destination of audit lines for log collectors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuditLines {
    /// Standard output.
    Stdout,
    /// A file, to which lines are appended.
    File(PathBuf),
}

impl std::str::FromStr for AuditLines {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "" => Err("expected a file path, or `-` for standard output".into()),
            "-" => Ok(Self::Stdout),
            path => Ok(Self::File(path.into())),
        }
    }
}

impl AuditLines {
    /// Reopens the file for each line, so that log rotation needs no signal.
    fn write(&self, line: &str, stdout: fn(&str)) -> Result<(), String> {
        let Self::File(path) = self else {
            stdout(line);
            return Ok(());
        };
        let opened = std::fs::File::options().append(true).create(true).open(path);
        opened.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes())).map_err(|error| {
            tracing::error!(path = %path.display(), %error, "cannot write an audit record to --audit-log");
            format!("{}: {error}", path.display())
        })
    }
}

/// The background task of the audit log. It connects the log to its keyspace, writes the queued records of
/// rejected calls, and applies retention.
#[derive(Debug)]
pub struct AuditLogWriter {
    refused: mpsc::Receiver<Audited>,
    log: Arc<Log>,
}

impl AuditLog {
    /// Creates the audit log of a store, and its background task. `lines` is the destination for log
    /// collectors, and `stdout` writes one line to standard output.
    #[must_use]
    pub fn begin(
        lines: Option<AuditLines>,
        stdout: fn(&str),
        store: StoreHandle,
    ) -> (Arc<Self>, AuditLogWriter) {
        let (queue, refused) = mpsc::channel(QUEUED_MAX);
        let log = Arc::new(Log {
            lines,
            stdout,
            outbox: Outbox::load(&store.node),
            store,
            unwritten: Mutex::default(),
            inside: Mutex::default(),
            lost: AtomicU64::new(0),
            written: AtomicU64::new(0),
            writes: Semaphore::new(WRITES_MAX),
            trim: Notify::new(),
        });
        let audit_log =
            Self { queue, refusals: Mutex::new((Instant::now(), HashMap::new())), log: Arc::clone(&log) };
        (Arc::new(audit_log), AuditLogWriter { refused, log })
    }

    /// Returns the timeline, which shares the audit log's storage.
    #[must_use]
    pub fn timeline(&self) -> Timeline {
        Timeline(Arc::clone(&self.log))
    }

    /// Returns the number of records that `--audit-log` could not take, and the error of the latest write if that has failed.
    #[must_use]
    pub fn unwritten(&self) -> (u64, String) {
        self.log.unwritten.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl AuditLogWriter {
    /// Runs the audit log's background task until the future is dropped. Records are written through the KV
    /// service `inside`.
    pub fn run(mut self, inside: InternalKv) -> BoxFuture<'static, ()> {
        *self.log.inside.lock().unwrap_or_else(PoisonError::into_inner) = Some(inside);
        let timeline = Timeline(Arc::clone(&self.log));
        let run = async move {
            pontoon_platform::select! {
                () = self.work() => {}
                () = timeline.run() => {}
            }
        };
        run.boxed()
    }

    async fn work(&mut self) {
        loop {
            pontoon_platform::select! {
                audited = self.refused.recv() => {
                    let Some(audited) = audited else { return };
                    let class = match (&audited.outcome, &audited.caller) {
                        (Ok(()), _) => Class::Change,
                        (Err(_), Some(caller)) if caller.role != OperatorRole::Unknown => Class::Refused,
                        (Err(_), _) => Class::Unauthenticated,
                    };
                    self.log.write(class, &audited.into()).await;
                }
                () = self.log.trim.notified() => {
                    let now_ms = self.log.store.node.time_reached_ms(&self.log.store.registry.borrow());
                    if let Some(mut client) = self.log.client()
                        && let Err(status) = keyspace::trim(&mut client, now_ms).await
                    {
                        tracing::debug!(%status, "retention of the audit log is postponed");
                    }
                }
            }
        }
    }
}

impl Drop for AuditLogWriter {
    /// Drops the KV service and its references to keyspaces, so that the store can close its engine.
    fn drop(&mut self) {
        *self.log.inside.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

impl Log {
    fn has_admin(&self) -> bool {
        self.store.registry.borrow().operators.ask_for_login()
    }

    fn client(&self) -> Option<KvClient<InternalKv>> {
        self.inside.lock().unwrap_or_else(PoisonError::into_inner).clone().map(KvClient::new)
    }

    /// Writes a finished record to the `--audit-log` destination and to the audit keyspace.
    async fn write(&self, class: Class, record: &Record) {
        let lines =
            format::lines(record, Stage::Done, &self.store.header.name, self.lost.swap(0, Ordering::Relaxed));
        if let Some(collector) = self.lines.clone() {
            let (lines, stdout) = (lines.clone(), self.stdout);
            let write = move || lines.iter().try_for_each(|line| collector.write(line, stdout));
            let error = tokio::task::spawn_blocking(write).await.ok().and_then(Result::err);
            let mut unwritten = self.unwritten.lock().unwrap_or_else(PoisonError::into_inner);
            *unwritten = (unwritten.0 + u64::from(error.is_some()), error.unwrap_or_default());
        }
        if class == Class::Change && record.audited.outcome.is_ok() {
            self.record(timeline::change(record, &self.store.registry.borrow()));
        }
        if !record.is_begun && !self.has_admin() {
            return;
        }
        let stored = match self.writes.try_acquire() {
            Ok(_permit) => self.store(class, record, &lines, FINISH_TIMEOUT).await,
            Err(_) => Err(outcome::too_many_requests()),
        };
        if let Err(status) = stored {
            tracing::error!(%status, call = record.audited.call, "the outcome of a call is missing in the audit log");
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Puts the lines of a record into the audit keyspace, retrying until `timeout`.
    async fn store(
        &self,
        class: Class,
        record: &Record,
        lines: &[String],
        timeout: Duration,
    ) -> Result<(), Status> {
        let started = Instant::now();
        for (part, line) in lines.iter().enumerate() {
            let key = format::key(class, record, self.store.node.store().0, part);
            let put = PutRequest { key: key.into(), value: line.clone().into(), ..PutRequest::default() };
            loop {
                let mut client =
                    self.client().ok_or_else(|| Status::unavailable("the store is starting or stopping"))?;
                let registry = self.store.registry();
                let attempt = async {
                    keyspace::prepare(&self.store.node, &registry).await?;
                    client.put(put.clone()).await
                };
                match attempt.await {
                    Ok(_) => break,
                    Err(status) if started.elapsed() >= timeout => return Err(status),
                    Err(_) => tokio::time::sleep(RETRY_DELAY).await,
                }
            }
        }
        self.count_write();
        Ok(())
    }

    fn count_write(&self) {
        if self.written.fetch_add(1, Ordering::Relaxed).is_multiple_of(TRIM_INTERVAL) {
            self.trim.notify_one();
        }
    }
}
