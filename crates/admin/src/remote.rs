//! Reaches the stores of a group that has no replica on this store, so that every store gives the same response.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use pontoon_gateway::{Relay, StoreChannel};
use pontoon_node::internal::{Candidate, connected_peers, ranked_stores, replica_health};
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::status_response::View;
use pontoon_proto::v1::{self as api};
use pontoon_raft_core::types::{GroupId, StoreId};
use pontoon_registry::GroupRecord;
use tonic::{Code, Request, Response, Status};

use crate::AdminService;

/// The timeout for another store's part of a response, which is left out after that. It is longer than the wait for a
/// dormant keyspace. Together with the wait for the registry, it is shorter than a command's default timeout.
pub(crate) const REMOTE_TIMEOUT: Duration = Duration::from_millis(1500);

/// One replica's view of its group. A greater value is more recent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    pub(crate) term: u64,
    pub(crate) leader: Option<u64>,
    pub(crate) applied: Option<u64>,
}

/// The most recent position that another store has reported for each group, by group id.
pub(crate) type Positions = BTreeMap<u64, Position>;

/// Returns the other store's response; `None` if the call fails or takes longer than [`REMOTE_TIMEOUT`].
pub(crate) async fn optional<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Option<T> {
    Some(tokio::time::timeout(REMOTE_TIMEOUT, call).await.ok()?.ok()?.into_inner())
}

impl AdminService {
    /// Returns whether the registry assigns no replica of the group to this store.
    pub(crate) fn is_remote(&self, record: &GroupRecord) -> bool {
        record.on(self.store.header.store.0).is_none()
    }

    /// Returns the other stores with a voter of the group, best first.
    pub(crate) fn ranked_voters(&self, record: &GroupRecord) -> Vec<Candidate> {
        // All of this store's calls to one group go to the same store, and different groups to different ones.
        ranked_stores(
            &self.store.node,
            &self.registry(),
            record,
            record.group ^ self.store.header.store.0,
            false,
        )
    }

    /// Returns a channel to another store's admin API.
    pub(crate) fn channel_to(&self, store: u64) -> Result<StoreChannel, Status> {
        self.relay.channel(&self.dialer, StoreId(store))
    }

    /// Returns the other stores with a voter of the group to which `request` can be forwarded, best first. There is at least one.
    pub(crate) fn reached_voters<T>(
        &self,
        record: &GroupRecord,
        request: &Request<T>,
    ) -> Result<Vec<StoreId>, Status> {
        let name = &record.name;
        if Relay::hops(request) > 0 {
            return Err(Status::unavailable(format!("the replicas of {name:?} are moving; try again")));
        }
        let stores = self.ranked_voters(record).into_iter().map(|it| it.store);
        let stores: Vec<_> = stores.filter(|store| self.store.node.transport().is_linked(*store)).collect();
        if stores.is_empty() {
            return Err(Status::unavailable(format!(
                "this store does not serve {name:?}, and reaches no store that does; see `pontoon explain {name}`"
            )));
        }
        Ok(stores)
    }

    /// Returns a channel to another store that has a voter of the group, and marks `request` as forwarded.
    pub(crate) async fn forward_to_voter<T>(
        &self,
        record: &GroupRecord,
        request: &mut Request<T>,
    ) -> Result<StoreChannel, Status> {
        let channel = self.channel_to(self.reached_voters(record, request)?[0].0)?;
        self.relay.pass_on(request);
        Ok(channel)
    }

    /// Returns the voters of these groups that cannot serve, although their stores respond.
    pub(crate) fn unserving(&self, records: &[GroupRecord]) -> Vec<api::UnservingReplica> {
        let mut unserving = Vec::new();
        for (record, voter) in records.iter().flat_map(|record| record.voters().map(move |it| (record, it))) {
            let health = replica_health(&self.store.node, record, StoreId(voter.store));
            if health.store.is_responsive() && !health.can_serve() {
                unserving.push(api::UnservingReplica { keyspace: record.group, store: voter.store });
            }
        }
        unserving
    }

