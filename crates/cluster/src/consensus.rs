//! Implements the consensus interface of the etcd services on top of the node.

use std::time::Duration;

use bytes::Bytes;
use pontoon_kv::Retention;
use pontoon_kv::consensus::{
    Consensus, MemberChange, MemberChangeError, MemberInfo, MoveLeaderError, ReplicaStatus,
};
use pontoon_node::{ProposeError, ReadError};
use pontoon_raft_core::types::{GroupId, LogIndex, StoreId, Term};
use pontoon_registry::internal::NameFloor;
use pontoon_registry::{DEFAULT_GROUP, META_GROUP, RestoreCommand, StoreRecord, meta_command};
use pontoon_tls::ServerTls;
use tokio::time::Instant;

use crate::handle::StoreHandle;
use crate::membership::changes::MemberChanges;
use crate::membership::driver::observed;
use crate::net::hosts;
use crate::registry::change_registry;

/// Timeout for a requested leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Adapts a `Node` to the `Consensus` trait of the etcd services. Cheap to clone.
#[derive(Clone, Debug)]
pub struct NodeConsensus {
    store: StoreHandle,
    changes: MemberChanges,
    election_timeout: Duration,
    schemes: Schemes,
    /// The TLS configuration of the client listeners.
    client_tls: Option<ServerTls>,
    is_standby: bool,
}

/// Selects `http` or `https` for member URLs. All stores of a cluster are assumed to use the same schemes.
#[derive(Clone, Copy, Debug)]
pub struct Schemes {
    /// Clients are served over TLS.
    pub clients_encrypted: bool,
    /// Peer connections use TLS.
    pub peers_encrypted: bool,
}

impl NodeConsensus {
    /// Creates the adapter. Member lists use a per-store host name for a keyspace only if the certificate of `client_tls` covers it.
    /// On a store that was started as a standby, the keyspace `default` rejects clients from the first request on, and not only once
    /// the primary's backup is found.
    pub fn new(
        store: StoreHandle,
        election_timeout: Duration,
        schemes: Schemes,
        client_tls: Option<ServerTls>,
        is_standby: bool,
    ) -> Self {
        Self {
            changes: MemberChanges::new(store.clone()),
            store,
            election_timeout,
            schemes,
            client_tls,
            is_standby,
        }
    }
}

impl Consensus for NodeConsensus {
    async fn propose(&self, group: GroupId, command: Bytes) -> Result<Bytes, ProposeError> {
        self.store.node.propose(group, command).await
    }

    async fn read_barrier(&self, group: GroupId) -> Result<LogIndex, ReadError> {
        self.store.node.read_barrier(group).await
    }

    fn status(&self, group: GroupId) -> Option<ReplicaStatus> {
        let (term, leader) = self.store.node.leadership(group)?;
        let (commit_index, applied_index) = self.store.node.progress(group)?;
        let is_learner = self
            .store
            .registry
            .borrow()
            .stores
            .get(&self.store.node.store().0)
            .is_some_and(|own| own.learner);
        Some(ReplicaStatus { leader, term: Term(term), commit_index, applied_index, is_learner })
    }

    async fn members_barrier(&self) -> Result<(), ReadError> {
        self.store.node.read_barrier(META_GROUP).await.map(|_| ())
    }

    fn has_one_replica(&self, group: GroupId) -> bool {
        self.store.registry.borrow().group(group).is_some_and(|record| record.voters().count() == 1)
    }

    fn members(&self, group: GroupId) -> Vec<MemberInfo> {
        let registry = self.store.registry.borrow();
        let Some(record) = registry.groups.get(&group.0) else { return Vec::new() };
        // The member list of the keyspace `default` represents the whole cluster. So it has every store,
        // including those that have no replica of that keyspace yet, or whose removal is not complete.
        let belongs = |store: &&StoreRecord| group == DEFAULT_GROUP || record.on(store.store).is_some();
        let urls = |address: &str, encrypted: bool| match address {
            "" => Vec::new(),
            address => vec![format!("{}://{address}", if encrypted { "https" } else { "http" })],
        };
        registry
            .stores
            .values()
            .filter(belongs)
            .map(|store| MemberInfo {
                id: StoreId(store.store),
                name: store.name.clone(),
                peer_urls: urls(&store.peer_address, self.schemes.peers_encrypted),
                client_urls: urls(&store.client_address, self.schemes.clients_encrypted),
                is_learner: store.learner,
            })
            .collect()
    }

