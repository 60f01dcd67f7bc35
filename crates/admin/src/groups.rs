//! Operations shared by user-created groups: keyspaces and logs.

use std::time::Duration;

use pontoon_gateway::Caller;
use pontoon_raft_core::types::GroupId;
use pontoon_registry::{GroupKind, GroupRecord, MetaReply};
use tonic::{Extensions, Status};

use super::staleness::unconfirmed_absence;
use super::{AdminService, LEADER_TIMEOUT};

/// The polling interval while a new group elects its first leader.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

fn not_serving() -> Status {
    Status::deadline_exceeded("it is created, but does not serve yet: a quorum of its stores must be up")
}

/// Returns the user-facing noun for a group kind.
pub(super) fn noun(kind: GroupKind) -> &'static str {
    match kind {
        GroupKind::Meta => "group",
        GroupKind::Kv => "keyspace",
        GroupKind::Log => "log",
    }
}

impl AdminService {
    /// Converts the registry's reply to a creation into the call's result, once the group accepts commands.
    pub(super) async fn created(&self, name: &str, reply: MetaReply) -> Result<GroupRecord, Status> {
        if reply.exists {
            return Err(Status::already_exists(reply.error));
        }
        if !reply.error.is_empty() {
            return Err(Status::invalid_argument(reply.error));
        }
        self.wait_until_it_serves(name, GroupId(reply.group)).await?;
        let record = self.registry().groups.get(&reply.group).cloned();
        let record = record.ok_or_else(|| Status::aborted("it was deleted by a concurrent request"))?;
        // A store without a replica has not seen the first election yet.
        let elected = async {
            while self.remote_positions(vec![&record]).await.values().any(|it| it.leader.is_none()) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(LEADER_TIMEOUT, elected).await.map_err(|_| not_serving())?;
        Ok(record)
    }

    /// Fails if `name` belongs to a group of another kind (a log instead of a keyspace, or the reverse). If
    /// `group` is the id of a soft-deleted group of that name, checks that group instead of the live one.
    pub(super) fn check_kind(&self, kind: GroupKind, name: &str, group: u64) -> Result<(), Status> {
        let registry = self.registry();
        let is_retired = registry.is_retired(name, group);
        let found = if is_retired { registry.groups.get(&group) } else { registry.group_named(name) };
        let Some(other) = found.filter(|g| g.kind() != kind) else { return Ok(()) };
        let (is, meant) = (noun(other.kind()), noun(kind));
        Err(Status::failed_precondition(format!(
            "{name:?} is a {is}, not a {meant}; delete it with `pontoon {is} delete`"
        )))
    }

    /// Returns `group`, or if a request has left the id out, that of the live group `name` or of its unfinished deletion.
    pub(super) fn id_or_named(&self, kind: GroupKind, name: &str, group: u64) -> Result<u64, Status> {
        if group != 0 {
            return Ok(group);
        }
        let registry = self.registry();
        let named = registry.group_named(name).map(|named| named.group);
        let named = named.or_else(|| registry.access().unfinished_deletion(name));
        named.ok_or_else(|| Status::not_found(format!("there is no {} {name:?}", noun(kind))))
    }

    pub(super) async fn delete_group(&self, kind: GroupKind, name: String, group: u64) -> Result<(), Status> {
        self.catch_up().await;
        let group = self.id_or_named(kind, &name, group)?;
        self.check_kind(kind, &name, group)?;
        let with_shards = self.is_deleted_with_shards(group).await?;
        let (reply, _) = self.delete_tenant(&name, group, None, with_shards).await?;
        if reply.error.is_empty() { Ok(()) } else { Err(Status::failed_precondition(reply.error)) }
    }

    /// Returns all groups of a kind that are visible to the caller, sorted by name.
    pub(super) async fn groups_of(&self, caller: &Extensions, kind: GroupKind) -> Vec<GroupRecord> {
        self.catch_up().await;
        let registry = self.registry();
        let all = registry.names.values().filter_map(|id| registry.groups.get(id));
        all.filter(|g| g.kind() == kind && Caller::sees(caller, g)).cloned().collect()
    }

    /// Returns the group with this kind and name, if it is visible to the caller.
    pub(super) async fn group_of(
        &self,
        caller: &Extensions,
        kind: GroupKind,
        name: &str,
    ) -> Result<GroupRecord, Status> {
        let is_current = self.catch_up().await;
        let noun = noun(kind);
        match self.registry().group_named(name).filter(|group| Caller::sees(caller, group)) {
            Some(group) if group.kind() == kind => Ok(group.clone()),
            _ if !is_current => Err(unconfirmed_absence(noun, name)),
            Some(other) => Err(Status::not_found(format!(
                "there is no {noun} {name:?}: it is a {is}; see `pontoon {is} --help`",
                is = self::noun(other.kind())
            ))),
            None => {
                let status = Status::not_found(format!(
                    "there is no {noun} {name:?}; `pontoon {noun} list` shows them"
                ));
                Err(if Caller::is_owner(caller) { status } else { self.with_deleted_id(kind, name, status) })
            }
        }
    }

    /// Returns the keyspace or the log with this name, if it is visible to the caller.
    pub(super) async fn keyspace_or_log(
        &self,
        caller: &Extensions,
        name: &str,
    ) -> Result<GroupRecord, Status> {
        self.group_of(caller, GroupKind::Kv, name).await.or_else(|absent| {
            let is_meant =
                |group: &&GroupRecord| group.kind() == GroupKind::Log && Caller::sees(caller, group);
            self.registry().group_named(name).filter(is_meant).cloned().ok_or(absent)
        })
    }

    pub(super) fn replicas_wanted(&self, record: &GroupRecord) -> u32 {
        if !record.is_cluster_wide() {
            return record.wished;
        }
        u32::try_from(self.registry().target_voters(record)).unwrap_or(u32::MAX)
    }

    /// Opens the group's local replica if it is dormant (on disk but not loaded).
    pub(super) async fn awake(&self, group: GroupId) {
        pontoon_cluster::dormant::awake(&self.store.node, &self.store.directory, group).await;
    }

    /// Waits until a group can serve requests. With a local replica, that means a read barrier succeeds.
    /// Without one, it means that a quorum of the group's stores is up.
    pub(super) async fn wait_until_it_serves(&self, name: &str, group: GroupId) -> Result<(), Status> {
        let serves = async {
            self.awake(group).await;
            loop {
                // Check that the name resolves to this group, and not to an older group of that name that is
                // still shutting down.
                let named = self.store.directory.is_named(name, group);
                let remote = self.store.node.leadership(group).is_none();
                let has_quorum = || {
                    let alive = pontoon_cluster::observed(&self.store.node).alive;
                    self.registry().groups.get(&group.0).is_some_and(|record| record.has_quorum(&alive))
                };
                if named
                    && if remote { has_quorum() } else { self.store.node.read_barrier(group).await.is_ok() }
                {
                    return;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(LEADER_TIMEOUT, serves).await.map_err(|_| not_serving())
    }
}
