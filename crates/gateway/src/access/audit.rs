//! Audit records, and the order in which a change and its record are written.
//!
//! A change of the registry is recorded as `Pending` before it is proposed, and the record is overwritten with the outcome afterwards.
//! So a change never commits without a record, even if the store crashes in between. `access/audit_log.rs` stores the records.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use pontoon_kv::internal::{FinishRewind, RewindAudit};
use tonic::{Code, Status};

use crate::access::callers::Caller;

/// How long a response waits for its audit record to be written. After that, the write continues in the
/// background.
const COMPLETION_WAIT_MAX: Duration = Duration::from_secs(1);

/// A gRPC call and its outcome, as the audit log records them.
#[derive(Clone, Debug)]
pub struct Audited {
    /// When the call arrived.
    pub at: SystemTime,
    /// The caller, if it has authenticated.
    pub caller: Option<Caller>,
    /// The caller's address; `None` for a Unix socket.
    pub from: Option<SocketAddr>,
    /// The call's gRPC path, `/package.Service/Method`.
    pub call: String,
    /// The encoded request message. It may be truncated if the call was rejected.
    pub message: Bytes,
    /// The status that the call ended with.
    pub outcome: Result<(), (Code, String)>,
}

impl Audited {
    /// Describes a call that has just arrived, for its audit record.
    pub(crate) fn new(caller: Option<Caller>, from: Option<SocketAddr>, call: &str, message: Bytes) -> Self {
        Self {
            at: pontoon_platform::time::wall_clock(),
            caller,
            from,
            call: call.to_owned(),
            message,
            outcome: Ok(()),
        }
    }

    /// Sets the call's outcome from the status that it ended with.
    pub(crate) fn end(&mut self, status: &Status) {
        if status.code() != Code::Ok {
            self.outcome = Err((status.code(), status.message().to_owned()));
        }
    }
}

/// The audit record of one call.
#[derive(Clone, Debug)]
pub struct Record {
    pub(crate) audited: Audited,
    /// Distinguishes the audit records that one store creates within the same millisecond.
    pub(crate) number: u64,
    /// The encoded response of a bulk call, which has an outcome for each keyspace that the call names.
    pub(crate) response: Option<Bytes>,
    /// The keyspace that an operator accessed; `None` if the record describes a change to the cluster.
    pub(crate) keyspace: Option<String>,
    /// The text that stands for a request whose message has a tenant's keys.
    pub(crate) summary: Option<String>,
    /// Whether a `Pending` version of this record (written before the change is executed) may already be
    /// stored.
    pub(crate) is_begun: bool,
}

impl From<Audited> for Record {
    fn from(audited: Audited) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        Self { audited, number, response: None, keyspace: None, summary: None, is_begun: false }
    }
}

/// Receives audit records.
pub trait Auditor: fmt::Debug + Send + Sync + 'static {
    /// Records a call that has ended. Must not block. Rejected calls are reported here, and may be dropped
    /// under load.
    fn note(&self, audited: Audited);

    /// Durably records a change that is about to be executed.
    ///
    /// # Errors
    /// The record cannot be stored, so the change must not be executed.
    fn begin<'a>(&'a self, _record: &'a mut Record) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Records the outcome of an authorized call.
    fn finish(&self, record: Record) -> BoxFuture<'static, ()> {
        self.note(record.audited);
        Box::pin(std::future::ready(()))
    }
}

/// Writes a record's outcome on a separate task, and waits at most `COMPLETION_WAIT_MAX` for the write.
pub(crate) async fn finish(auditor: &dyn Auditor, record: Record) {
    let _ = tokio::time::timeout(COMPLETION_WAIT_MAX, tokio::spawn(auditor.finish(record))).await;
}

/// Returns the recorder of the rewinds that `call` writes to `keyspace`. They are changes, although the call is addressed to a
/// keyspace.
pub(crate) fn of_rewinds(auditor: Arc<dyn Auditor>, call: Audited, keyspace: String) -> RewindAudit {
    RewindAudit(Arc::new(move |described| {
        let summary = Some(format!("keyspace:\"{}\"{described}", keyspace.escape_default()));
        let (auditor, mut record) = (Arc::clone(&auditor), Record { summary, ..Record::from(call.clone()) });
        Box::pin(async move {
            auditor.begin(&mut record).await?;
            let finish: FinishRewind = Box::new(move |error| {
                error.into_iter().for_each(|status| record.audited.end(status));
                tokio::spawn(auditor.finish(record));
            });
            Ok(finish)
        })
    }))
}
