//! Closes new keyspaces once the cluster has an admin, and lists those that are open.

use pontoon_proto::v1::GroupSample;
use pontoon_registry::internal::Batch;
use pontoon_registry::meta_command::{Change, CloseGroup, LimitGroup, PutOperator};
use pontoon_registry::{DEFAULT_GROUP, GroupKind, MetaReply, OperatorRole, Registry};
use tonic::Status;

use crate::AdminService;

/// The most open keyspaces that a health response names.
const OPEN_NAMES_MAX: usize = 20;

fn close(group: u64) -> Change {
    Change::CloseGroup(CloseGroup { group, open: false })
}

/// Returns the keyspaces that are open; `None` in a cluster without an admin, where none can be closed.
pub(crate) fn open_keyspaces(registry: &Registry) -> Option<GroupSample> {
    registry.operators.ask_for_login().then(|| {
        let keyspaces =
            registry.groups.values().filter(|it| it.kind() == GroupKind::Kv && it.retired.is_none());
        let mut open = keyspaces.filter(|it| !registry.is_closed(it.id()));
        let names: Vec<_> = open.by_ref().take(OPEN_NAMES_MAX).map(|it| it.name.clone()).collect();
        GroupSample { count: (names.len() + open.count()) as u64, names }
    })
}

impl AdminService {
    /// Proposes a change. A keyspace that it creates is closed if the cluster has an admin.
    pub(super) async fn propose_closed(&self, change: Change) -> Result<MetaReply, Status> {
        let (create, limits) = match &change {
            Change::CreateGroup(create) if create.kind() == GroupKind::Kv => (create, None),
            Change::CreateGroupWithin(it) if it.create.kind() == GroupKind::Kv => {
                (&it.create, Some(it.limits))
            }
            _ => return self.propose(change).await,
        };
        let has_admin = || self.registry().operators.ask_for_login();
        let (reply, rest) = if has_admin() {
            let reply = self.propose(Change::CreateClosedGroup(create.clone())).await?;
            let limit = limits.map(|change| Change::LimitGroup(LimitGroup { group: reply.group, change }));
            (reply, limit)
        } else {
            // The local registry may have lagged behind the first admin. It is current once it has applied the creation.
            let reply = self.propose(change).await?;
            let close = has_admin().then(|| close(reply.group));
            (reply, close)
        };
        match rest.filter(|_| reply.is_done()) {
            Some(change) => Ok(MetaReply { error: self.propose(change).await?.error, ..reply }),
            None => Ok(reply),
        }
    }

    /// Adds or replaces an operator. The first admin also closes `default`, unless clients already use it.
    pub(super) async fn put_operator(&self, put: PutOperator) -> Result<MetaReply, Status> {
        let is_admin = put.operator.as_ref().is_some_and(|operator| operator.role() == OperatorRole::Admin);
        let is_first = is_admin && !self.registry().operators.ask_for_login();
        let after = (is_first && self.default_keyspace.is_unused().await?).then(|| close(DEFAULT_GROUP.0));
        self.change_all(Batch::new(Vec::new(), Change::PutOperator(put), after.into_iter().collect())).await
    }
}
