//! Sends a call to the stores that have its keyspace or log, one after another while that is safe.

use std::sync::{Arc, OnceLock};

use http::{HeaderName, HeaderValue, Request, Response};
use pontoon_http2::EncodedHead;
use pontoon_kv::internal::Authorization;
use pontoon_kv::keyspace::dialled_address;
use pontoon_kv::{CertificateUser, ClientIdentity, FastPathResponse, outcome};
use pontoon_node::Node;
use pontoon_node::internal::{ReplicaHealth, replica_health, store_health};
use pontoon_proto::metadata::{
    DIALLED, FORWARDED, KEYSPACE, SNAPSHOT_FORMAT, SNAPSHOT_FORMAT_ETCD, SNAPSHOT_FORMAT_PONTOON,
};
use pontoon_raft_core::types::StoreId;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use super::channels::{Channels, Traffic};
use super::list::ForwardedList;
use super::request::ForwardedRequest;
use super::{Shared, not_executed, response, tunnel, unary};
use crate::access::callers::{Caller, hops};
use crate::access::forwarded_grant::{renew, required_revision};
use crate::access::forwarded_identity::ForwardedIdentity;
use crate::access::private_keyspaces::Admitted;
use crate::admission::receiving::ReceivingLayer;
use crate::admission::{Account, Pools, SMALL_BYTES};
use crate::protocol::deadline::TIMEOUT;
use crate::protocol::methods::{self, Queueing, Trait};

/// The parts of a store that send calls to other stores.
#[derive(Clone, Debug)]
pub(super) struct Dispatcher {
    pub(super) node: Node,
    pub(super) channels: Channels,
    pub(super) pools: Arc<Pools>,
}

impl Dispatcher {
    /// Returns the health of the replica on `store` of the keyspace or log `name`.
    pub(super) fn health(&self, name: &str, store: StoreId) -> ReplicaHealth {
        match self.channels.registry().group_named(name) {
            Some(group) => replica_health(&self.node, group, store),
            None => ReplicaHealth { store: store_health(&self.node, store), ..ReplicaHealth::default() },
        }
    }
}

/// The destination of a forwarded request.
pub(crate) struct Upstream {
    /// The name of the keyspace or log that the request addresses.
    pub(super) name: String,
    /// The stores that can take the request, in the order in which to try them.
    pub(super) stores: Vec<StoreId>,
}

/// A call as it goes to another store.
pub(super) struct Call<'a> {
    pub(super) head: &'a Request<()>,
    /// The headers that `head` lacks, because other calls share it.
    pub(super) own_headers: &'a [(HeaderName, HeaderValue)],
    pub(super) timeout: Option<HeaderValue>,
    pub(super) request: ForwardedRequest,
}

/// Forwards a request of any kind.
pub(super) async fn forward(
    shared: Arc<Shared>,
    upstream: Upstream,
    request: Request<Body>,
) -> Response<Body> {
    let is_unary = methods::of(&request).is_unary();
    // Set no limit on the size of messages here, because the upstream store checks it.
    let (mut head, mut body) =
        ReceivingLayer::new(Arc::clone(&shared.pools), usize::MAX).wrap(request).into_parts();
    let rejected = body.watch_failure();
    let request = ForwardedRequest::new(Body::new(body), is_unary);
    let timeout = head.headers.remove(TIMEOUT);
    let head = Request::from_parts(head, ());
    upstream
        .send(
            &shared.dispatcher,
            &Call { head: &head, own_headers: &[], timeout, request },
            &upstream.encode(&head),
            Some(&rejected),
        )
        .await
        .map_or_else(Status::into_http, FastPathResponse::into_http)
}

impl Upstream {
    /// Encodes the headers with which a request goes to another store. They name its keyspace and its verified caller.
    pub(crate) fn encode<B>(&self, request: &Request<B>) -> EncodedHead {
        let (mut headers, extensions) = (request.headers().clone(), request.extensions());
        let dialled = dialled_address(&headers, extensions);
        if let Some(dialled) = dialled.and_then(|dialled| HeaderValue::from_str(&dialled).ok()) {
            headers.insert(DIALLED, dialled);
        }
        if methods::of(request).has(Trait::Snapshot) && !headers.contains_key(SNAPSHOT_FORMAT) {
            // The default format depends on whether the client sent keyspace metadata. The next store cannot tell, because this
            // store adds that metadata to every forwarded request.
            let format =
                if headers.contains_key(KEYSPACE) { SNAPSHOT_FORMAT_PONTOON } else { SNAPSHOT_FORMAT_ETCD };
            headers.insert(SNAPSHOT_FORMAT, HeaderValue::from_static(format));
        }
        if let Ok(name) = HeaderValue::from_str(&self.name) {
            headers.insert(KEYSPACE, name);
        }
        headers.insert(FORWARDED, HeaderValue::from(u16::from(hops(request.headers()).saturating_add(1))));
        let identity = ForwardedIdentity {
            user: extensions.get().map(|CertificateUser(user)| user.to_string()),
            operator: extensions.get::<Caller>().map(Into::into),
            admitted: extensions.get().map(|Admitted(name)| name.clone()),
            author: extensions.get::<ClientIdentity>().map(Into::into),
            access_revision: Authorization::of(extensions).revision(),
        };
        tunnel::encode(request.uri().path(), headers, &identity)
    }

