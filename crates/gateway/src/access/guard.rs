//! The tower layer that authorizes requests on the client listeners. `access/policy.rs` makes the decision.
//! This file waits until the registry is recent enough for it, and routes each request through the
//! per-message checks and the audit log.
//!
//! A restarted store has the registry of its last checkpoint, and a joining store has the cluster's initial
//! registry. Either may lack operators and private keyspaces, so the first requests wait for a read barrier.
//! So does a call with an unknown token, because the token may be new.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Once, OnceLock, PoisonError, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use pontoon_kv::keyspace::{HiddenKeyspace, names_one, with_name};
use pontoon_kv::outcome;
use pontoon_node::Node;
use pontoon_node::meta::{META_GROUP, Registry};
use pontoon_proto::keyspace::PATH_PREFIX;
use pontoon_proto::metadata::OPERATOR;
use pontoon_raft_core::types::GroupId;
use pontoon_tls::{ConnectionInfo, ServerTls};
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

use crate::access::audit::{self, Audited, Auditor, Record};
use crate::access::authors;
use crate::access::callers::{Caller, bad_token, remove_tokens, token};
use crate::access::certificates;
use crate::access::changes::{Changes, remote, set_caller};
use crate::access::forwarded_identity::IdentitySigner;
use crate::access::grant::Grant;
use crate::access::policy::{LOGIN, Policy, Refusal};
use crate::access::private_keyspaces::EnteredByRole;
use crate::access::recheck::is_long_lived;
use crate::access::rights::{METRICS, MinRole, Owners, Right};
use crate::access::trust::RegistryTrust;
use crate::admission::receiving::ReceivingLayer;
use crate::forward::lookup::KeyspaceLookup;

/// How long requests wait for the local copy of the registry to catch up after startup. It is enough for the
/// registry's replica to open, provided that there is a quorum.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An operator's calls of one kind to one keyspace get one audit record per store in this interval.
const ACCESS_INTERVAL: Duration = Duration::from_secs(600);
/// The maximum number of operators' keyspace accesses that are remembered to deduplicate audit records. When
/// it is reached, all are forgotten, which only causes more audit records.
const ACCESSES_MAX: usize = 100_000;

/// The tower layer that authorizes requests on a store's client listeners.
#[derive(Clone, Debug)]
pub(crate) struct GuardLayer {
    shared: Arc<Shared>,
    has_admin: bool,
    changes: Option<Arc<Changes>>,
}

#[derive(Debug)]
struct Shared {
    node: Node,
    policy: Arc<Policy>,
    lookups: KeyspaceLookup,
    /// The local registry has caught up at least once since this store started.
    is_current: AtomicBool,
    /// A channel that mirrors `is_current`, for tasks that wait for the local registry to catch up.
    current: watch::Sender<bool>,
    /// Starts the task that sets `is_current`.
    catch_up_task: Once,
    /// The time at which the first request began to wait for the local registry to catch up.
    first_wait: OnceLock<Instant>,
    /// When each operator's access to a keyspace was last recorded in the audit log.
    accesses: Mutex<HashMap<Access, Instant>>,
}

/// The deduplication key of an audited access: operator, keyspace and gRPC path.
type Access = (Arc<str>, String, String);

impl GuardLayer {
    pub(crate) fn new(node: Node, registry: watch::Receiver<Arc<Registry>>, signer: IdentitySigner) -> Self {
        let lookups = KeyspaceLookup::new(node.clone(), registry.clone());
        let shared = Shared {
            node,
            policy: Arc::new(Policy::new(registry, signer)),
            lookups,
            is_current: AtomicBool::new(false),
            current: watch::Sender::new(false),
            catch_up_task: Once::new(),
            first_wait: OnceLock::new(),
            accesses: Mutex::default(),
        };
        let shared = Arc::new(shared);
        // Catch up now, because the registry may have lost its quorum by the time of the first request.
        if tokio::runtime::Handle::try_current().is_ok() {
            shared.start_catching_up();
        }
        Self { shared, has_admin: true, changes: None }
    }

