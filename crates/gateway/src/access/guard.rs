//! Authorizes requests on the client listeners. `access/policy.rs` makes the decision.
//! This file waits until the registry is recent enough for it, and routes each request through the
//! per-message checks and the audit log.
//!
//! A restarted store has the registry of its last checkpoint, and a joining store has the cluster's initial
//! registry. Either may lack operators and private keyspaces, so the first requests wait for a read barrier.
//! So does a call with an unknown token, because the token may be new. With `--initial-admin`, requests also wait
//! until that admin exists, because `default` is open until then.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Request, Response};
use pontoon_cluster::StoreHandle;
use pontoon_kv::internal::Authorization;
use pontoon_kv::keyspace::{HiddenKeyspace, names_one, with_name};
use pontoon_kv::outcome;
use pontoon_registry::{META_GROUP, Registry};
use pontoon_tls::internal::ListedHosts;
use pontoon_tls::{ConnectionInfo, ServerTls};
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;
use tower::Service;

use crate::access::audit::{self, Audited, Auditor, Record};
use crate::access::authors;
use crate::access::callers::{Caller, bad_token, remove_tokens, token};
use crate::access::changes::{Changes, remote, set_caller};
use crate::access::forwarded_grant;
use crate::access::freshness::{CATCH_UP_TIMEOUT, POLL_INTERVAL};
use crate::access::grant::Grant;
use crate::access::hosts::presumes_default;
use crate::access::policy::{Policy, Refusal, lacks_first_admin};
use crate::access::private_keyspaces::EnteredByRole;
use crate::access::rights::{MinRole, Owners, Right};
use crate::access::trust::RegistryTrust;
use crate::access::unnamed;
use crate::access::without_admin::WithoutAdmin;
use crate::admission::Account;
use crate::admission::receiving::ReceivingLayer;
use crate::admission::slots::Origin;
use crate::forward::lookup::KeyspaceLookup;
use crate::protocol::methods::{self, Api, GrpcMethod, Trait};
use crate::sender::Sender;
use crate::telemetry::outcomes::Outcomes;

/// An operator's calls of one kind to one keyspace get one audit record per store in this interval.
const ACCESS_INTERVAL: Duration = Duration::from_secs(600);
/// The maximum number of operators' keyspace accesses that are remembered to deduplicate audit records. When
/// it is reached, all are forgotten, which only causes more audit records.
const ACCESSES_MAX: usize = 100_000;

/// Authorizes requests on a store's client listeners.
#[derive(Clone, Debug)]
pub(crate) struct Guard {
    shared: Arc<Shared>,
    has_admin: bool,
    changes: Arc<Changes>,
}

#[derive(Debug)]
struct Shared {
    policy: Arc<Policy>,
    lookups: KeyspaceLookup,
    /// The local registry has caught up at least once since this store started.
    is_current: AtomicBool,
    /// A channel that mirrors `is_current`, for tasks that wait for the local registry to catch up.
    current: watch::Sender<bool>,
    /// The time at which the first request began to wait for the local registry to catch up.
    first_wait: OnceLock<Instant>,
    /// The value of `--initial-admin`.
    first_admin: Option<String>,
    /// The local registry has caught up, and has shown that the first admin was added.
    has_first_admin: AtomicBool,
    without_admin: Arc<WithoutAdmin>,
    /// When each operator's access to a keyspace was last recorded in the audit log.
    accesses: Mutex<HashMap<Access, Instant>>,
}

/// The guard's verdict on a request's headers, unless it refuses them.
pub(crate) enum Verdict {
    Admitted(Box<Decision>),
    Audited(Box<Change>),
}

/// Headers that the guard has admitted.
pub(crate) struct Decision {
    registry: Weak<Registry>,
    /// The request as its service gets it.
    pub(crate) request: Request<()>,
    /// The sender of a call to a keyspace.
    pub(crate) sender: Option<Sender>,
    /// `None` if the messages need no further check.
    grant: Option<Arc<Grant>>,
    /// Whether further calls with the same headers may use the decision while it [holds](Guard::holds). An operator's calls may
    /// not, because they are audited, and a token expires without a change of the registry.
    pub(crate) is_reusable: bool,
}

impl Decision {
    /// Checks that the caller is still authorized, just before its message is executed or forwarded.
    ///
    /// # Errors
    /// The caller has lost its access.
    pub(crate) fn confirm(&self) -> Result<(), Status> {
        self.grant.as_ref().map_or(Ok(()), |grant| grant.check().map(drop))
    }

    /// Returns the grant of one call, which checks each of its messages.
    pub(crate) fn grant(&self) -> Option<Arc<Grant>> {
        self.grant.as_deref().map(Grant::fork)
    }
}

