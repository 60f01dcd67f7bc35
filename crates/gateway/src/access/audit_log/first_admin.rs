//! Implements `--initial-admin`: the stores of a new cluster create its first admin, and write an audit
//! record for that.
//!
//! Every store runs these steps, and each step is idempotent. The audit keyspace is created last and marks
//! completion, so a restart does not undo a later `keyspace set default --closed=false` or `operator remove`.

use std::time::Duration;

use anyhow::ensure;
use pontoon_cluster::change_registry;
use pontoon_common::now_ms;
use pontoon_proto::v1::{self as api, AddOperatorRequest};
use pontoon_registry::meta_command::{Change, CloseGroup, PutOperator};
use pontoon_registry::{DEFAULT_GROUP, META_GROUP, OperatorRecord, OperatorRole};
use prost::Message as _;

use super::AuditLog;
use crate::access::audit::{self, Audited};
use crate::access::default_keyspace::DefaultKeyspace;
use crate::access::policy::lacks_first_admin;

const RETRY_DELAY: Duration = Duration::from_millis(250);
/// A warning is logged once per this many failed attempts to create the first admin.
const WARNING_INTERVAL: u64 = 40;

impl AuditLog {
    /// Adds an admin that logs in with client certificates of common name `name`, and closes the keyspace
    /// `default` if it is unused. Does nothing if the cluster has or once had an admin. Retries until it succeeds.
    pub async fn add_first_admin(&self, name: &str, default: &DefaultKeyspace) {
        let mut failures = 0_u64;
        while let Err(error) = self.try_first_admin(name, default).await {
            failures += 1;
            if failures.is_multiple_of(WARNING_INTERVAL) {
                tracing::warn!(%error, "--initial-admin cannot be added yet; retrying");
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn try_first_admin(&self, name: &str, default: &DefaultKeyspace) -> anyhow::Result<()> {
        let (node, registry) = (&self.log.store.node, &self.log.store.registry);
        // Check the local registry first, so that a restart does not need a quorum.
        if !lacks_first_admin(&registry.borrow(), name) {
            return Ok(());
        }
        node.read_barrier(META_GROUP).await?;
        if !lacks_first_admin(&registry.borrow(), name) {
            return Ok(());
        }
        let (name, certificates) = (name.to_owned(), vec![name.to_owned()]);
        let request = AddOperatorRequest {
            name: name.clone(),
            role: api::OperatorRole::Admin.into(),
            certificates: certificates.clone(),
            ..AddOperatorRequest::default()
        };
        let audited =
            Audited::new(None, None, "/pontoon.v1.Operators/AddOperator", request.encode_to_vec().into());
        let operator =
            OperatorRecord { name, role: OperatorRole::Admin as i32, owns: Vec::new(), certificates };
        let put = PutOperator { operator: Some(operator), at_ms: now_ms(), ..PutOperator::default() };
        let close = Change::CloseGroup(CloseGroup { group: DEFAULT_GROUP.0, open: false });
        let close = default.is_unused().await?.then_some(close);
        for change in [Change::PutOperator(put)].into_iter().chain(close) {
            let reply = change_registry(node, change).await?;
            ensure!(reply.is_done(), reply.error);
        }
        audit::finish(self, audited.into()).await;
        Ok(())
    }
}