    /// Makes a TLS listener also trust the client certificates and CAs that keyspaces accept.
    pub(crate) fn trusting_keyspaces(self, listener: Option<&ServerTls>) -> Self {
        if let Some(listener) = listener {
            listener.trust_keyspaces(Arc::new(RegistryTrust(Arc::clone(&self.shared.policy))));
        }
        self
    }

    /// Reports changes to the cluster, and operators' access to keyspaces, to `auditor`. Audited requests are
    /// read within the memory limit of `receiving`.
    pub(crate) fn audited_by(self, auditor: Arc<dyn Auditor>, receiving: ReceivingLayer) -> Self {
        let changes = Changes::new(Arc::clone(&self.shared.policy), auditor, receiving);
        Self { changes: Some(Arc::new(changes)), ..self }
    }

    /// Returns whether a KV call may take the fast path. If the cluster has operators, the keyspace must be
    /// public, and the call must have no token or client certificate, which could select another keyspace.
    /// The result holds only now: a message that arrives later needs another check.
    pub(crate) fn passes<B>(&self, request: &Request<B>, keyspace: GroupId) -> bool {
        let registry = self.shared.policy.registry.borrow();
        let has_certificate = || {
            let connection = request.extensions().get::<ConnectionInfo>();
            connection.is_some_and(|connection| connection.certificate.is_some())
        };
        self.shared.is_current.load(Ordering::Relaxed)
            && crate::access::hosts::is_current(request, &registry)
            && certificates::check(&registry, request).is_ok()
            && (registry.operators.by_name.is_empty()
                || !registry.is_closed(keyspace) && token(request.headers()).is_none() && !has_certificate())
    }

    /// Returns this layer for one listener. `has_admin` is whether that listener serves the admin API.
    pub(crate) fn at(self, has_admin: bool) -> Self {
        Self { has_admin, ..self }
    }
}

impl<S> Layer<S> for GuardLayer {
    type Service = Guard<S>;
    fn layer(&self, inner: S) -> Guard<S> {
        Guard { inner, layer: self.clone() }
    }
}

/// See [`GuardLayer`].
#[derive(Clone, Debug)]
pub(crate) struct Guard<S> {
    inner: S,
    layer: GuardLayer,
}

impl Shared {
    /// Returns whether a call that needs `right` must wait for the local registry to catch up. It must if it
    /// changes the registry while the local copy shows no admin and may be stale: the cluster may require a
    /// login by now.
    fn may_lack_operators(&self, right: Right) -> bool {
        let requires_login = self.policy.registry.borrow().operators.ask_for_login();
        !requires_login
            && right.min_role >= MinRole::OperatorWithQuorum
            && !self.is_current.load(Ordering::Relaxed)
    }

    /// Waits for a read barrier on the registry, after which all operators are known locally.
    async fn catch_up(&self) -> Result<(), Status> {
        let started = Instant::now();
        let mut barrier = self.node.read_barrier(META_GROUP).await;
        while barrier.is_err() && started.elapsed() < CATCH_UP_TIMEOUT {
            tokio::time::sleep(POLL_INTERVAL).await;
            barrier = self.node.read_barrier(META_GROUP).await;
        }
        match barrier {
            Ok(_) => {
                self.set_current();
                Ok(())
            }
            Err(error) => Err(outcome::mark(
                Status::unavailable(format!(
                    "cannot read the registry (group meta) to authorize this call: {error}; try again"
                )),
                outcome::NOT_EXECUTED,
            )),
        }
    }

    fn start_catching_up(self: &Arc<Self>) {
        self.catch_up_task.call_once(|| drop(tokio::spawn(retry_catch_up(Arc::downgrade(self)))));
    }

    fn set_current(&self) {
        self.is_current.store(true, Ordering::Relaxed);
        self.current.send_replace(true);
    }

    /// Returns whether a request for `path` must wait because the local registry has not caught up since
    /// startup.
    fn is_behind(&self, path: &str) -> bool {
        !self.is_current.load(Ordering::Relaxed) && (is_for_keyspace(path) || path == METRICS)
    }

