//! Revalidates a request's authorization for as long as the request runs.
//!
//! A client may send a message long after the headers, and a watch may run for months. So authorization is
//! checked again whenever a request message is passed to its service, and whenever a long-lived call sends a
//! response frame. The check costs one pointer comparison while the registry is unchanged and the token has
//! not expired. A grant is also the call's [`Authorizer`], through which the services order it with the changes of its group.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use pontoon_common::now_ms;
use pontoon_kv::internal::Authorizer;
use pontoon_kv::keyspace::{BoundKeyspace, DialledHost, HostMeaning, with_name};
use pontoon_platform::task::in_order;
use pontoon_proto::framing::{PREFIX_BYTES, message_bytes};
use pontoon_proto::metadata::KEYSPACE;
use pontoon_raft_core::types::GroupId;
use pontoon_registry::{ClusterVersion, Registry};
use tonic::Status;
use tonic::body::Body;

use super::hosts;
use super::policy::Policy;
use crate::access::callers::token_expiry_ms;
use crate::protocol::methods;

/// The authorization of one request.
pub(crate) struct Grant {
    policy: Arc<Policy>,
    /// The request's headers, with its credentials and with the name of its keyspace.
    head: Arc<Request<()>>,
    /// The id of the group that the keyspace's name resolved to when the request was authorized. `None` if the name was unknown, or
    /// if the headers address no keyspace.
    group: Option<GroupId>,
    /// Whether a host name alias has selected the keyspace.
    is_by_alias: bool,
    confirmed: Mutex<Confirmed>,
    refusal: OnceLock<Status>,
}

/// The last successful authorization check holds while the registry is this version and the token has not
/// expired.
#[derive(Clone)]
struct Confirmed {
    /// The registry version against which the request was last authorized. It is weak, so that an idle stream
    /// does not keep an old version in memory.
    registry: Weak<Registry>,
    until_ms: Option<u64>,
    /// The access revision of that version; `None` until the cluster version is 0.5.
    revision: Option<u64>,
}

fn access_revision(registry: &Registry) -> Option<u64> {
    (registry.version() >= ClusterVersion::V0_5).then(|| registry.access().revision())
}

/// Returns whether a group exists and is not deleted.
pub(super) fn is_live(registry: &Registry, group: GroupId) -> bool {
    registry.group(group).is_some_and(|record| record.retired.is_none())
}

/// The error for a call whose keyspace or log was deleted after the call had been routed.
pub(super) fn deleted() -> Status {
    Status::unavailable("pontoon: this store does not serve the keyspace or log any more: it was deleted")
}

impl Grant {
    /// Creates the grant of a request that was authorized against `registry` or a later version of it.
    pub(crate) fn new(policy: Arc<Policy>, registry: Weak<Registry>, head: &Request<()>) -> Arc<Self> {
        let (mut head, now) = (head.clone(), policy.registry());
        // Write the keyspace's name into the saved headers, so that later checks use the same keyspace. A
        // request that names no keyspace goes to the only one that the holder of its token owns. It would
        // resolve to another keyspace once that token is revoked or changed.
        let named = with_name(head.headers(), head.extensions(), |name| {
            (HeaderValue::from_str(name).ok(), now.group_named(name).map(|group| group.id()))
        });
        let (name, group) = named.unwrap_or_default();
        let group = group.filter(|_| methods::of(&head).api.is_routed());
        let is_by_alias = matches!(head.extensions().get(), Some(HostMeaning::Keyspace(_)))
            && !head.headers().contains_key(KEYSPACE)
            && head.extensions().get::<BoundKeyspace>().is_none();
        if let Some(name) = name {
            head.headers_mut().insert(KEYSPACE, name);
        }
        let revision = registry.upgrade().and_then(|registry| access_revision(&registry));
        let confirmed = Confirmed { registry, revision, until_ms: token_expiry_ms(&now, head.headers()) };
        Arc::new(Self {
            policy,
            head: Arc::new(head),
            group,
            is_by_alias,
            confirmed: Mutex::new(confirmed),
            refusal: OnceLock::new(),
        })
    }

