//! Asks the peers for lost versions, and which states they hold intact. A state is replaced only if one of them does.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use pontoon_kv::Engine;
use pontoon_kv::repair::LostVersions;
use pontoon_node::Node;
use pontoon_node::internal::alive_stores;
use pontoon_proto::peer::v1::IntactStatesRequest;
use pontoon_proto::peer::v1::replicas_client::ReplicasClient;
use pontoon_raft_core::types::{GroupId, StoreId};
use pontoon_registry::Registry;

use super::Repairer;

/// The most groups in one request. It keeps the request below the peer listener's size limit.
const GROUPS_PER_REQUEST_MAX: usize = 512;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const VERSIONS_TIMEOUT: Duration = Duration::from_secs(10);
/// A response has about 1 MiB of versions, plus one value of any size.
const VERSIONS_BYTES_MAX: usize = 64 << 20;

/// Returns the groups of a peer's request whose states this store could supply. Blocks.
pub(crate) fn intact_here(node: &Node, engine: &Engine, request: &IntactStatesRequest) -> Vec<u64> {
    let (damage, mut unfit) = (engine.damage(), node.stopped_replicas().borrow().clone());
    unfit.extend(node.lost_states());
    let is_intact = |group: GroupId, compacted: u64| {
        (node.dormant_at(group).is_some() || node.progress(group).is_some())
            && !unfit.contains(&group)
            // A replica that is further behind needs a snapshot itself.
            && node.log().group(group).is_some_and(|log| log.last_index.0 >= compacted)
            && damage.of(group).is_none()
    };
    let asked = request.groups.iter().zip(&request.compacted_indexes);
    asked
        .filter(|(group, compacted)| is_intact(GroupId(**group), **compacted))
        .map(|(group, _)| *group)
        .collect()
}

impl Repairer {
    /// Returns, for each of `groups` that has one, another voter's store that responds and holds an intact state.
    pub(super) async fn intact_peers(
        &self,
        registry: &Registry,
        groups: BTreeSet<GroupId>,
    ) -> BTreeMap<GroupId, StoreId> {
        let (reached, mut by_store) = (self.reached(), BTreeMap::<_, Vec<_>>::new());
        for record in groups.into_iter().filter_map(|group| registry.group(group)) {
            for voter in record.voters().filter(|voter| reached.contains(&voter.store)) {
                by_store.entry(StoreId(voter.store)).or_default().push(record.id());
            }
        }
        let asked = by_store.iter().map(|(store, groups)| async move {
            self.ask(*store, groups).await.into_iter().map(move |group| (group, *store))
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    fn reached(&self) -> BTreeSet<u64> {
        let mut others = alive_stores(&self.store.node);
        others.remove(&self.store.node.store().0);
        others
    }

    /// Returns the stores of a group's other voters that this store reaches.
    pub(super) fn reached_voters(&self, registry: &Registry, group: GroupId) -> Vec<StoreId> {
        let reached = self.reached();
        let voters = registry.group(group).into_iter().flat_map(|record| record.voters());
        voters.filter(|voter| reached.contains(&voter.store)).map(|voter| StoreId(voter.store)).collect()
    }

    /// Fetches each part of the lost versions from the first of `peers` that has it.
    pub(super) async fn fetch(&self, lost: &mut LostVersions, mut peers: Vec<StoreId>) {
        'requests: while let Some(request) = lost.request(self.store.header.cluster) {
            for store in peers.clone() {
                let client = ReplicasClient::new(self.store.node.transport().channel(store));
                let mut client = client.max_decoding_message_size(VERSIONS_BYTES_MAX);
                let Ok(Ok(reply)) = tokio::time::timeout(VERSIONS_TIMEOUT, client.versions(request)).await
                else {
                    peers.retain(|peer| *peer != store);
                    continue;
                };
                if lost.accept(reply.into_inner()) {
                    continue 'requests;
                }
            }
            lost.skip();
        }
    }

    async fn ask(&self, store: StoreId, groups: &[GroupId]) -> Vec<GroupId> {
        let channel = self.store.node.transport().channel(store);
        let (mut client, mut intact) = (ReplicasClient::new(channel), Vec::new());
        for groups in groups.chunks(GROUPS_PER_REQUEST_MAX) {
            let compacted =
                |group: &GroupId| self.store.node.log().group(*group).map_or(0, |log| log.snapshot.index.0);
            let request = IntactStatesRequest {
                cluster: self.store.header.cluster,
                groups: groups.iter().map(|group| group.0).collect(),
                compacted_indexes: groups.iter().map(compacted).collect(),
            };
            match tokio::time::timeout(REQUEST_TIMEOUT, client.intact_states(request)).await {
                Ok(Ok(reply)) => intact.extend(reply.into_inner().groups.into_iter().map(GroupId)),
                _ => break,
            }
        }
        intact
    }
}
