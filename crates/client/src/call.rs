//! The retry loop of a call: wait for a connection, send the request, classify any error, and retry if that
//! is safe.

use std::error::Error as _;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use pontoon_proto::metadata::{CAUSE, ENTRY_ID, KEYSPACE, OUTCOME, RETRY_AFTER};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, ConnectError, Request, Response, Status};

use crate::error::CallError;
use crate::idempotency::{IdempotencyKey, IdempotencyKeys};
use crate::session::{ConnectionClosed, Link, Session};
use crate::trace::Trace;

/// Initial delay between attempts on the same connection. It is short, so that a call succeeds soon after an
/// election, and doubles up to `RETRY_DELAY_MAX` to relieve an overloaded store.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(500);
/// Cap on the retry delay that a server can request.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(5);

/// Whether a call is idempotent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The call is read-only or otherwise safe to repeat.
    Repeatable,
    /// The call is a write that carries its own id, so the store applies it once.
    Deduplicated,
    /// Repeating the call could apply it twice.
    Write,
}

/// The connections and settings for calls made through one `Keyspace` or `Admin` handle.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) session: Arc<Session>,
    /// Source of idempotency keys for the keyspace's writes.
    pub(crate) names: Arc<IdempotencyKeys>,
    pub(crate) keyspace: Option<AsciiMetadataValue>,
    pub(crate) timeout: Duration,
    pub(crate) retry_unknown_writes: bool,
    pub(crate) response_bytes_max: usize,
}

/// The effect of a failed attempt as derived from its error, which decides whether a retry is safe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// The attempt had no effect, and a retry may succeed.
    NotExecuted,
    /// The attempt had no effect, because the connected store is not the leader.
    NotLeader,
    /// The idempotency key has expired: neither this attempt nor a later one with that key has an effect. The
    /// outcome of earlier attempts is unknown.
    Expired,
    /// An earlier attempt was executed, but its response is lost.
    Executed,
    /// The attempt may have had an effect.
    Unknown,
    /// The attempt was rejected, and a retry would be rejected too.
    Refused,
    /// The write was rejected permanently, and the server confirms that no earlier attempt with this
    /// idempotency key was executed either.
    Settled,
}

