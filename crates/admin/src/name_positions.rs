//! Records the position of a keyspace or log under the names that it is about to give up. The registry's `name_floors.rs` has the
//! design.

use std::time::Duration;

use futures_util::future::join_all;
use pontoon_cluster::{hosts, record_positions};
use pontoon_kv::keyspace::HostMeaning;
use pontoon_proto::v1 as api;
use pontoon_proto::v1::disaster_recovery_client::DisasterRecoveryClient;
use pontoon_registry::internal::{NamePosition, RecordPositions};
use pontoon_registry::{ClusterVersion, DEFAULT_GROUP, GroupRecord, canonical_host};
use tonic::{Request, Status};

use crate::{AdminService, registry_result, remote};

/// The time for which a replica waits for a quorum to confirm its position.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(1);
/// The amount that is added to the revision of a keyspace without a quorum. It exceeds the raise of a restore from a backup that
/// is 100 days old.
const UNCONFIRMED_REVISIONS: i64 = 1_000_000_000_000;

impl AdminService {
    /// Returns the position of a keyspace or log, from one of its replicas.
    pub(crate) async fn keyspace_position(
        &self,
        mut request: Request<api::DescribePositionRequest>,
    ) -> Result<api::DescribePositionResponse, Status> {
        let (registry, id) = (self.registry(), request.get_ref().id);
        let record = registry.groups.get(&id).filter(|record| record.floor_name().is_some());
        let record =
            record.ok_or_else(|| Status::not_found(format!("there is no keyspace with the id {id:016x}")))?;
        let silent = || Status::unavailable(format!("no replica of {} responds", record.name));
        if self.is_remote(record) {
            let mut client = DisasterRecoveryClient::new(self.forward_to_voter(record, &mut request).await?);
            return remote::optional(client.describe_position(request)).await.ok_or_else(silent);
        }
        self.awake(record.id()).await;
        let barrier = tokio::time::timeout(BARRIER_TIMEOUT, self.store.node.read_barrier(record.id())).await;
        let is_current = matches!(barrier, Ok(Ok(_)));
        if let Some(log) = self.store.directory.log(record.id()) {
            return Ok(self.log_position(&log, is_current));
        }
        let keyspace = self.store.directory.keyspace(record.id()).ok_or_else(silent)?;
        Ok(keyspace.position(is_current, registry.restore_source(id).is_some()))
    }

    /// Records the positions of keyspaces and logs that are about to be deleted.
    pub(crate) async fn release_names(
        &self,
        records: impl Iterator<Item = &GroupRecord>,
    ) -> Result<(), Status> {
        let names = |record: &GroupRecord| [record.floor_name().as_slice(), record.aliases()].concat();
        self.release(records.map(|record| (record, names(record))).collect()).await
    }

    /// Records the positions behind the host names that a change of a keyspace's aliases leads elsewhere. A new alias may have
    /// selected `default` so far. That is only a guess, so a keyspace that is not behind `default` keeps its history.
    pub(crate) async fn release_aliases(
        &self,
        record: &GroupRecord,
        change: &api::SetKeyspaceRequest,
    ) -> Result<(), Status> {
        let registry = self.registry();
        let canonical = |hosts: &[String]| hosts.iter().map(|host| canonical_host(host)).collect::<Vec<_>>();
        let (mut removed, mut added) = (canonical(&change.remove_aliases), canonical(&change.add_aliases));
        removed.retain(|host| record.aliases().contains(host) && !added.contains(host));
        added.retain(|host| {
            !registry.is_store_host(host)
                && matches!(hosts::meaning(&registry, host), Some(HostMeaning::Cluster))
        });
        if !added.is_empty() && self.has_reached(record.group, DEFAULT_GROUP.0).await {
            added.clear();
        }
        let default = registry.group(DEFAULT_GROUP).map(|default| (default, added));
        self.release([(record, removed)].into_iter().chain(default).collect()).await
    }

    /// Returns whether the revision and the term of the keyspace `group` are at least those of `other`.
    async fn has_reached(&self, group: u64, other: u64) -> bool {
        let position =
            async |id| self.keyspace_position(self.relay.own(api::DescribePositionRequest { id })).await;
        match (position(group).await, position(other).await) {
            (Ok(own), Ok(other)) => {
                other.is_current && own.revision >= other.revision && own.term >= other.term
            }
            _ => false,
        }
    }

    async fn release(&self, mut keyspaces: Vec<(&GroupRecord, Vec<String>)>) -> Result<(), Status> {
        let registry = self.registry();
        if self.store.node.require(&registry, ClusterVersion::V0_5).is_err() {
            return Ok(());
        }
        keyspaces.retain(|(record, names)| {
            !registry.is_standby_copy(record.group) && record.retired.is_none() && !names.is_empty()
        });
        let positions =
            join_all(keyspaces.into_iter().map(|(record, names)| self.name_position(record.group, names)));
        let positions: Vec<_> = positions.await.into_iter().flatten().collect();
        if positions.is_empty() {
            return Ok(());
        }
        registry_result(record_positions(&self.store.node, &RecordPositions { positions }).await).map(drop)
    }

    /// Returns `None` if the keyspace has never served a client.
    async fn name_position(&self, group: u64, names: Vec<String>) -> Option<NamePosition> {
        let request = self.relay.own(api::DescribePositionRequest { id: group });
        // A keyspace that has lost its replicas must still be deletable.
        let api::DescribePositionResponse { revision, term, is_current, is_incoming, has_left, passed_floor } =
            self.keyspace_position(request).await.unwrap_or_default();
        let floor = self.registry().name_floor(group).map_or(0, |floor| floor.revision);
        let revision =
            if is_current { revision } else { revision.max(floor).saturating_add(UNCONFIRMED_REVISIONS) };
        (!(is_incoming && is_current)).then_some(NamePosition {
            group,
            names,
            revision,
            term,
            has_left,
            passed_floor,
        })
    }
}