    /// Waits until the local registry has caught up, for at most a few seconds from the first waiting
    /// request. After that timeout (the meta group has no quorum), a request for a keyspace is rejected if
    /// the local registry has operators, because one of them could have made the keyspace private.
    async fn become_current(self: Arc<Self>, is_for_keyspace: bool) -> Result<(), Status> {
        self.start_catching_up();
        let started = *self.first_wait.get_or_init(Instant::now);
        let mut current = self.current.subscribe();
        let left = CATCH_UP_TIMEOUT.saturating_sub(started.elapsed());
        let is_current =
            tokio::time::timeout(left, current.wait_for(|is| *is)).await.is_ok_and(|is| is.is_ok());
        if is_current || !is_for_keyspace || self.policy.registry.borrow().operators.by_name.is_empty() {
            return Ok(());
        }
        let status = Status::unavailable(
            "pontoon: this store has just started, and cannot check access to the keyspace because the registry (group \
             meta) has no quorum; try again",
        );
        Err(outcome::mark(status, outcome::NOT_EXECUTED))
    }

    /// Authorizes the headers of a call that needs a role. `has_admin` is whether this listener serves the
    /// admin API.
    async fn admit(&self, head: &Request<()>, right: Right, has_admin: bool) -> Result<Caller, Status> {
        let policy = &self.policy;
        if !has_admin && head.uri().path() != METRICS {
            if head.headers().contains_key(OPERATOR) && policy.signer.lacks_secret() {
                policy.signer.clone().wait_for_secret().await;
            }
            if !policy.comes_from_store(head) {
                return Err(wrong_listener());
            }
        }
        if self.may_lack_operators(right) {
            self.catch_up().await?;
        }
        match policy.admit(head, right) {
            Err(Refusal::BadToken) => {
                self.lookups.catch_up().await?;
                Ok(policy.admit(head, right)?)
            }
            decided => Ok(decided?),
        }
    }

    /// Authorizes the headers of a request for a keyspace.
    async fn enter(&self, head: &mut Request<()>) -> Result<(), Status> {
        if self.policy.enter(head).is_ok() {
            return Ok(());
        }
        // The token is unknown, but may be new, so catch up with the registry and check again. Without a
        // quorum, use the local registry as it is.
        let _ = self.lookups.catch_up().await;
        let is_unknown = self.policy.enter(head).is_err();
        // Reject an unknown token if the request names no keyspace, because the token may have been meant to
        // select one. Falling back to the keyspace `default` would put the caller's data where other clients
        // can read it.
        if is_unknown && !names_one(head.headers(), head.extensions()) && head.uri().path() != LOGIN {
            return Err(bad_token());
        }
        Ok(())
    }

    /// Returns a new audit record of an operator's access to a tenant's keyspace; `None` if the same access
    /// was recorded recently.
    fn access_record(&self, head: &Request<()>, caller: &Caller) -> Option<Record> {
        let keyspace = with_name(head.headers(), head.extensions(), str::to_owned).ok()?;
        let key = (Arc::clone(&caller.name), keyspace.clone(), head.uri().path().to_owned());
        let mut accesses = self.accesses.lock().unwrap_or_else(PoisonError::into_inner);
        if accesses.get(&key).is_some_and(|at| at.elapsed() < ACCESS_INTERVAL) {
            return None;
        }
        if accesses.len() >= ACCESSES_MAX {
            accesses.clear();
        }
        accesses.insert(key, Instant::now());
        let audited = Audited::new(Some(caller.clone()), remote(head), head.uri().path(), Bytes::new());
        Some(Record { keyspace: Some(keyspace), ..Record::from(audited) })
    }
}