    /// Returns a client for the store that leads `group`, or for a store that knows the leader, and marks `request` as
    /// forwarded. Returns `None` if this store leads the group, or if its replica knows no leader.
    pub(crate) async fn forward_to_leader<T>(
        &self,
        group: GroupId,
        request: &mut Request<T>,
    ) -> Result<Option<AdminClient<StoreChannel>>, Status> {
        let registry = self.registry();
        let leader = self.store.node.leadership(group).and_then(|(_, leader)| leader);
        let channel = match (leader, registry.group(group)) {
            (Some(leader), _) if leader == self.store.node.store() => return Ok(None),
            (_, Some(record)) if self.is_remote(record) => self.forward_to_voter(record, request).await?,
            // Forward a request at most twice. The first store may have sent it to a follower.
            (Some(_), _) if Relay::hops(request) > 1 => {
                return Err(Status::unavailable("leadership is moving; try again"));
            }
            (Some(leader), _) => {
                self.relay.pass_on(request);
                self.channel_to(leader.0)?
            }
            (None, _) => return Ok(None),
        };
        Ok(Some(AdminClient::new(channel)))
    }

    /// Returns the group's position: the one in `remote`, or else that of the local replica.
    pub(crate) fn position(&self, group: GroupId, remote: &Positions) -> Position {
        remote.get(&group.0).copied().unwrap_or_else(|| {
            let (term, leader) = self.store.node.leadership(group).unwrap_or_default();
            let applied = self.store.node.progress(group).map(|(_, applied)| applied.0);
            Position { term, leader: leader.map(|store| store.0), applied }
        })
    }

    /// Queries the voters of those groups that have no replica on this store. A group is missing from the result if none
    /// of its voters responds.
    pub(crate) async fn remote_positions(&self, records: Vec<&GroupRecord>) -> Positions {
        let remote: BTreeMap<_, _> =
            records.into_iter().filter(|it| self.is_remote(it)).map(|it| (it.group, it)).collect();
        if remote.is_empty() {
            return Positions::new();
        }
        let stores: BTreeSet<_> = remote.values().flat_map(|it| it.voters()).map(|it| it.store).collect();
        let stores = &stores & &connected_peers(&self.store.node);
        let only = remote.values().next().copied().filter(|_| remote.len() == 1);
        let reports = join_all(stores.iter().map(|store| self.positions_at(*store, only))).await;
        let mut positions = Positions::new();
        for (store, report) in stores.iter().zip(reports) {
            for (group, position) in report.unwrap_or_default() {
                if remote.get(&group).is_some_and(|record| record.on(*store).is_some()) {
                    let known = positions.entry(group).or_default();
                    *known = position.max(*known);
                }
            }
        }
        positions
    }

    /// Returns another store's own view of one group, or of all groups; `None` if it does not respond.
    pub(crate) async fn positions_at(
        &self,
        store: u64,
        only: Option<&GroupRecord>,
    ) -> Option<Vec<(u64, Position)>> {
        let mut client = AdminClient::new(self.channel_to(store).ok()?).max_decoding_message_size(usize::MAX);
        let group = only.map(|record| record.name.clone()).unwrap_or_default();
        let mut request = self.relay.own(api::StatusRequest { group });
        // A store asks no others about a forwarded request.
        self.relay.pass_on(&mut request);
        let view = match tokio::time::timeout(REMOTE_TIMEOUT, client.status(request)).await.ok()? {
            Ok(response) => response.into_inner().view?,
            // The replica is not open yet.
            Err(status) if status.code() == Code::FailedPrecondition => {
                return Some(vec![(only?.group, Position::default())]);
            }
            Err(_) => return None,
        };
        Some(match view {
            View::Group(api::GroupStatus { group_id, term, leader, applied, .. }) => {
                vec![(group_id, Position { term, leader, applied: Some(applied) })]
            }
            View::Cluster(cluster) => {
                let position = |api::GroupSummary { group_id, term, leader, applied, .. }| {
                    (group_id, Position { term, leader, applied })
                };
                cluster.groups.into_iter().map(position).collect()
            }
        })
    }
}
