//! Continues a long-lived call at another replica, on the same stream of its client.
//!
//! Many clients never resume a watch or a keep-alive stream, and none repeats a `Lock`. So the store that a client has called makes
//! one *attempt* after another, at its own replica or at another store. An attempt is replaced when it fails with UNAVAILABLE, as
//! it does when its replica has moved, and when its replica is [worse](ReplicaHealth::is_worse_than) than another. The client
//! gets the error only if no other replica is left, or if two replicas find no leader.
//!
//! | file | job |
//! |---|---|
//! | `resume/detour.rs` | ends an attempt that has gone through a store without a replica |
//! | `resume/failures.rs` | chooses among the replicas by the call's recent failures |
//! | `resume/framing.rs` | holds back incomplete messages |
//! | `resume/progress.rs`, `resume/watch.rs` | follow a call's messages, and build the requests that continue it |
//! | `resume/replay.rs` | completes a watch response that an attempt has begun |
//! | `resume/requests.rs` | lends the client's requests to the current attempt |
//! | `resume/metadata.rs` | tells another store which attempt it serves |

mod detour;
mod failures;
mod framing;
mod metadata;
mod progress;
mod replay;
mod requests;
mod watch;

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _};
use http::{Extensions, Request, Response};
use http_body::{Body as _, Frame};
use pontoon_kv::internal::{KeptKeys, Resumable};
use pontoon_kv::keyspace::{Directory as _, FoundKeyspace, with_name};
use pontoon_kv::{Keyspace, outcome};
use pontoon_node::internal::{Condition, ReplicaHealth, health_changes, is_alert};
use pontoon_platform::task::in_order;
use pontoon_proto::FailureCause;
use pontoon_raft_core::types::{GroupId, StoreId};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::util::BoxCloneService;

pub(super) use self::detour::while_serving;
use self::failures::Failures;
use self::framing::Framer;
pub(super) use self::metadata::origin;
use self::progress::{KeepAlives, Observation, Progress, Wait};
use self::replay::Replay;
use self::requests::Requests;
use self::watch::{Watches, encode_create};
use super::unary::{is_transient, outdone};
use super::upstream::{Upstream, forward};
use super::{OPEN_TIMEOUT, POLL_INTERVAL, Route, Shared, not_open};
use crate::access::callers::hops;
use crate::access::forwarded_grant::{renew, required_revision};
use crate::access::grant::trailers;
use crate::admission::{self, Account};
use crate::protocol::methods::{self, Resume};

/// A response up to this size is passed on only when it is complete. A larger one is passed on as it arrives.
const HELD_BYTES_MAX: usize = 256 << 10;
/// A call ends if two attempts within this time find no leader or time out, because the keyspace then has no quorum.
const STALL_MEMORY: Duration = Duration::from_secs(30);
/// A `Lock` or `Campaign` has no response while it waits. An attempt that has lasted this long counts as having been served.
const SERVED_WAIT_MIN: Duration = Duration::from_secs(1);
/// The interval at which an attempt that should leave its replica, but cannot yet, tries again.
const LEAVE_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The services of this store's replicas.
pub(super) type Local = BoxCloneService<Request<Body>, Response<Body>, Infallible>;

/// Returns how this store must resume a call that comes from a client. If another store resumes the call, this adds [`Resumable`] to
/// the request.
pub(super) fn prepare<B>(request: &mut Request<B>) -> Option<Resume> {
    let kind = methods::of(request).resumption?;
    metadata::read(request);
    (hops(request.headers()) == 0).then_some(kind)
}

impl Resume {
    /// Begins to follow the call whose request has these extensions.
    fn progress(self, extensions: &mut Extensions) -> Box<dyn Progress> {
        match self {
            Self::Watch => Box::new(Watches::new(extensions.get_or_insert_default::<KeptKeys>().clone())),
            Self::KeepAlive => Box::<KeepAlives>::default(),
            Self::Wait => Box::<Wait>::default(),
            Self::Observe => Box::<Observation>::default(),
        }
    }
}

/// A replica that can serve an attempt.
#[derive(Clone, Debug)]
enum Target {
    /// A replica that is opened again on this store is another target.
    Local(Weak<Keyspace>),
    Remote(StoreId),
}

impl PartialEq for Target {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Local(one), Self::Local(other)) => one.ptr_eq(other),
            (Self::Remote(one), Self::Remote(other)) => one == other,
            _ => false,
        }
    }
}