/// Retries the read barrier until the registry is current.
async fn retry_catch_up(shared: Weak<Shared>) {
    while let Some(shared) = shared.upgrade() {
        if shared.node.read_barrier(META_GROUP).await.is_ok() {
            return shared.set_current();
        }
        drop(shared);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether a call addresses a keyspace, as etcd's services and their extensions do.
fn is_for_keyspace(path: &str) -> bool {
    path.starts_with("/etcdserverpb.") || path.starts_with("/v3") || path.starts_with(PATH_PREFIX)
}

/// The error for an admin call on a listener that does not serve the admin API.
fn wrong_listener() -> Status {
    Status::permission_denied(
        "pontoon: this store serves the admin API on a separate address (--listen-admin); pass that address to --endpoints",
    )
}

impl GuardLayer {
    async fn serve<S>(self, mut inner: S, request: Request<Body>) -> Result<Response<Body>, Status>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
        S::Future: Send,
    {
        let (shared, policy) = (&self.shared, &self.shared.policy);
        let (parts, body) = request.into_parts();
        let mut head = Request::from_parts(parts, ());
        let is_for_keyspace = is_for_keyspace(head.uri().path());
        if shared.is_behind(head.uri().path()) {
            Box::pin(Arc::clone(shared).become_current(is_for_keyspace)).await?;
        }
        let decided_by = Arc::downgrade(&policy.registry.borrow());
        policy.check_certificate(&head)?;
        let (caller, by_role) = match policy.right(head.uri().path()) {
            Some(right) => {
                let admitted = Box::pin(shared.admit(&head, right, self.has_admin)).await;
                // A forwarded call was already audited by the store that forwarded it.
                let is_first = !policy.comes_from_store(&head);
                if let Some(changes) =
                    self.changes.clone().filter(|_| is_first && right.changes(head.uri().path()))
                {
                    return Ok(match admitted {
                        Ok(_) => Box::pin(changes.serve(inner, head, right, body)).await,
                        Err(status) => Box::pin(changes.refuse(&head, body, status)).await,
                    });
                }
                let caller = admitted?;
                head.extensions_mut().insert(caller.clone());
                let restores = is_first && right.owners == Owners::Addressed && caller.has_access_to_all();
                let is_recorded = restores && policy.registry.borrow().operators.ask_for_login();
                (Some(caller.clone()), is_recorded.then_some(caller))
            }
            None if is_for_keyspace => {
                shared.enter(&mut head).await?;
                authors::identify(&mut head, policy);
                let by_role = head.extensions_mut().remove().map(|EnteredByRole(caller)| caller);
                (None, by_role.or_else(|| authors::inspecting_operator(&head, policy)))
            }
            None => {
                let Ok(response) = inner.call(head.map(|()| body)).await;
                return Ok(response);
            }
        };
        if let (Some(changes), Some(caller)) = (&self.changes, by_role)
            && let Some(record) = shared.access_record(&head, &caller)
        {
            Box::pin(audit::finish(&*changes.auditor, record)).await;
        }
        // Authorization needs no recheck for each message if the service will reject the request (its
        // keyspace is hidden from the caller), or if the forwarding store does the rechecks.
        let is_settled =
            head.extensions().get::<HiddenKeyspace>().is_some() || policy.is_checked_elsewhere(&head);
        let grant = (!is_settled).then(|| Grant::new(Arc::clone(policy), decided_by, &head));
        match caller {
            Some(caller) => set_caller(&mut head, caller),
            None if policy.registry.borrow().operators.by_name.is_empty() => {}
            None => remove_tokens(head.headers_mut()),
        }
        let Some(grant) = grant else {
            let Ok(response) = inner.call(head.map(|()| body)).await;
            return Ok(response);
        };
        let is_long_lived = is_long_lived(head.uri().path());
        let called = inner.call(head.map(|()| grant.check_requests(body)));
        let Ok(response) = tokio::select! {
            biased;
            response = called => response,
            refusal = async { Box::pin(Arc::clone(&grant).revoked()).await }, if is_long_lived => return Err(refusal),
        };
        match grant.refusal() {
            Some(refusal) => Err(refusal.clone()),
            None if is_long_lived => Ok(response.map(|body| grant.check_responses(body))),
            None => Ok(response),
        }
    }
}

impl<S> Service<Request<Body>> for Guard<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // tower requires that the instance that was polled ready handles the request, so move it out and keep
        // the clone.
        let clone = self.inner.clone();
        let served = self.layer.clone().serve(std::mem::replace(&mut self.inner, clone), request);
        Box::pin(served.map(|served| Ok(served.unwrap_or_else(Status::into_http))))
    }
}