/// A call that changes the cluster. The audit log records its message even if the call is refused.
pub(crate) struct Change {
    changes: Arc<Changes>,
    head: Request<()>,
    right: Right,
    refusal: Option<Status>,
}

impl Change {
    pub(crate) fn head(&self) -> &Request<()> {
        &self.head
    }

    pub(crate) fn is_admitted(&self) -> bool {
        self.refusal.is_none()
    }

    /// Serves or refuses `request`, which has the headers of [`Self::head`].
    pub(crate) async fn serve<S>(self: Box<Self>, inner: S, request: Request<Body>) -> Response<Body>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
        S::Future: Send,
    {
        let (head, body) = request.into_parts();
        let head = Request::from_parts(head, ());
        match self.refusal {
            None => self.changes.serve(inner, head, self.right, body).await,
            Some(status) => self.changes.refuse(&head, body, status).await,
        }
    }
}

/// The deduplication key of an audited access: operator, keyspace and gRPC path.
type Access = (Arc<str>, String, String);

/// The inputs of a [`Guard`].
pub(crate) struct GuardParts {
    /// The client listeners' TLS, which is made to trust the client certificates and CAs that keyspaces accept.
    pub(crate) tls: Option<ServerTls>,
    /// The counters for refused TLS handshakes.
    pub(crate) outcomes: Arc<Outcomes>,
    pub(crate) first_admin: Option<String>,
    pub(crate) without_admin: Arc<WithoutAdmin>,
    pub(crate) auditor: Arc<dyn Auditor>,
    /// Audited requests are read within its memory limit.
    pub(crate) receiving: ReceivingLayer,
}

impl Guard {
    pub(crate) fn new(store: StoreHandle, parts: GuardParts) -> Self {
        let GuardParts { tls, outcomes, first_admin, without_admin, auditor, receiving } = parts;
        let policy = Arc::new(Policy::new(store.clone(), outcomes, tls.as_ref().map(ListedHosts::of)));
        if let Some(tls) = tls {
            tls.trust_keyspaces(Arc::new(RegistryTrust(Arc::clone(&policy))));
        }
        let changes = Arc::new(Changes::new(Arc::clone(&policy), auditor, receiving));
        let shared = Arc::new(Shared {
            policy,
            lookups: KeyspaceLookup::new(store),
            is_current: AtomicBool::new(false),
            current: watch::Sender::new(false),
            first_wait: OnceLock::new(),
            first_admin,
            has_first_admin: AtomicBool::new(false),
            without_admin,
            accesses: Mutex::default(),
        });
        // Catch up now, because the registry may have lost its quorum by the time of the first request.
        tokio::spawn(retry_catch_up(Arc::downgrade(&shared)));
        Self { shared, has_admin: true, changes }
    }

    /// Returns whether a decision still holds.
    pub(crate) fn holds(&self, decision: &Decision) -> bool {
        std::ptr::eq(decision.registry.as_ptr(), Arc::as_ptr(&self.shared.policy.store.registry.borrow()))
    }

    /// Returns this guard for one listener. `has_admin` is whether that listener serves the admin API.
    pub(crate) fn at(self, has_admin: bool) -> Self {
        Self { has_admin, ..self }
    }

    /// Authenticates the sender of a request, for billing.
    pub(crate) fn origin(&self, request: &Request<()>) -> Origin {
        self.shared.policy.origin(
            methods::of(request),
            request.headers(),
            request.extensions(),
            self.has_admin,
        )
    }
}

impl Shared {
    /// Returns whether a call that needs `right` must wait for the local registry to catch up. It must if it
    /// changes the registry while the local copy shows no admin and may be stale: the cluster may require a
    /// login by now.
    fn may_lack_operators(&self, right: Right) -> bool {
        let requires_login = self.policy.store.registry.borrow().operators.ask_for_login();
        !requires_login
            && right.min_role >= MinRole::OperatorWithQuorum
            && !self.is_current.load(Ordering::Relaxed)
    }

    /// Waits for a read barrier on the registry, after which all operators are known locally.
    async fn catch_up(&self) -> Result<(), Status> {
        self.policy.freshness.catch_up().await.map(|()| self.set_current())
    }

    fn set_current(&self) {
        self.is_current.store(true, Ordering::Relaxed);
        self.current.send_replace(true);
    }

    /// Returns whether a request to `api` must wait because the local registry has not caught up since
    /// startup.
    fn is_behind(&self, api: Api) -> bool {
        !self.is_current.load(Ordering::Relaxed) && (api.is_for_tenants() || api == Api::Metrics)
    }

