//! Serves `Membership.Join` on the peer listener. The caller is untrusted: the request is validated here, and few are handled at a time.
//!
//! A member can read every keyspace. So a join needs a credential: a certificate of a CA that is
//! trusted for peers only, a join token (`pontoon store token`), or a peer address that an operator has announced (`pontoon store add`,
//! `etcdctl member add`). Only a cluster without an admin may admit [other stores](UnannouncedJoins). The store that is asked
//! checks this before it proposes `AddStore`, so that command is the same in every version.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use pontoon_platform::internal::now_ms;
use pontoon_platform::time::Instant;
use pontoon_proto::peer::v1::membership_server::Membership;
use pontoon_proto::peer::v1::{JoinOutcome, JoinReply, JoinRequest, KnownStore};
use pontoon_registry::{
    META_GROUP, MetaCommand, MetaReply, Registry, StoreRecord, StoreState, UseJoinToken, meta_command,
};
use pontoon_tls::{ConnectionInfo, ServerTls};
use pontoon_transport::internal::check_release;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::founding::AwaitedPeers;
use crate::handle::StoreHandle;
use crate::membership::driver::observed;
use crate::placement::Downtime;
use crate::registry::change_registry;
use pontoon_common::{HostPort, OperatorToken, check_store_name};

/// The version of the peer protocol.
pub(crate) const PROTOCOL_VERSION: u32 = 1;
/// The gRPC metadata key of the join token. The token is not part of the request message, because the audit
/// log records that.
pub(super) const TOKEN_METADATA: &str = "authorization";
/// The metadata with the joining store's feature bits, in decimal. Earlier releases do not send it.
pub(super) const FEATURES_METADATA: &str = "pontoon-features";
/// The most join requests that are handled concurrently.
const REQUESTS_IN_FLIGHT_MAX: usize = 16;
/// The timeout of the registry change that admits a joining store.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(4);

/// The timeout of the read barrier that brings the local registry up to date before a joining store's
/// credential is checked.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

/// A store's attempt to join the cluster, as the audit log records it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct JoinAttempt {
    /// The request of the new store.
    pub request: JoinRequest,
    /// The address that the request came from.
    pub from: Option<SocketAddr>,
}

/// Records joins in the audit log.
pub trait JoinAudit: fmt::Debug + Send + Sync + 'static {
    /// Records a join that was refused for lack of a credential. Must not block.
    fn refused(&self, attempt: JoinAttempt, reason: &str);

    /// Records a join attempt in the audit log, runs `change`, and records its outcome, even if the returned
    /// future is dropped.
    fn run(
        self: Arc<Self>,
        attempt: JoinAttempt,
        change: BoxFuture<'static, Result<MetaReply, Status>>,
    ) -> BoxFuture<'static, Result<MetaReply, Status>>;
}

/// Decides which stores may join a cluster that has no admin, although they have no credential.
pub trait UnannouncedJoins: fmt::Debug + Send + Sync + 'static {
    /// Returns whether this store's flags list the address as that of a member.
    fn is_listed(&self, peer_address: &str) -> bool;

    /// Returns whether the caller on this connection may join, unless the cluster [has users](Self::has_users).
    fn trusts(&self, connection: &ConnectionInfo) -> bool;

    /// Returns whether etcd's authentication protects the cluster's data, which a new member would bypass.
    fn has_users(&self) -> BoxFuture<'_, Result<bool, Status>>;
}

/// The gRPC service that admits new stores.
#[derive(Debug)]
pub struct MembershipService {
    store: StoreHandle,
    asking: Semaphore,
    rules: JoinRules,
    downtime: Downtime,
    awaited: AwaitedPeers,
}

/// The checks and the audit log of joins.
#[derive(Debug)]
pub struct JoinRules {
    /// A certificate of the peer listener's CA is a joining store's credential, unless the client listeners trust that CA too.
    pub peer_tls: Option<ServerTls>,
    /// The TLS configuration of the client listeners.
    pub client_tls: Option<ServerTls>,
    /// The audit log.
    pub audit: Arc<dyn JoinAudit>,
    /// Restricts the joins without a credential while the cluster has no admin.
    pub unannounced: Arc<dyn UnannouncedJoins>,
}

impl MembershipService {
    /// A store with an empty data directory may replace the member of the same name and address, once `downtime` shows that this
    /// member has been down for long enough. `awaited` gets the addresses of the stores that ask to join.
    pub(crate) fn new(
        store: StoreHandle,
        rules: JoinRules,
        downtime: Downtime,
        awaited: AwaitedPeers,
    ) -> Self {
        Self { store, rules, asking: Semaphore::new(REQUESTS_IN_FLIGHT_MAX), downtime, awaited }
    }

    fn has_peer_certificate(&self, connection: Option<&ConnectionInfo>) -> bool {
        let is_for_peers_only = |peers: &ServerTls| {
            !self.rules.client_tls.as_ref().is_some_and(|clients| peers.shares_authority_with(clients))
        };
        connection.is_some_and(|connection| connection.certificate.is_some())
            && self.rules.peer_tls.as_ref().is_some_and(is_for_peers_only)
    }