fn classify(status: &Status) -> Verdict {
    if let Some(cause) = status.source() {
        return if is_unsent(cause) { Verdict::NotExecuted } else { Verdict::Unknown };
    }
    match status.metadata().get(OUTCOME).map(|outcome| outcome.as_encoded_bytes()) {
        Some(b"not-executed") => return Verdict::NotExecuted,
        Some(b"expired") => return Verdict::Expired,
        Some(b"executed") => return Verdict::Executed,
        Some(b"refused") => return Verdict::Settled,
        _ => {}
    }
    // Match on the messages, which are part of etcd's protocol. The status codes alone are ambiguous.
    match (status.code(), status.message()) {
        (Code::FailedPrecondition | Code::Unavailable, "etcdserver: not leader") => Verdict::NotLeader,
        (Code::Unavailable, "etcdserver: no leader") => Verdict::NotExecuted,
        (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded") => Verdict::Refused,
        (Code::ResourceExhausted, _) => Verdict::NotExecuted,
        (Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Aborted, _)
        | (Code::Unknown | Code::Internal | Code::DataLoss, _) => Verdict::Unknown,
        _ => Verdict::Refused,
    }
}

/// Returns the retry delay that the server requested, capped at `RETRY_AFTER_MAX`.
fn retry_after(status: &Status) -> Option<Duration> {
    let millis = status.metadata().get(RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    Some(Duration::from_millis(millis).min(RETRY_AFTER_MAX))
}

/// Whether a call failed because there was no connection to send it on.
pub(crate) fn is_unsent(mut cause: &(dyn std::error::Error + 'static)) -> bool {
    loop {
        if cause.is::<ConnectError>() || cause.is::<ConnectionClosed>() {
            return true;
        }
        match cause.source() {
            Some(next) => cause = next,
            None => return false,
        }
    }
}

impl Caller {
    /// Sends a call, and retries it until the deadline as long as that is safe.
    pub(crate) async fn call<M, A, S, F>(&self, kind: Kind, message: M, mut send: S) -> Result<A, CallError>
    where
        M: Clone,
        S: FnMut(Channel, Request<M>) -> F,
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let deadline = Instant::now() + self.timeout;
        let trace = Trace::new();
        let mut name = (kind != Kind::Write).then_some(IdempotencyKey::None);
        let mut renewed = false;
        let mut current = self.session.current();
        let (mut attempts, mut pause) = (0, RETRY_DELAY_MIN);
        // `latest` is the last error of an attempt that had no effect. `unknown` is that of a write attempt
        // with an unknown outcome; it is kept separately, so that later errors do not overwrite it.
        let (mut latest, mut unknown): (Option<Status>, Option<Status>) = (None, None);
        loop {
            let Some(link) = connected(&mut current, deadline).await else { break };
            let current_name = match &name {
                Some(name) => Ok(name.clone()),
                None => {
                    let made = self.names.make(|| link.channel(), self.keyspace.as_ref());
                    match timeout_at(deadline, unless_dead(&link, made)).await {
                        Ok(made) => made,
                        Err(_elapsed) => Err(lost("no response before the deadline")),
                    }
                }
            };
            let current_name = match current_name {
                Ok(made) => name.insert(made).clone(),
                // An idempotency key contains a position in the keyspace's log, and requesting that position
                // from the store failed. The write itself was not sent.
                Err(status) => {
                    latest = Some(status);
                    if !back_off(&mut current, &mut pause, deadline).await {
                        break;
                    }
                    continue;
                }
            };
            attempts += 1;
            let mut request = Request::new(message.clone());
            trace.put(&mut request);
            request.set_timeout(deadline.saturating_duration_since(Instant::now()));
            if let Some(keyspace) = &self.keyspace {
                request.metadata_mut().insert(KEYSPACE, keyspace.clone());
            }
            let named = matches!(current_name, IdempotencyKey::Given(_));
            if let IdempotencyKey::Given(name) = current_name {
                request.metadata_mut().insert(ENTRY_ID, name);
            }
            let answer = unless_dead(&link, send(link.channel(), request));
            let status = match timeout_at(deadline, answer).await {
                Ok(Ok(answer)) => {
                    link.mark_worked();
                    self.names.learn(answer.metadata());
                    return Ok(answer.into_inner());
                }
                Ok(Err(status)) => status,
                Err(_elapsed) => lost("no response before the deadline"),
            };
            tracing::debug!(%trace, attempts, code = ?status.code(), "a call has failed: {}", status.message());
            let status = trace.mark(status);
            let asked = retry_after(&status);
            // A full log stays full until it is trimmed.
            let is_full =
                kind == Kind::Deduplicated && status.metadata().get(CAUSE).is_some_and(|it| it == "quota");
            match if is_full { Verdict::Refused } else { classify(&status) } {
                Verdict::Refused if unknown.is_none() => return Err(CallError::Refused(Box::new(status))),
                // This attempt was rejected, but an earlier one has an unknown outcome and may be the cause:
                // for example, it may have created the keyspace that now "already exists". So the call's
                // outcome stays unknown.
                Verdict::Refused => break,
                Verdict::NotLeader => {
                    link.mark_not_leader();
                    latest = Some(status);
                }
                Verdict::NotExecuted => latest = Some(status),
                Verdict::Settled => return Err(CallError::Refused(Box::new(status))),
                Verdict::Executed => return Err(CallError::Executed(Box::new(status))),
                Verdict::Expired => {
                    self.names.reset_position(status.metadata());
                    if unknown.is_some() {
                        break;
                    }
                    // Nothing was executed under the old idempotency key, so a new one is safe. The first
                    // such retry is immediate, because expiry is normal for a client that has been idle.
                    (name, latest) = (None, Some(status));
                    if !std::mem::replace(&mut renewed, true) {
                        continue;
                    }
                }
                Verdict::Unknown => {
                    let again = kind != Kind::Write || (named && self.retry_unknown_writes);
                    if kind == Kind::Repeatable {
                        latest = Some(status);
                    } else {
                        unknown = Some(status);
                    }
                    if !again {
                        break;
                    }
                }
            }
            if let Some(asked) = asked {
                pause = pause.max(asked);
            }
            if !back_off(&mut current, &mut pause, deadline).await {
                break;
            }
        }
        Err(match (unknown, latest) {
            (Some(status), _) => CallError::OutcomeUnknown { attempts, status: Box::new(status) },
            (None, Some(status)) => CallError::NotExecuted { attempts, status: Box::new(status) },
            (None, None) => CallError::NotConnected {
                remotes: self.session.remotes(),
                reason: self
                    .session
                    .status()
                    .last_error
                    .unwrap_or_else(|| "no attempt has ended yet".to_owned()),
            },
        })
    }
}

/// Awaits the response `answer`, but fails as soon as the connection to the store is declared dead.
async fn unless_dead<T>(link: &Link, answer: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    tokio::select! {
        biased;
        answer = answer => answer,
        () = link.dead() => Err(lost("the connection was lost")),
    }
}

/// Backs off before the next attempt. Returns `false` if the deadline has passed.
async fn back_off(
    current: &mut watch::Receiver<Option<Arc<Link>>>,
    pause: &mut Duration,
    deadline: Instant,
) -> bool {
    // End the back-off early if the session's connection changes.
    tokio::select! {
        _ = current.changed() => {}
        () = sleep(*pause) => *pause = RETRY_DELAY_MAX.min(*pause * 2),
    }
    Instant::now() < deadline
}

/// Waits until the session is connected to a store, or the deadline has passed.
async fn connected(current: &mut watch::Receiver<Option<Arc<Link>>>, deadline: Instant) -> Option<Arc<Link>> {
    let link = timeout_at(deadline, current.wait_for(Option::is_some)).await.ok()?.ok()?;
    link.clone()
}

/// Returns a status for a client-side failure. `classify` treats it as an unknown outcome.
fn lost(what: &str) -> Status {
    Status::deadline_exceeded(what)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_requested_retry_delay_is_capped() {
        let mut status = Status::resource_exhausted("etcdserver: too many requests");
        assert_eq!(retry_after(&status), None);
        for (told, pause) in [
            ("700", Some(Duration::from_millis(700))),
            ("999999999999", Some(RETRY_AFTER_MAX)),
            ("-1", None),
            ("soon", None),
        ] {
            status.metadata_mut().insert(RETRY_AFTER, told.parse().unwrap());
            assert_eq!(retry_after(&status), pause, "{told}");
        }
    }

    #[test]
    fn errors_are_classified() {
        for (status, verdict) in [
            (Status::failed_precondition("etcdserver: not leader"), Verdict::NotLeader),
            (Status::unavailable("etcdserver: no leader"), Verdict::NotExecuted),
            (Status::resource_exhausted("etcdserver: too many requests"), Verdict::NotExecuted),
            (Status::resource_exhausted("etcdserver: mvcc: database space exceeded"), Verdict::Refused),
            // The outcome is unknown, because etcd also returns this error for writes that it has already
            // proposed.
            (Status::unavailable("etcdserver: leader changed"), Verdict::Unknown),
            (Status::unavailable("etcdserver: request timed out"), Verdict::Unknown),
            (Status::deadline_exceeded("context deadline exceeded"), Verdict::Unknown),
            (Status::invalid_argument("etcdserver: key is not provided"), Verdict::Refused),
            (
                Status::out_of_range("etcdserver: mvcc: required revision has been compacted"),
                Verdict::Refused,
            ),
            (Status::failed_precondition("etcdserver: lease already exists"), Verdict::Refused),
            (Status::from_error(Box::new(std::io::Error::other("broken pipe"))), Verdict::Unknown),
            (Status::from_error(Box::new(ConnectionClosed)), Verdict::NotExecuted),
        ] {
            assert_eq!(classify(&status), verdict, "{status:?}");
        }
        for (outcome, verdict) in [
            ("not-executed", Verdict::NotExecuted),
            ("expired", Verdict::Expired),
            ("executed", Verdict::Executed),
            ("refused", Verdict::Settled),
            ("something newer", Verdict::Unknown),
        ] {
            let mut told = Status::unavailable("anything");
            told.metadata_mut().insert(OUTCOME, outcome.parse().unwrap());
            assert_eq!(classify(&told), verdict);
        }
    }
}