struct Call {
    shared: Arc<Shared>,
    local: Local,
    kind: Resume,
    head: Request<()>,
    account: Arc<Account>,
    name: String,
    /// The keyspace's id. Its name may be given to another one.
    group: Option<GroupId>,
    requests: Requests,
    resumable: Resumable,
    began: Instant,
    /// The replica of the current attempt.
    target: Option<Target>,
    failures: Failures<Target>,
    stalled_at: Option<Instant>,
    health: tokio::sync::watch::Receiver<()>,
    responses: Framer,
    /// Present if the current attempt only completes a response.
    replay: Option<Box<Replay>>,
}

/// Serves a call, with as many attempts as it needs.
pub(super) async fn serve(
    shared: Arc<Shared>,
    local: Local,
    kind: Resume,
    request: Request<Body>,
) -> Response<Body> {
    let (mut head, body) = shared.receiving.wrap(request).into_parts();
    let requests = Requests::new(Body::new(body), kind.progress(&mut head.extensions));
    let name = with_name(&head.headers, &head.extensions, str::to_owned).unwrap_or_default();
    let random = || pontoon_platform::random::bytes().map_or(0, |bytes| i64::from_le_bytes(bytes) & i64::MAX);
    let mut call = Box::new(Call {
        local,
        kind,
        head: Request::from_parts(head, ()),
        account: Account::current_in(&shared.pools),
        group: shared.group_named(&name),
        name,
        requests,
        resumable: Resumable {
            lease: if kind == Resume::Wait { random() } else { 0 },
            ..Resumable::default()
        },
        began: Instant::now(),
        target: None,
        failures: Failures::new(),
        stalled_at: None,
        health: health_changes(&shared.store.node, shared.store.node.store()),
        responses: Framer::default(),
        replay: None,
        shared,
    });
    let response = match call.open(None).await {
        Ok(response) => response,
        Err(status) => return status.into_http(),
    };
    response.map(|body| {
        let frames = stream::unfold(Some((call, body)), |open| async move {
            let (mut call, mut body) = open?;
            let frame = call.next_frame(&mut body).await?;
            let is_data = frame.as_ref().is_ok_and(Frame::is_data);
            Some((frame, is_data.then_some((call, body))))
        });
        Body::new(Frames(frames.fuse().boxed()))
    })
}

impl Call {
    /// Returns the keyspace's replicas that can take an attempt now, best first.
    fn targets(&self) -> Vec<Target> {
        let (shared, connection) = (&self.shared, self.account.ordinal());
        let local = |keyspace| Target::Local(Arc::downgrade(&keyspace));
        match shared.route(&self.head, || connection) {
            Route::Local(Some(FoundKeyspace(keyspace))) | Route::Unreported(FoundKeyspace(keyspace)) => {
                // If the local replica has found no leader, another one may have.
                let others = self.stalled_at.map(|_| shared.ranked(&self.head, &self.name, connection));
                let others = others.into_iter().flatten().filter(|it| it.health.can_serve());
                [local(keyspace)].into_iter().chain(others.map(|it| Target::Remote(it.store))).collect()
            }
            Route::Remote(upstream) => {
                let own = shared.store.directory.find(&self.name).map(local);
                upstream.stores.into_iter().map(Target::Remote).chain(own).collect()
            }
            _ => Vec::new(),
        }
    }

    fn store_of(&self, target: &Target) -> StoreId {
        if let Target::Remote(store) = target { *store } else { self.shared.store.node.store() }
    }

    fn health_of(&self, target: &Target) -> ReplicaHealth {
        self.shared.dispatcher.health(&self.name, self.store_of(target))
    }