    /// Returns the grant of another call with the same headers. A refusal of one call then does not fail the other, which may
    /// have been executed.
    pub(crate) fn fork(&self) -> Arc<Self> {
        let confirmed = Mutex::new(self.confirmed.lock().unwrap_or_else(PoisonError::into_inner).clone());
        let (policy, head) = (Arc::clone(&self.policy), Arc::clone(&self.head));
        Arc::new(Self {
            policy,
            head,
            group: self.group,
            is_by_alias: self.is_by_alias,
            confirmed,
            refusal: OnceLock::new(),
        })
    }

    /// The reason why a recheck of the request's authorization has failed, if one has.
    fn refusal(&self) -> Option<&Status> {
        self.refusal.get()
    }

    /// Checks that the request is still authorized, and returns when its token expires. A failure is final.
    pub(super) fn check(&self) -> Result<Option<u64>, Status> {
        self.confirm().map(|confirmed| confirmed.until_ms)
    }

    fn confirm(&self) -> Result<MutexGuard<'_, Confirmed>, Status> {
        if let Some(refusal) = self.refusal() {
            return Err(refusal.clone());
        }
        let mut confirmed = self.confirmed.lock().unwrap_or_else(PoisonError::into_inner);
        let is_unchanged =
            std::ptr::eq(confirmed.registry.as_ptr(), Arc::as_ptr(&self.policy.store.registry.borrow()));
        if is_unchanged && confirmed.until_ms.is_none_or(|until_ms| now_ms() < until_ms) {
            return Ok(confirmed);
        }
        let (registry, checked_ms) = (self.policy.registry(), now_ms());
        let decision = self.check_route(&registry).and_then(|()| self.policy.confirm(&self.head));
        decision.map_err(|status| self.refusal.get_or_init(|| status).clone())?;
        // If the check passed although the token has expired, the request needs no token, because its
        // keyspace is public. So ignore an expiry in the past.
        let until_ms =
            token_expiry_ms(&registry, self.head.headers()).filter(|until_ms| *until_ms > checked_ms);
        *confirmed =
            Confirmed { registry: Arc::downgrade(&registry), until_ms, revision: access_revision(&registry) };
        Ok(confirmed)
    }

    /// The name of the keyspace that the request addresses.
    fn name(&self) -> Option<&str> {
        self.head.headers().get(KEYSPACE)?.to_str().ok()
    }

    /// Checks that the request's name and alias still lead to its keyspace. The policy looks keyspaces up by name, but the replica of a
    /// deleted one may still serve the request.
    fn check_route(&self, registry: &Registry) -> Result<(), Status> {
        let Some((group, name)) = self.group.zip(self.name()) else { return Ok(()) };
        if registry.names.get(name) != Some(&group.0) {
            return Err(deleted());
        }
        let leads_there = |DialledHost(dialled): &DialledHost| {
            hosts::keyspace(registry, dialled.host()).as_deref() == Some(name)
        };
        if self.is_by_alias && !self.head.extensions().get().is_some_and(leads_there) {
            return Err(Status::unavailable(
                "pontoon: the dialled host name no longer leads to this keyspace",
            ));
        }
        Ok(())
    }

    /// Waits until the request is no longer authorized.
    async fn revoked(self: Arc<Self>) -> Status {
        let mut changes = self.policy.changes();
        loop {
            changes.mark_unchanged();
            let until_ms = match self.check() {
                Ok(until_ms) => until_ms,
                Err(status) => return status,
            };
            let left =
                Duration::from_millis(until_ms.map_or(0, |until_ms| until_ms.saturating_sub(now_ms())));
            pontoon_platform::select! {
                Ok(()) = in_order(changes.changed()) => {}
                () = async { tokio::time::sleep(left).await }, if until_ms.is_some() => {}
                // The channel of permission changes closes only when the store shuts down, which revokes
                // nothing.
                else => std::future::pending().await,
            }
        }
    }

    /// Wraps a request body so that no message reaches the service unless the request is authorized at that moment.
    fn check_requests(self: &Arc<Self>, body: Body) -> Body {
        let unary = (!methods::of(&self.head).streams_requests()).then(Unary::default);
        Body::new(CheckedRequest { body, grant: Arc::clone(self), unary })
    }

    /// Wraps a response body so that it ends when the request is no longer authorized.
    pub(crate) fn check_responses(self: Arc<Self>, body: Body) -> Body {
        Body::new(CheckedResponse { body, revoked: Some(Box::pin(Arc::clone(&self).revoked())), grant: self })
    }
}