    async fn decide(
        &self,
        attempt: JoinAttempt,
        connection: Option<ConnectionInfo>,
        token: Option<OperatorToken>,
        features: u64,
    ) -> JoinReply {
        let request = &attempt.request;
        let has_admin = || self.store.registry.borrow().operators.ask_for_login();
        let has_peer_certificate = self.has_peer_certificate(connection.as_ref());
        let rules = Some(&self.rules.unannounced).filter(|rules| !rules.is_listed(&request.peer_address));
        let is_trusted =
            AtomicBool::new(rules.zip(connection.as_ref()).is_none_or(|(rules, it)| rules.trusts(it)));
        let is_expected =
            || has_peer_certificate || is_announced_or_known(&self.store.registry.borrow(), request);
        let needs_no_token = || is_expected() || is_trusted.load(Ordering::Relaxed) && !has_admin();
        let admits = |token: &OperatorToken| {
            self.store.registry.borrow().credentials.admits_store(
                token.id(),
                &token.sha256(),
                request.lineage,
                now_ms(),
            )
        };
        let is_authorized = || needs_no_token() || token.as_ref().is_some_and(admits);
        let answer = |outcome: JoinOutcome, reason: String| {
            // Callers without a credential do not learn the stores' names and addresses.
            let known = if is_authorized() { self.reply() } else { JoinReply::default() };
            JoinReply { outcome: outcome.into(), reason, ..known }
        };
        // Respond with `Retry`, so that the store joins as soon as an operator has announced its address with
        // `pontoon store add` or `etcdctl member add`.
        let unauthorized = || {
            let cause = match token {
                Some(_) => "the join token is unknown, expired, revoked or used",
                None if has_admin() => "this cluster has an admin",
                None => "this cluster has etcd users, or accepts no stranger without --insecure",
            };
            let reason = format!(
                "{cause}, so a new store needs a credential: announce it with `pontoon store add {}`, give it a join token \
                 (`pontoon store token`), or give it a peer certificate of a CA that is not also the clients' CA",
                request.peer_address
            );
            self.rules.audit.refused(attempt.clone(), &reason);
            answer(JoinOutcome::Retry, reason)
        };
        if let Err(reason) = self.check(request) {
            return answer(JoinOutcome::Refused, reason);
        }
        if !is_authorized() {
            return unauthorized();
        }
        self.awaited.has_asked_to_join(&request.peer_address);
        let Ok(_place) = self.asking.try_acquire() else {
            return answer(JoinOutcome::Retry, "too many concurrent join requests".to_owned());
        };
        // Catch up first. The local registry may not show yet that the cluster has an admin (so that joins
        // need a credential), or that an operator has withdrawn the announcement of this store's address.
        if !matches!(
            tokio::time::timeout(BARRIER_TIMEOUT, self.store.node.read_barrier(META_GROUP)).await,
            Ok(Ok(_))
        ) {
            return answer(
                JoinOutcome::Retry,
                "the registry cannot be changed now: it has no quorum".to_owned(),
            );
        }
        if let Some(rules) = rules.filter(|_| !is_expected() && !has_admin()) {
            match rules.has_users().await {
                Ok(has_users) => _ = is_trusted.fetch_and(!has_users, Ordering::Relaxed),
                Err(status) => return answer(JoinOutcome::Retry, status.message().to_owned()),
            }
        }
        if !is_authorized() {
            return unauthorized();
        }
        // The peers would refuse this store's handshakes, so it must not become a member.
        let version = self.store.registry.borrow().version();
        if let Err(reason) = check_release(&request.name, features, version as u32) {
            return answer(JoinOutcome::Refused, reason);
        }
        let token = token.as_ref().filter(|_| !needs_no_token()).map(OperatorToken::id);
        match self.add_store(&attempt, token).await {
            Ok(reply) if reply.is_done() => self.admitted_reply(&reply),
            Ok(reply) if reply.exists => answer(JoinOutcome::Retry, reply.error),
            Ok(reply) => answer(JoinOutcome::Refused, reply.error),
            Err(status) => answer(JoinOutcome::Retry, status.message().to_owned()),
        }
    }