    /// Returns the replica for the next attempt of a call that has had none since `interrupted`. Waits while the keyspace's only
    /// replica is being opened.
    async fn next_target(&mut self, interrupted: Instant) -> Option<Target> {
        let began = Instant::now();
        while self.shared.group_named(&self.name) == self.group && began.elapsed() < OPEN_TIMEOUT {
            let targets = self.targets();
            if !targets.is_empty() {
                return self.failures.best(&targets, interrupted).cloned();
            }
            self.shared.ask_for(&self.name);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        None
    }

    fn can_resume(&self) -> bool {
        self.requests.can_resume(self.responses.is_within_message())
    }

    /// Returns `None` if no replica is better off than that of the current attempt. Otherwise returns whether the next attempt
    /// would go to one that is.
    fn has_better_target(&self) -> Option<bool> {
        let is_in_doubt =
            |target: &&Target| matches!(target, Target::Remote(_)) || is_alert(&self.shared.store.node);
        let health = self.health_of(self.target.as_ref().filter(is_in_doubt)?);
        if health.can_serve() && !health.store.has_hanging_disk() {
            return None;
        }
        let (targets, is_better) = (self.targets(), |it: &Target| health.is_worse_than(&self.health_of(it)));
        let next = targets.iter().find(|target| self.failures.is_untried(target));
        targets.iter().any(is_better).then(|| next.is_some_and(is_better))
    }

    /// Completes when the attempt should leave its replica for a healthier one.
    async fn until_outdone(&mut self) {
        while in_order(self.health.changed()).await.is_ok() {
            let Some(is_next) = self.has_better_target() else { continue };
            if is_next && self.can_resume() {
                return;
            }
            self.health.mark_changed();
            // Boxed, so that an idle stream is small.
            Box::pin(tokio::time::sleep(LEAVE_RETRY_INTERVAL)).await;
        }
        std::future::pending::<()>().await;
    }

    /// Ends an attempt that [`Self::until_outdone`] has given up. Its replica has not failed, so the call may return to it.
    fn leave(&mut self) -> bool {
        self.requests.end_attempt();
        self.target = None;
        self.can_resume()
    }

    /// Records the failure of the current attempt. Returns whether another one may succeed.
    fn fail(&mut self, status: &Status) -> bool {
        self.requests.end_attempt();
        let Some(target) = self.target.take() else { return false };
        // The replica has not failed: it only asks for a newer authorization.
        if required_revision(status).is_some() {
            return self.can_resume();
        }
        // A replica that is being removed finds no leader either.
        let is_stall =
            matches!(FailureCause::of(status), Some(FailureCause::NoLeader | FailureCause::Timeout))
                && self.targets().contains(&target);
        let has_no_quorum =
            is_stall && self.stalled_at.replace(Instant::now()).is_some_and(|at| at.elapsed() < STALL_MEMORY);
        // An election can take longer than a keep-alive waits for it, and no other replica stands in for a local one.
        let awaits_election = self.kind == Resume::KeepAlive
            && matches!(
                (&target, FailureCause::of(status)),
                (Target::Local(_), Some(FailureCause::NoLeader))
            )
            && self.health_of(&target).condition < Condition::CutOff;
        if !(is_stall && awaits_election) {
            self.failures.record(target);
        }
        !has_no_quorum && self.can_resume()
    }

    fn attempt(&mut self, target: Target) -> BoxFuture<'static, Response<Body>> {
        self.health = health_changes(&self.shared.store.node, self.store_of(&target));
        // The best replica may be one that the call avoids for now.
        self.health.mark_changed();
        self.replay = self.requests.replay();
        let (body, position) = match &self.replay {
            Some(replay) => (Frames::once(Ok(Frame::data(encode_create(replay.create.clone())))), Some(1)),
            None => self.requests.begin_attempt(),
        };
        self.resumable.position = position;
        self.resumable.age_seconds = position.map_or(0, |_| self.began.elapsed().as_secs() + 1);
        let mut request = self.head.clone().map(|()| body);
        let (shared, local, name) = (Arc::clone(&self.shared), self.local.clone(), self.name.clone());
        let response = match self.target.insert(target) {
            Target::Local(keyspace) => {
                request.extensions_mut().insert(self.resumable);
                let found = keyspace.upgrade().map(FoundKeyspace);
                async move {
                    let Some(found) = found else { return not_open(&name).into_http() };
                    shared.serve_here(Some(found), local, request).await
                }
                .boxed()
            }
            Target::Remote(store) => {
                metadata::write(self.resumable, &mut request);
                metadata::write_origin(shared.store.node.store(), &mut request);
                forward(shared, Upstream { name, stores: vec![*store] }, request).boxed()
            }
        };
        admission::scope(Arc::clone(&self.account), response).boxed()
    }