impl Authorizer for Grant {
    fn check(&self, group: GroupId) -> Result<Option<u64>, Status> {
        let revision = self.confirm()?.revision;
        let is_meant = self
            .group
            .map_or_else(|| is_live(&self.policy.store.registry.borrow(), group), |own| own == group);
        if is_meant { Ok(revision) } else { Err(deleted()) }
    }

    fn revision(&self) -> u64 {
        // A failed check leaves the revision of the last successful one.
        drop(self.confirm());
        self.confirmed.lock().unwrap_or_else(PoisonError::into_inner).revision.unwrap_or(0)
    }

    fn catch_up(&self, revision: u64) -> BoxFuture<'_, Result<(), Status>> {
        Box::pin(async move {
            self.policy.freshness.reach(revision).await?;
            self.confirm().map(drop)
        })
    }
}

/// Serves a request by `serve`, and ends it once `grant` no longer holds.
///
/// # Errors
/// The request has lost its authorization.
pub(crate) fn enforce<F: Future<Output = Response<Body>>, S: FnOnce(Request<Body>) -> F>(
    grant: Option<Arc<Grant>>,
    request: Request<Body>,
    serve: S,
) -> impl Future<Output = Result<Response<Body>, Status>> + use<F, S> {
    let is_long_lived = methods::of(&request).is_long_lived();
    let served = serve(match &grant {
        Some(grant) => request.map(|body| grant.check_requests(body)),
        None => request,
    });
    async move {
        let Some(grant) = grant else { return Ok(served.await) };
        let response = tokio::select! {
            biased;
            response = served => response,
            refusal = async { Box::pin(Arc::clone(&grant).revoked()).await }, if is_long_lived => return Err(refusal),
        };
        match grant.refusal() {
            Some(refusal) => Err(refusal.clone()),
            None if is_long_lived => Ok(response.map(|body| grant.check_responses(body))),
            None => Ok(response),
        }
    }
}

/// A request body that passes a message to the service only while the request is authorized. See
/// [`Grant::check_requests`].
struct CheckedRequest {
    body: Body,
    grant: Arc<Grant>,
    /// The progress of the request's single message; `None` if the client streams its requests.
    unary: Option<Unary>,
}

/// The progress of receiving a unary request, which has a single message.
///
/// A service executes that message when the body ends, and tonic cannot tell a reset stream from one that has
/// ended. So the end of the message is held back until the body has ended and the authorization check has
/// passed. A refused message is then never complete, here or on a store that it is forwarded to.
#[derive(Default)]
struct Unary {
    prefix: [u8; PREFIX_BYTES],
    /// The bytes of the request message that have arrived so far, including its gRPC prefix.
    seen: usize,
    /// The last bytes of the request message, held back from the service until the body has ended and is
    /// authorized. Bytes after the message are discarded.
    held: Option<Bytes>,
    has_ended: bool,
}

impl Unary {
    /// Counts the bytes of a body frame. If the request message ends in that frame, returns the offset of its
    /// end.
    fn end_in(&mut self, mut data: &[u8]) -> Option<usize> {
        let before = self.seen;
        while self.seen < PREFIX_BYTES && data.has_remaining() {
            self.prefix[self.seen] = data.get_u8();
            self.seen += 1;
        }
        let end = message_bytes(self.prefix.get(..self.seen.min(PREFIX_BYTES))?)?;
        self.seen += data.len();
        (self.seen >= end).then(|| end - before)
    }
}