    /// Reserves the join token with the id `token`, if any, and then proposes adding the store.
    async fn add_store(&self, attempt: &JoinAttempt, token: Option<u64>) -> Result<MetaReply, Status> {
        let request = attempt.request.clone();
        let used =
            token.map(|id| meta_command::Change::UseJoinToken(UseJoinToken { id, lineage: request.lineage }));
        let joiner = StoreRecord {
            store: request.store,
            name: request.name,
            peer_address: request.peer_address,
            client_address: request.client_address,
            lineage: request.lineage,
            ..StoreRecord::default()
        };
        let mut copy = Registry::clone(&self.store.registry.borrow());
        let replaced =
            self.downtime.replaced_by(&joiner, &copy, &observed(&self.store.node).alive, Instant::now());
        let kick = replaced
            .map(|store| meta_command::Change::RemoveStore(meta_command::RemoveStore { store, kick: true }));
        let change = meta_command::Change::AddStore(joiner);
        // A joining store whose name is taken retries every second. Try the change on a copy of the registry
        // first, so that those failing retries stay out of the audit log.
        if kick.is_some() {
            copy.apply(&MetaCommand { change: kick.clone() }.to_bytes());
        }
        let dry_run = copy.apply(&MetaCommand { change: Some(change.clone()) }.to_bytes());
        if !dry_run.is_done() {
            return Ok(dry_run);
        }
        let node = self.store.node.clone();
        let change = Box::pin(async move {
            let decided = async {
                if let Some(used) = used {
                    let reply = change_registry(&node, used).await?;
                    if !reply.is_done() {
                        return Ok(reply);
                    }
                }
                if let Some(kick) = kick {
                    tracing::warn!(
                        ?kick,
                        "a store is back with an empty directory: removing its predecessor"
                    );
                    change_registry(&node, kick).await?;
                }
                change_registry(&node, change).await
            };
            match tokio::time::timeout(CHANGE_TIMEOUT, decided).await {
                Ok(Ok(reply)) => Ok(reply),
                Ok(Err(error)) => {
                    Err(Status::unavailable(format!("the registry cannot be changed now: {error}")))
                }
                Err(_) => Err(Status::unavailable("the registry did not answer in time")),
            }
        });
        Arc::clone(&self.rules.audit).run(attempt.clone(), change).await
    }

    fn check(&self, request: &JoinRequest) -> Result<(), String> {
        if request.protocol_version != PROTOCOL_VERSION {
            let theirs = request.protocol_version;
            return Err(format!(
                "protocol version {theirs} is not {PROTOCOL_VERSION}; join with a build of this version"
            ));
        }
        if request.cluster != 0 && request.cluster != self.store.header.cluster {
            return Err(format!(
                "this is cluster {:016x}, not {:016x}; check --join and the expected cluster id",
                self.store.header.cluster, request.cluster
            ));
        }
        if request.store == 0 || request.lineage == 0 {
            return Err("a join request must have a store id and a data-directory id".to_owned());
        }
        check_store_name(&request.name)?;
        let parse = |what: &str, address: &str| {
            address.parse::<HostPort>().map_err(|e| format!("its {what} address {address:?}: {e}"))
        };
        let peer = &request.peer_address;
        if parse("peer", peer)?.is_unspecified() {
            return Err(format!("its peer address {peer} cannot be dialled; give --advertise-peer"));
        }
        parse("client", &request.client_address).map(drop)
    }

    fn reply(&self) -> JoinReply {
        let registry = self.store.registry.borrow();
        JoinReply {
            cluster: self.store.header.cluster,
            stores: registry.stores.values().map(known).collect(),
            ..JoinReply::default()
        }
    }

    fn admitted_reply(&self, reply: &MetaReply) -> JoinReply {
        let registry = self.store.registry.borrow();
        JoinReply {
            outcome: JoinOutcome::Accepted.into(),
            store: reply.store,
            replica_number: reply.number,
            cluster: self.store.header.cluster,
            stores: registry.stores.values().filter(|s| s.store != reply.store).map(known).collect(),
            founders: registry.founders.iter().map(known).collect(),
            election_timer_ms: registry.election_timer_ms,
            ..JoinReply::default()
        }
    }
}

/// Whether an operator has announced the joining store, or the registry already knows it.
fn is_announced_or_known(registry: &Registry, request: &JoinRequest) -> bool {
    let is_announced = |store: &StoreRecord| {
        store.state() == StoreState::Reserved && store.peer_address == request.peer_address
    };
    let is_expected =
        match registry.stores.values().find(|store| store.lineage != 0 && store.lineage == request.lineage) {
            // A store that was already admitted may repeat its join request. It is recognized by its data
            // directory's id (`lineage`). That id is not secret, so the name and address must match too.
            Some(known) => known.name == request.name && known.peer_address == request.peer_address,
            None => registry.stores.values().any(is_announced),
        };
    // Let a removed store's join request through without a credential: the registry refuses it permanently,
    // and the store must receive that refusal in order to stop.
    let is_removed =
        || registry.removed.values().any(|gone| gone.lineage != 0 && gone.lineage == request.lineage);
    is_expected || is_removed()
}

fn known(store: &StoreRecord) -> KnownStore {
    KnownStore { store: store.store, name: store.name.clone(), peer_address: store.peer_address.clone() }
}

#[tonic::async_trait]
impl Membership for MembershipService {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        let connection = request.extensions().get::<ConnectionInfo>().cloned();
        let from = connection.as_ref().and_then(|connection| connection.remote);
        let token =
            request.metadata().get(TOKEN_METADATA).and_then(|it| OperatorToken::parse(it.to_str().ok()?));
        let features =
            request.metadata().get(FEATURES_METADATA).and_then(|it| it.to_str().ok()?.parse().ok());
        let attempt = JoinAttempt { request: request.into_inner(), from };
        Ok(Response::new(self.decide(attempt, connection, token, features.unwrap_or(0)).await))
    }
}