    /// Sends a call with the headers `encoded`. A unary call that comes back because access has changed is authorized and sent again.
    /// `rejected` gets the error if this store rejects its body.
    ///
    /// # Errors
    /// The error of the last store that was tried.
    pub(super) async fn send(
        &self,
        dispatcher: &Dispatcher,
        call: &Call<'_>,
        encoded: &EncodedHead,
        rejected: Option<&OnceLock<Status>>,
    ) -> Result<FastPathResponse, Status> {
        let mut renewed = None;
        loop {
            let sent = self.try_each(dispatcher, call, renewed.as_deref().unwrap_or(encoded), rejected).await;
            // A `Lock` or `Campaign` may have joined its queue, so `resume.rs` continues it.
            let required = sent.as_ref().err().and_then(required_revision);
            let Some(revision) = required.filter(|_| !methods::of(call.head).is_long_lived()) else {
                return sent;
            };
            renew(call.head.extensions(), revision)
                .await
                .map_err(|it| outcome::mark(it, outcome::NOT_EXECUTED))?;
            renewed = Some(Box::new(self.encode(call.head).with(call.own_headers)));
        }
    }

    /// Sends a call to one store after another, while that is safe.
    pub(super) async fn try_each(
        &self,
        dispatcher: &Dispatcher,
        Call { head, timeout, request, .. }: &Call<'_>,
        encoded: &EncodedHead,
        rejected: Option<&OnceLock<Status>>,
    ) -> Result<FastPathResponse, Status> {
        let (began, is_unary, mut failure) = (Instant::now(), request.is_unary(), None);
        let (is_read, rejected) =
            (|| unary::is_read(methods::of(head), || request.bytes()), || rejected?.get().cloned());
        let health = |store| dispatcher.health(&self.name, store);
        for (tried, &store) in self.stores.iter().enumerate() {
            let (connection, slot) = match dispatcher.channels.reserve(store, Traffic::Bulk) {
                Ok(reserved) => reserved,
                Err(status) => {
                    failure = Some(status);
                    continue;
                }
            };
            let others = &self.stores[tried + 1..];
            let may_leave = is_unary && !others.is_empty();
            let reply = tokio::select! {
                biased;
                reply = connection.call(encoded, timeout.as_ref(), request.lend()) => {
                    reply.map_err(|error| (tunnel::unreachable(&error), error.is_unprocessed))
                }
                () = unary::until_outdone(&dispatcher.node, store, others, health, || !request.is_sent() || is_read()), if may_leave => {
                    Err((unary::outdone(), false))
                }
            };
            let error = match reply {
                Ok(mut reply) => {
                    if is_unary && let Some(message) = reply.take_success(SMALL_BYTES) {
                        return Ok(FastPathResponse::Message(message));
                    }
                    let account = Account::current_in(&dispatcher.pools);
                    let response = response::pass_on(reply, slot, account.response_charge(), is_unary);
                    let error = unary::transient_error(&response);
                    if let Some(outdated) =
                        error.as_ref().filter(|it| is_unary && required_revision(it).is_some())
                    {
                        request.take_back();
                        return Err(outdated.clone());
                    }
                    let is_worthwhile = || {
                        began.elapsed() < unary::RETRIED_ERROR_AGE_MAX
                            || others.iter().any(|other| health(*other).can_serve())
                    };
                    let error = error.filter(|error| {
                        may_leave && is_worthwhile() && (unary::is_not_executed(error) || is_read())
                    });
                    let Some(error) = error else {
                        let response = match methods::of(head).queueing {
                            Some(Queueing::Range) => response
                                .map(|body| Body::new(ForwardedList::new(body, account.response_charge()))),
                            _ => response,
                        };
                        return Ok(FastPathResponse::Response(Box::new(response)));
                    };
                    request.take_back();
                    error
                }
                // A store that is starting or stopping has live links, but refuses tunnels and new streams.
                Err((error, is_unprocessed)) if !request.take_back() || (is_unprocessed && is_unary) => {
                    outcome::mark(error, outcome::NOT_EXECUTED)
                }
                Err((error, _)) if is_read() => error,
                // The other store may have received the request, so the error must not say that it was not executed.
                Err((error, _)) => return Err(rejected().unwrap_or(error)),
            };
            if let Some(rejected) = rejected() {
                return Err(rejected);
            }
            failure = Some(error);
        }
        Err(failure.unwrap_or_else(|| {
            not_executed(format!("pontoon: no store of the keyspace {:?} is known yet", self.name))
        }))
    }
}
