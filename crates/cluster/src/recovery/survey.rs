//! Collects the Raft state of surviving replicas from running stores.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use pontoon_node::Node;
use pontoon_node::internal::connected_peers;
use pontoon_node::internal::recovery::{Left, left_in};
use pontoon_platform::task::spawn_blocking;
use pontoon_proto::peer::v1::survivor_client::SurvivorClient;
use pontoon_proto::peer::v1::survivor_server::Survivor;
use pontoon_proto::peer::v1::{self as pb, SurveyReply, SurveyRequest, SurveyedReplica};
use pontoon_raft_core::types::{Configuration, GroupId, HardState, LogIndex, ReplicaId, StoreId, Term};
use tonic::{Request, Response, Status};

use crate::net::rpc::check_cluster;
use crate::replicas::force::FollowedRecovery;

/// The most groups in one request. It keeps the request below the peer listener's size limit.
const GROUPS_PER_REQUEST_MAX: usize = 512;
/// The timeout of one request. A store that misses it counts as unresponsive.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Serves the peers' surveys, and makes this store's own.
#[derive(Clone, Debug)]
pub(crate) struct Surveyor {
    pub(crate) node: Node,
    pub(crate) cluster: u64,
    pub(crate) followed: FollowedRecovery,
}

impl Surveyor {
    /// Asks each store about its groups. The result omits the stores that do not respond.
    pub(super) async fn ask_all(
        &self,
        asked: &BTreeMap<StoreId, Vec<u64>>,
    ) -> BTreeMap<StoreId, SurveyReply> {
        let replies = join_all(asked.iter().map(|(store, groups)| self.ask(*store, groups))).await;
        asked.keys().zip(replies).filter_map(|(store, reply)| Some((*store, reply?))).collect()
    }

    async fn ask(&self, store: StoreId, groups: &[u64]) -> Option<SurveyReply> {
        let is_own = store == self.node.store();
        if !is_own && !self.node.transport().is_linked(store) {
            return None;
        }
        let mut client = SurvivorClient::new(self.node.transport().channel(store));
        let (mut pages, mut all) = (groups.chunks(GROUPS_PER_REQUEST_MAX), None::<SurveyReply>);
        loop {
            let request =
                SurveyRequest { cluster: self.cluster, groups: pages.next().unwrap_or_default().to_vec() };
            let call = async {
                if is_own { self.survey(Request::new(request)).await } else { client.survey(request).await }
            };
            let reply = tokio::time::timeout(REQUEST_TIMEOUT, call).await.ok()?.ok()?.into_inner();
            match &mut all {
                Some(all) => all.replicas.extend(reply.replicas),
                None => all = Some(reply),
            }
            if pages.len() == 0 {
                return all;
            }
        }
    }
}

#[tonic::async_trait]
impl Survivor for Surveyor {
    async fn survey(&self, request: Request<SurveyRequest>) -> Result<Response<SurveyReply>, Status> {
        let SurveyRequest { cluster, groups } = request.into_inner();
        check_cluster(self.cluster, cluster)?;
        let (node, followed, in_doubt) = (&self.node, self.followed.version(), self.node.in_doubt());
        let groups: Vec<_> =
            groups.into_iter().map(GroupId).filter(|it| node.log().replica(*it).is_some()).collect();
        // The status also waits until the shard has handled the messages that it has received.
        let statuses = join_all(groups.iter().map(|group| node.group_status(*group))).await;
        let (log, read) = (node.log().clone(), groups.clone());
        let logs =
            spawn_blocking(move || read.into_iter().map(|it| left_in(&log, it)).collect::<Option<Vec<_>>>());
        let logs =
            logs.await.ok().flatten().ok_or_else(|| Status::unavailable("a log is changing; retry"))?;
        let stateless = node.lost_states();
        let replicas =
            groups.into_iter().zip(statuses).zip(logs).map(|((group, status), left)| SurveyedReplica {
                group: group.0,
                number: left.replica.number,
                term: left.hard_state.term.0,
                commit: status.as_ref().map_or(left.commit, |status| status.core.commit_index).0,
                last_index: left.last_index.0,
                last_term: left.last_term.0,
                configuration: Some(encode(&left.configuration)),
                in_doubt: status.map_or(in_doubt, |status| status.core.in_doubt),
                is_stateless: stateless.binary_search(&group).is_ok(),
            });
        let linked = connected_peers(node).into_iter().collect();
        Ok(Response::new(SurveyReply { followed, linked, in_doubt, replicas: replicas.collect() }))
    }
}

fn encode(configuration: &Configuration) -> pb::Configuration {
    let list = |set: &BTreeSet<ReplicaId>| set.iter().flat_map(|it| [it.store.0, it.number]).collect();
    pb::Configuration {
        voters: list(&configuration.voters),
        outgoing_voters: list(&configuration.outgoing_voters),
        learners: list(&configuration.learners),
        next_learners: list(&configuration.next_learners),
        auto_leave: configuration.auto_leave,
    }
}

/// Returns the Raft state of a replica that `store` has described.
pub(super) fn left_of(store: StoreId, replica: &SurveyedReplica) -> Left {
    let set = |list: &[u64]| {
        list.as_chunks()
            .0
            .iter()
            .map(|&[store, number]| ReplicaId { store: StoreId(store), number })
            .collect()
    };
    let configuration = replica.configuration.as_ref().map(|it| Configuration {
        voters: set(&it.voters),
        outgoing_voters: set(&it.outgoing_voters),
        learners: set(&it.learners),
        next_learners: set(&it.next_learners),
        auto_leave: it.auto_leave,
    });
    Left {
        replica: ReplicaId { store, number: replica.number },
        hard_state: HardState { term: Term(replica.term), voted_for: None },
        commit: LogIndex(replica.commit),
        last_index: LogIndex(replica.last_index),
        last_term: Term(replica.last_term),
        configuration: configuration.unwrap_or_default(),
    }
}