    /// Waits until the local registry has caught up, for at most a few seconds from the first waiting
    /// request. After that timeout (the meta group has no quorum), a request for a keyspace is rejected if
    /// the local registry has operators, because one of them could have made the keyspace private.
    async fn become_current(self: Arc<Self>, is_for_keyspace: bool) -> Result<(), Status> {
        let started = *self.first_wait.get_or_init(Instant::now);
        let mut current = self.current.subscribe();
        let left = CATCH_UP_TIMEOUT.saturating_sub(started.elapsed());
        let is_current =
            tokio::time::timeout(left, current.wait_for(|is| *is)).await.is_ok_and(|is| is.is_ok());
        if is_current || !is_for_keyspace || self.policy.store.registry.borrow().operators.by_name.is_empty()
        {
            return Ok(());
        }
        let status = Status::unavailable(
            "pontoon: this store has just started, and cannot check access to the keyspace because the registry (group \
             meta) has no quorum; try again",
        );
        Err(outcome::mark(status, outcome::NOT_EXECUTED))
    }

    /// Returns whether the store has `--initial-admin`, and its registry does not show yet that this admin was added.
    fn lacks_first_admin(&self) -> bool {
        let Some(name) = self.first_admin.as_ref().filter(|_| !self.has_first_admin.load(Ordering::Relaxed))
        else {
            return false;
        };
        let is_current = self.is_current.load(Ordering::Relaxed);
        let lacks = lacks_first_admin(&self.policy.store.registry.borrow(), name);
        if is_current && !lacks {
            self.has_first_admin.store(true, Ordering::Relaxed);
        }
        lacks
    }