    fn member_address(&self, group: GroupId, store: StoreId, dialled: &str) -> Option<String> {
        let registry = self.store.registry.borrow();
        hosts::member_address(
            &registry,
            registry.groups.get(&group.0)?,
            registry.stores.get(&store.0)?,
            dialled,
        )
    }

    async fn own_host(&self, group: GroupId, dialled: &str) -> Option<String> {
        let registry = self.store.registry();
        let (group, own) = (registry.groups.get(&group.0)?, registry.stores.get(&self.store.node.store().0)?);
        let is_certified = |host: &str| match &self.client_tls {
            Some(tls) => tls.is_valid_for(host),
            None => !self.schemes.clients_encrypted,
        };
        hosts::own_host(&registry, group, own, dialled, is_certified, hosts::resolve).await
    }

    fn retention(&self, group: GroupId, default: Option<Retention>) -> Option<Retention> {
        let registry = self.store.registry.borrow();
        let own = registry.groups.get(&group.0).and_then(|record| record.settings.as_ref()?.auto_compaction);
        own.map_or(default, |own| match (own.period_ms, own.revisions) {
            (0, 0) => None,
            (0, revisions) => Some(Retention::Revisions(i64::try_from(revisions).unwrap_or(i64::MAX))),
            (period_ms, _) => Some(Retention::Period(Duration::from_millis(period_ms))),
        })
    }

    async fn change_members(
        &self,
        change: MemberChange,
        deadline: Instant,
    ) -> Result<StoreId, MemberChangeError> {
        self.changes.change(change, deadline).await
    }

    fn advertises_other_address(&self, store: StoreId, address: &str) -> bool {
        let differs =
            self.store.registry.borrow().stores.get(&store.0).is_some_and(|it| it.peer_address != address);
        differs && observed(&self.store.node).alive.contains(&store.0)
    }

    fn restore_source(&self, group: GroupId) -> Option<u64> {
        let registry = self.store.registry.borrow();
        let is_first_copy =
            self.is_standby && group == DEFAULT_GROUP && !registry.standby().is_some_and(|it| it.is_complete);
        registry.restore_source(group.0).or_else(|| is_first_copy.then_some(RestoreCommand::STANDBY_SOURCE))
    }

    fn name_floor(&self, group: GroupId) -> Option<NameFloor> {
        self.store.registry.borrow().name_floor(group.0)
    }

    async fn require_authors(&self, group: GroupId) -> Result<(), tonic::Status> {
        if self.store.registry.borrow().sites.in_use {
            return Ok(());
        }
        // Upgrade the registry to format version 3, by proposing a settings change that changes nothing else.
        // That keeps out stores of older releases, which cannot read key versions that record their authors.
        let configure =
            meta_command::ConfigureGroup { group: group.0, change: Default::default(), restores: true };
        let why =
            match change_registry(&self.store.node, meta_command::Change::ConfigureGroup(configure)).await {
                Ok(reply) if reply.is_done() => return Ok(()),
                Ok(reply) => reply.error,
                Err(error) => error.to_string(),
            };
        Err(tonic::Status::unavailable(format!(
            "pontoon: cannot record in the registry that the keyspace has authors: {why}"
        )))
    }

    async fn move_leader(&self, group: GroupId, to: StoreId) -> Result<(), MoveLeaderError> {
        let declined =
            self.store.node.begin_transfer(group, Some(to)).await.map_err(|_| MoveLeaderError::BadTarget)?;
        let moved = self.store.node.confirmed_leader(group, |leader, _| leader == to);
        pontoon_platform::select! {
            moved = tokio::time::timeout(TRANSFER_TIMEOUT, moved) => moved.map(drop).map_err(|_| MoveLeaderError::TimedOut),
            () = declined => Err(MoveLeaderError::BadTarget),
        }
    }

    fn election_timeout(&self) -> Duration {
        self.election_timeout
    }

    fn cluster_id(&self) -> u64 {
        self.store.header.cluster
    }

    fn store_id(&self) -> StoreId {
        self.store.node.store()
    }
}