impl http_body::Body for CheckedRequest {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { body, grant, unary } = self.get_mut();
        // Fail the request body with INVALID_ARGUMENT, which the inner layers pass through. They turn most
        // other codes into CANCELLED, which tonic treats as a normal end of the stream. The client does not
        // see this code: it receives the original error from `Grant::refusal`.
        let check = || grant.check().map_err(|refusal| Status::invalid_argument(refusal.message()));
        let Some(unary) = unary else {
            let frame = ready!(Pin::new(body).poll_frame(cx));
            check()?;
            return Poll::Ready(frame);
        };
        while !unary.has_ended {
            let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(cx) else {
                // Holding back the last byte is enough to keep the message incomplete. Pass the rest to the
                // inner layers, which charge it to the store's memory limit.
                let rest = unary
                    .held
                    .as_mut()
                    .filter(|held| held.len() > 1)
                    .map(|held| held.split_to(held.len() - 1));
                return rest.map_or(Poll::Pending, |rest| Poll::Ready(Some(Ok(Frame::data(rest)))));
            };
            match frame.transpose()?.map(Frame::into_data) {
                Some(Ok(mut data)) if unary.held.is_none() => match unary.end_in(&data) {
                    Some(end) => unary.held = Some(data.split_to(end)),
                    None => return Poll::Ready(Some(Ok(Frame::data(data)))),
                },
                Some(_) => {}
                None => {
                    check()?;
                    unary.has_ended = true;
                }
            }
        }
        Poll::Ready(unary.held.take().map(|held| Ok(Frame::data(held))))
    }

    fn is_end_stream(&self) -> bool {
        match &self.unary {
            Some(unary) => unary.has_ended,
            None => self.body.is_end_stream(),
        }
    }
}

/// A response body that ends when its request is no longer authorized. See [`Grant::check_responses`].
struct CheckedResponse {
    body: Body,
    grant: Arc<Grant>,
    /// Resolves when the request loses its authorization, which ends even an idle stream. `None` once the
    /// stream has ended.
    revoked: Option<BoxFuture<'static, Status>>,
}

impl http_body::Body for CheckedResponse {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let Some(revoked) = &mut this.revoked else { return Poll::Ready(None) };
        let refusal = match Pin::new(&mut this.body).poll_frame(cx) {
            Poll::Pending => ready!(revoked.as_mut().poll(cx)),
            Poll::Ready(frame) => match this.grant.check() {
                Err(refusal) => refusal,
                Ok(_) => {
                    if !matches!(&frame, Some(Ok(frame)) if frame.is_data()) {
                        this.revoked = None;
                    }
                    return Poll::Ready(frame);
                }
            },
        };
        // Dropping the body cancels the call, as a client disconnect would.
        (this.revoked, this.body) = (None, Body::default());
        Poll::Ready(Some(trailers(&refusal)))
    }

    fn is_end_stream(&self) -> bool {
        self.revoked.is_none() || self.body.is_end_stream()
    }
}

/// The frame that ends a response with this status.
pub(crate) fn trailers(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_message_is_found_in_frames_of_any_size() {
        for length in [0_u8, 1, 9] {
            let mut wire = vec![0, 0, 0, 0, length];
            wire.resize(PREFIX_BYTES + usize::from(length) + 7, 0xff);
            for size in 1..=wire.len() {
                let mut unary = Unary::default();
                let mut frames = wire.chunks(size).enumerate();
                let end = frames.find_map(|(n, frame)| Some(n * size + unary.end_in(frame)?));
                assert_eq!(end, Some(PREFIX_BYTES + usize::from(length)), "frames of {size}");
            }
        }
    }
}