    /// Waits for a few seconds until the first admin was added.
    async fn await_first_admin(&self) -> Result<(), Status> {
        let mut registry = self.policy.store.registry.clone();
        let added = async { while self.lacks_first_admin() && registry.changed().await.is_ok() {} };
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, added).await;
        if !self.lacks_first_admin() {
            return Ok(());
        }
        let status = Status::unavailable(
            "pontoon: the cluster cannot check logins until it has added its first admin (--initial-admin), which needs a \
             quorum of its stores; try again",
        );
        Err(outcome::mark(status, outcome::NOT_EXECUTED))
    }

    /// Authorizes the headers of a call that needs a role. `has_admin` is whether this listener serves the
    /// admin API.
    async fn admit(&self, head: &Request<()>, right: Right, has_admin: bool) -> Result<Caller, Status> {
        let (policy, method) = (&self.policy, methods::of(head));
        if !has_admin && method.api != Api::Metrics && !policy.comes_from_store(head) {
            return Err(wrong_listener());
        }
        if self.may_lack_operators(right) {
            self.catch_up().await?;
        }
        let caller = match policy.admit(head, right) {
            Err(Refusal::BadToken) => {
                self.lookups.catch_up().await?;
                policy.admit(head, right)?
            }
            // `changes.rs` catches up for a change, once its message has arrived.
            Ok(caller) if !caller.name.is_empty() && self.is_first_read(head, method) => {
                policy.freshness.before_call(method.catch_up).await?;
                policy.admit(head, right)?
            }
            decided => decided?,
        };
        if !caller.name.is_empty() {
            return Ok(caller);
        }
        Ok(self.without_admin.admit(head, right).await?.unwrap_or(caller))
    }

    /// Returns whether a call of the admin API comes from a client, and changes no setting of the cluster.
    fn is_first_read(&self, head: &Request<()>, method: &GrpcMethod) -> bool {
        method.api != Api::Metrics && !method.changes_cluster() && !self.policy.comes_from_store(head)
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
        if is_unknown && !names_one(head.headers(), head.extensions()) && !methods::of(head).is_login() {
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
        if shared.policy.store.node.read_barrier(META_GROUP).await.is_ok() {
            return shared.set_current();
        }
        drop(shared);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The error for an admin call on a listener that does not serve the admin API.
fn wrong_listener() -> Status {
    Status::permission_denied(
        "pontoon: this store serves the admin API on a separate address (--listen-admin); pass that address to --endpoints",
    )
}

impl Guard {
    /// Authorizes the headers of a request that is billed to `account`.
    ///
    /// # Errors
    /// The request is refused.
    pub(crate) async fn decide(&self, mut head: Request<()>, account: &Account) -> Result<Verdict, Status> {
        let (shared, policy) = (&self.shared, &self.shared.policy);
        let method = methods::of(&head);
        let is_for_keyspace = method.api.is_for_tenants();
        if shared.is_behind(method.api) {
            Box::pin(Arc::clone(shared).become_current(is_for_keyspace)).await?;
        }
        // Calls that only read the cluster's state need not wait, so that `status` can show why a new cluster has no quorum.
        if shared.lacks_first_admin()
            && policy.right(method).map_or(is_for_keyspace, |right| right.min_role > MinRole::Viewer)
            && !head.extensions().get::<ConnectionInfo>().is_some_and(|connection| connection.is_own_user)
        {
            Box::pin(shared.await_first_admin()).await?;
        }
        if is_for_keyspace && presumes_default(&head, &policy.registry()) {
            Box::pin(shared.lookups.catch_up()).await?;
        }
        let (is_current, decided_by) =
            (shared.is_current.load(Ordering::Relaxed), Arc::downgrade(&policy.store.registry.borrow()));
        let (has_token, mut sender) = (token(head.headers()).is_some(), None);
        let certified = policy.certify(&mut head);
        let (caller, by_role) = match policy.right(method) {
            Some(right) => {
                let admitted = match certified {
                    Ok(()) => Box::pin(shared.admit(&head, right, self.has_admin)).await,
                    Err(status) => Err(status),
                };
                // A forwarded call was already audited by the store that forwarded it.
                let is_first = !policy.comes_from_store(&head);
                if is_first {
                    if method.changes_cluster() {
                        return Ok(Verdict::Audited(Box::new(Change {
                            changes: Arc::clone(&self.changes),
                            head,
                            right,
                            refusal: admitted.err(),
                        })));
                    }
                    if let Err(status) = &admitted {
                        self.changes.record_refused_read(&head, status);
                    }
                }
                let caller = admitted?;
                head.extensions_mut().insert(caller.clone());
                if method.has(Trait::Rewinds) {
                    self.changes.record_rewinds(&mut head);
                }
                let restores = is_first && right.owners == Owners::Addressed && caller.has_access_to_all();
                let is_recorded = restores && policy.store.registry.borrow().operators.ask_for_login();
                (Some(caller.clone()), is_recorded.then_some(caller))
            }
            None if is_for_keyspace => {
                let entered = match certified {
                    Ok(()) => shared.enter(&mut head).await.and_then(|()| unnamed::check(&head, policy)),
                    Err(status) => Err(status),
                };
                let is_refused = entered.is_err() || head.extensions().get::<HiddenKeyspace>().is_some();
                account.set_sender(*sender.insert(policy.sender(&head, is_refused)));
                entered?;
                authors::identify(&mut head, policy);
                let by_role = head.extensions_mut().remove().map(|EnteredByRole(caller)| caller);
                let by_role = by_role.or_else(|| authors::inspecting_operator(&head, policy));
                // The caller's role exempts a diagnosis from the keyspace's limits, also on a store that it is forwarded to.
                let diagnoses =
                    method.is_diagnosis() && policy.store.registry.borrow().operators.ask_for_login();
                let operator =
                    diagnoses.then(|| policy.caller(&head)).flatten().filter(Caller::has_access_to_all);
                (operator, by_role.filter(|_| !policy.comes_from_store(&head)))
            }
            None => {
                certified?;
                let decision =
                    Decision { registry: decided_by, request: head, sender, grant: None, is_reusable: false };
                return Ok(Verdict::Admitted(Box::new(decision)));
            }
        };
        let is_hidden = head.extensions().get::<HiddenKeyspace>().is_some();
        let is_reusable = is_current && !has_token && !is_hidden && caller.is_none() && by_role.is_none();
        if let Some(caller) = by_role
            && let Some(record) = shared.access_record(&head, &caller)
        {
            Box::pin(audit::finish(&*self.changes.auditor, record)).await;
        }
        // Authorization needs no recheck for each message if the service will reject the request (its
        // keyspace is hidden from the caller), or if the forwarding store does the rechecks.
        let is_settled = is_hidden || policy.is_checked_elsewhere(&head);
        let grant = (!is_settled).then(|| Grant::new(Arc::clone(policy), Weak::clone(&decided_by), &head));
        let authorization = forwarded_grant::of(head.extensions(), &policy.store.registry);
        head.extensions_mut()
            .insert(authorization.unwrap_or_else(|| Authorization(grant.clone().map(|it| it as _))));
        match caller {
            Some(caller) => set_caller(&mut head, caller),
            None if policy.store.registry.borrow().operators.by_name.is_empty() => {}
            None => remove_tokens(head.headers_mut()),
        }
        Ok(Verdict::Admitted(Box::new(Decision {
            registry: decided_by,
            request: head,
            sender,
            grant,
            is_reusable,
        })))
    }
}
