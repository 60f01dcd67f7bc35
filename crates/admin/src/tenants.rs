//! Changes a keyspace together with its shards. The registry's [`Tenants`] view has the rules.

use pontoon_cluster::change_batch;
use pontoon_proto::v1 as api;
use pontoon_proto::v1::admin_server::Admin as _;
use pontoon_registry::internal::{Batch, Tenants, parent_name};
use pontoon_registry::meta_command::Change;
use pontoon_registry::{ClusterVersion, DEFAULT_GROUP, GroupRecord, MetaReply, PutCertificates, Retirement};
use tonic::Status;

use super::{AdminService, Effects, operators, registry_result};

/// The contents of a keyspace.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Contents {
    /// It has never been written to.
    Blank,
    /// A restore into it is announced or unfinished.
    Restoring,
    Used,
}

impl AdminService {
    /// Proposes a batch, and returns the reply to its main change, or the first rejection.
    pub(crate) async fn change_all(&self, batch: Batch) -> Result<MetaReply, Status> {
        let (registry, changes) = (self.registry(), batch.changes().collect::<Vec<_>>());
        if changes.len() > 1 {
            let protected = changes.iter().find_map(|(it, _)| operators::protect_audit_log(&registry, it));
            if let Some(refused) = protected {
                return Ok(refused);
            }
            let effects = Effects::of(changes.iter().map(|(change, _)| *change), &registry);
            let propose = async { registry_result(change_batch(&self.store.node, &batch).await) };
            return self.put_in_force(effects, propose).await;
        }
        match changes.first() {
            Some((change, _)) => self.change((*change).clone()).await,
            None => Ok(MetaReply::default()),
        }
    }

    /// Deletes a group, permanently if there is no `retirement`. Returns the reply, and the shards that were deleted with it.
    pub(crate) async fn delete_tenant(
        &self,
        name: &str,
        group: u64,
        retirement: Option<Retirement>,
        with_shards: bool,
    ) -> Result<(MetaReply, Vec<String>), Status> {
        let registry = self.registry();
        let record = registry.groups.get(&group).filter(|record| with_shards && record.name == name);
        let shards = record.map(|record| Tenants(&registry).shards(record)).unwrap_or_default();
        let named =
            registry.group_named(name).filter(|record| record.group == group && record.id() != DEFAULT_GROUP);
        self.release_names(named.into_iter().chain(shards.iter().copied())).await?;
        let reply = self.change_all(Tenants(&registry).deletion(name, group, &shards, retirement)).await?;
        Ok((reply, shards.into_iter().map(|shard| shard.name.clone()).collect()))
    }

    /// Returns whether `Admin.DeleteKeyspace` covers a group's shards. Restores, moves and standbys discard their unfinished
    /// copies with that call, while the shards may be complete and serve clients.
    pub(crate) async fn is_deleted_with_shards(&self, group: u64) -> Result<bool, Status> {
        let registry = self.registry();
        let live = registry.groups.get(&group).filter(|record| record.retired.is_none());
        let Some(record) = live.filter(|record| !Tenants(&registry).shards(record).is_empty()) else {
            return Ok(false);
        };
        Ok(registry.restore_source(group).is_none() || self.contents(record).await? != Contents::Restoring)
    }

    async fn contents(&self, record: &GroupRecord) -> Result<Contents, Status> {
        // A new keyspace may not be open yet.
        self.wait_until_it_serves(&record.name, record.id()).await?;
        let request = self.relay.own(api::DescribeKeyspaceRequest { name: record.name.clone() });
        let described = self.describe_keyspace(request).await?.into_inner();
        if described.revision == 0 || described.keyspace.is_none_or(|it| it.id != record.group) {
            return Err(Status::unavailable(format!("no replica of {} responds; try again", record.name)));
        }
        let is_blank = described.revision == 1 && described.compact_revision < 0;
        let is_announced = self.registry().restore_source(record.group).is_some();
        Ok(if described.restore.is_some() || (is_blank && is_announced) {
            Contents::Restoring
        } else if is_blank {
            Contents::Blank
        } else {
            Contents::Used
        })
    }

    /// Plans the addition of new certificates to a tenant, which gets `claimed` as further shards. Without certificates it
    /// only checks that those are its shards, and returns `None`.
    pub(crate) async fn certification(
        &self,
        parent: &GroupRecord,
        claimed: &[GroupRecord],
        put: PutCertificates,
    ) -> Result<Option<Batch>, Status> {
        let registry = self.registry();
        let tenants = Tenants(&registry);
        for shard in claimed {
            let is_blank = !put.records.is_empty()
                && !tenants.is_shard(shard, parent)
                && self.contents(shard).await? == Contents::Blank;
            tenants.check_claim(parent, shard, is_blank, put.at_ms).map_err(Status::failed_precondition)?;
        }
        if put.records.is_empty() {
            return Ok(None);
        }
        let claimed: Vec<_> = claimed.iter().collect();
        tenants.certification(parent, &claimed, put).map(Some).map_err(Status::failed_precondition)
    }

    /// Plans the addition of certificates with `from_backup`. The commands of release 0.3 and the `Keyspace` controller give a
    /// shard its parent's key that way, so such a request is checked as a claim of that shard.
    pub(crate) async fn restoration(
        &self,
        record: &GroupRecord,
        put: PutCertificates,
    ) -> Result<Batch, Status> {
        let registry = self.registry();
        let gets_key_of = |parent: &&GroupRecord| {
            let accepted = registry.credentials.of_group(parent.group);
            let mut keys = put.records.iter().map(|it| &it.certificate).filter(|it| !it.revoked);
            keys.any(|new| accepted.iter().any(|it| !it.revoked && it.key_sha256 == new.key_sha256))
        };
        let parent =
            parent_name(&record.name).and_then(|name| registry.group_named(name)).filter(gets_key_of);
        let tenants = Tenants(&registry);
        if let Some(parent) = parent {
            let contents = self.contents(record).await?;
            if contents != Contents::Restoring {
                let claim = tenants.check_claim(parent, record, contents == Contents::Blank, put.at_ms);
                claim.map_err(Status::failed_precondition)?;
                return Ok(tenants.adoption(parent, record, put));
            }
        }
        Ok(Batch::of(Change::PutCertificates(put)))
    }

    /// Checks a request that sets `shard_of`. An empty `parent` removes the setting.
    pub(crate) fn check_shard_of(&self, name: &str, parent: &str) -> Result<(), Status> {
        // The registry ignores the setting under an older cluster version.
        let finalized = self.store.node.require(&self.registry(), ClusterVersion::OLDEST);
        finalized.map_err(|lacking| Status::failed_precondition(lacking.to_string()))?;
        if parent.is_empty() {
            return Ok(());
        }
        Tenants(&self.registry()).check_parent(name, parent).map_err(Status::invalid_argument)
    }
}