    /// Makes attempts until one has begun its response. `failure` has ended the previous one.
    async fn open(&mut self, mut failure: Option<Status>) -> Result<Response<Body>, Status> {
        // Cancelling a `Lock` gives up its place in the queue, so an attempt that is still running is cancelled last.
        let mut _abandoned = None;
        let mut interrupted = Instant::now();
        while let Some(target) = self.next_target(interrupted).await {
            if let Some(revision) = failure.as_ref().and_then(required_revision) {
                renew(self.head.extensions(), revision).await?;
            }
            let (mut attempt, began) = (self.attempt(target), Instant::now());
            let response = tokio::select! {
                biased;
                response = &mut attempt => Some(response),
                () = self.until_outdone() => None,
            };
            let status = match response {
                Some(response) => match Status::from_header_map(response.headers()) {
                    Some(status) if status.code() != Code::Ok => status,
                    _ => return Ok(response),
                },
                None => {
                    _abandoned = Some(attempt);
                    (failure, interrupted) = (Some(outdone()), Instant::now());
                    if self.leave() {
                        continue;
                    }
                    break;
                }
            };
            // A store that is overloaded, or has not opened the keyspace, does not end a call that another one has admitted.
            let is_refusal =
                failure.is_some() && matches!(status.code(), Code::ResourceExhausted | Code::NotFound);
            if !is_transient(&status) && !is_refusal {
                return Err(self.with_outcome(status));
            }
            if self.kind == Resume::Wait && began.elapsed() >= SERVED_WAIT_MIN {
                interrupted = Instant::now();
            }
            let goes_on = self.fail(&status);
            failure = if is_refusal { failure } else { Some(status) };
            if !goes_on {
                break;
            }
        }
        Err(self.with_outcome(failure.unwrap_or_else(|| not_open(&self.name))))
    }

    /// Removes the claim that the call had no effect, if that holds only for its last attempt.
    fn with_outcome(&self, mut status: Status) -> Status {
        if self.resumable.position.is_some() {
            status.metadata_mut().remove(outcome::METADATA);
        }
        status
    }

    /// Passes a chunk of the response on. Returns an error if it shows that the attempt has failed.
    fn respond(&mut self, chunk: Bytes) -> Option<Status> {
        if self.kind == Resume::KeepAlive {
            // Only a leader renews a lease.
            self.stalled_at = None;
        }
        // The limit on a request's size bounds the responses of the other calls.
        let held_bytes_max = if self.kind == Resume::Watch { HELD_BYTES_MAX } else { usize::MAX };
        (!self.requests.respond(&mut self.responses, chunk, held_bytes_max)).then(refused)
    }

    /// Returns the next frame for the client. `body` is the response of the current attempt.
    async fn next_frame(&mut self, body: &mut Body) -> Option<Result<Frame<Bytes>, Status>> {
        let (mut failure, mut is_outdone) = (None, false);
        loop {
            if let Some(chunk) = self.responses.output.pop_front() {
                if let Some(status) = failure {
                    *body = Frames::once(Err(status));
                }
                return Some(Ok(Frame::data(chunk)));
            }
            let is_replayed = self.replay.take_if(|replay| replay.is_complete()).is_some();
            if let Some(status) = if is_replayed { Some(refused()) } else { failure.take() } {
                *body = Body::empty();
                self.responses.take_held();
                let goes_on = match std::mem::take(&mut is_outdone) {
                    true => self.leave(),
                    false => is_replayed || (is_transient(&status) && self.fail(&status)),
                };
                if !goes_on {
                    return Some(trailers(&status));
                }
                // Boxed, so that an idle stream is small.
                match Box::pin(self.open(Some(status))).await {
                    Ok(response) => *body = response.into_body(),
                    Err(status) => return Some(trailers(&status)),
                }
            }
            let frame = tokio::select! {
                biased;
                frame = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)) => frame?,
                () = self.until_outdone() => {
                    is_outdone = true;
                    Err(outdone())
                }
            };
            failure = match frame.map(Frame::into_data) {
                Ok(Ok(chunk)) => match self.replay.as_mut().map(|replay| replay.push(chunk.clone())) {
                    None => self.respond(chunk),
                    Some(Some(chunks)) => chunks.into_iter().find_map(|chunk| self.respond(chunk)),
                    Some(None) => return Some(trailers(&refused())),
                },
                Ok(Err(frame)) => {
                    match frame.trailers_ref().and_then(Status::from_header_map).filter(is_transient) {
                        Some(status) => Some(status),
                        None => return Some(Ok(frame)),
                    }
                }
                Err(status) => Some(status),
            };
        }
    }
}

fn refused() -> Status {
    Status::unavailable(
        "pontoon: the stream's replica is gone, and no other one accepts its watchers; watch again",
    )
}

struct Frames(BoxStream<'static, Result<Frame<Bytes>, Status>>);

impl Frames {
    fn once(frame: Result<Frame<Bytes>, Status>) -> Body {
        Body::new(Self(stream::iter([frame]).boxed()))
    }
}

impl http_body::Body for Frames {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.0.poll_next_unpin(cx)
    }
}
