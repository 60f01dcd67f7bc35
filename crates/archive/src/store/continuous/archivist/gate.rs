//! Decides when the store's [`FenceGate`](pontoon_kv::internal::FenceGate) lets clients pass.
//!
//! A note in the store's log records that the cluster has a standby, so that the store knows after a restart that it must not serve
//! without the ownership log. If it cannot reach the bucket, a majority of the stores can answer for it: they have served all
//! along, and know of no fence.

use std::time::Duration;

use pontoon_bucket::Bucket;
use pontoon_kv::internal::Held;
use pontoon_measure::works::Work;
use pontoon_proto::v1::{FenceReport, HealthResponse};
use pontoon_raft_core::types::GroupId;
use pontoon_registry::{AUDIT_NAME, ClusterVersion, GroupKind, GroupRecord};

use super::fencing::wanted_fence;
use super::{Archivist, AskHealth};
use crate::format::fence::{Fence, Ownership};
use crate::format::history;

const NOTE: &str = "has-standby";
/// The time for which a read of the bucket is awaited before the other stores are asked.
const CONSULT_INTERVAL: Duration = Duration::from_millis(500);

fn reports(health: &HealthResponse) -> impl Iterator<Item = FenceReport> {
    health.reports.iter().filter(|it| it.store != health.store).filter_map(|it| it.fence_report)
}

/// Whether a majority of the stores serves clients, and knows of no fence.
fn is_vouched_for(health: &HealthResponse) -> bool {
    2 * reports(health).filter(|it| it.is_unfenced).count() > health.reports.len() + health.silent.len()
}

impl Archivist {
    pub(super) fn close_gate(&self) {
        let gate = self.store.engine.fence_gate();
        gate.set_standby(self.store.node.log().note(NOTE).is_some_and(|note| !note.is_empty()));
        gate.close();
        self.exempt_audit_log();
    }

    /// The operators cannot change the cluster without the audit log.
    fn exempt_audit_log(&self) {
        self.store
            .engine
            .fence_gate()
            .exempt(self.store.registry.borrow().group_named(AUDIT_NAME).map(GroupRecord::id));
    }

    fn record_standby(&self, has_standby: bool) {
        let gate = self.store.engine.fence_gate();
        if gate.has_standby() != has_standby {
            let note: &[u8] = if has_standby { b"1" } else { b"" };
            // A log that fails stops the store.
            let _ = self.store.node.log().submit_note(NOTE, note, Box::new(drop));
            gate.set_standby(has_standby);
        }
    }

    /// Reads the ownership log before the store may upload, because clients must not wait for a quorum of the registry. Returns
    /// the history and its log. Ignores errors of the bucket, which the caller meets too.
    pub(super) async fn read_fence_early(&self, work: &Work) -> Option<(Bucket, Ownership)> {
        let (gate, own) = (self.store.engine.fence_gate(), self.store.node.identity().lineage);
        let (read, registry) = (gate.awaited_read(), self.store.registry());
        if read.is_none() && !gate.has_standby() {
            return None;
        }
        let root = self.bucket.key_id().and_then(|id| self.bucket.encrypting_with(&id));
        let Some(history) = history::attach(
            root.as_ref().unwrap_or(&self.bucket),
            self.store.header.cluster,
            &registry,
            own,
            false,
        )
        .await
        .ok()?
        else {
            // A store that knows of a standby may lack the history's key.
            read.into_iter().filter(|_| !gate.has_standby()).for_each(|read| gate.open(read));
            return None;
        };
        let mut ownership = Ownership::default();
        ownership.read(&history).await.ok()?;
        self.update_gate(&ownership, read, work);
        Some((history, ownership))
    }

    /// Asks the other stores while this one has not read the ownership log, until the future is dropped.
    pub(super) async fn consult_peers(&self, health: &AskHealth, work: &Work) {
        let (gate, mut awaited) = (self.store.engine.fence_gate(), None);
        let report = || self.store.works().details::<FenceReport>().unwrap_or_default();
        work.details(report());
        loop {
            let read = gate.awaited_read();
            if let Some(read) = std::mem::replace(&mut awaited, read).filter(|before| Some(*before) == read)
                && let Some(health) = health().await
                && gate.awaited_read() == Some(read)
            {
                self.exempt_audit_log();
                self.record_standby(gate.has_standby() || reports(&health).any(|it| it.has_standby));
                if is_vouched_for(&health) {
                    gate.open(read);
                    work.details(FenceReport { is_unfenced: true, ..report() });
                }
            }
            tokio::time::sleep(CONSULT_INTERVAL).await;
        }
    }

    /// Holds back the groups that the last record is not applied to, and reports that. `read` is what the gate awaited before that
    /// record was read.
    pub(super) fn update_gate(&self, ownership: &Ownership, read: Option<u64>, work: &Work) {
        let (gate, fence) = (self.store.engine.fence_gate(), ownership.current());
        let (held, is_served) =
            if ownership.exists() { self.compare_with(&fence) } else { (Held::default(), true) };
        self.exempt_audit_log();
        gate.hold(held);
        self.record_standby(ownership.has_standby() || fence.newest().is_some());
        read.into_iter().for_each(|read| gate.open(read));
        let before: FenceReport = self.store.works().details().unwrap_or_default();
        work.details(FenceReport {
            is_unfenced: fence.newest().is_none(),
            served_record: if is_served { ownership.number() } else { before.served_record },
            ..before
        });
    }

    /// Returns the groups that lack a record's fence or raise, and whether all open replicas serve that it does not fence.
    fn compare_with(&self, fence: &Fence) -> (Held, bool) {
        let (registry, mut held, mut is_served) = (self.store.registry(), Held::default(), true);
        let wanted = |group| wanted_fence(&registry, fence, group).is_some();
        if fence.newest().is_some() {
            held.groups =
                registry.groups.values().map(GroupRecord::id).filter(|group| wanted(*group)).collect();
            // The registry on disk may be old.
            held.after = Some(GroupId(registry.groups.keys().copied().max().unwrap_or(0)));
        }
        // A log cannot apply its raise before the cluster version 0.5, and would be held until then.
        let can_raise = |group: &GroupId| {
            registry.version() >= ClusterVersion::V0_5
                || registry.group(*group).is_none_or(|record| record.kind() != GroupKind::Log)
        };
        let raised = fence.raises.keys().map(|group| GroupId(*group)).filter(can_raise);
        held.groups.extend(raised.filter(|group| self.store.node.log().replica(*group).is_some()));
        for replica in self.replicas() {
            let (group, is_fenced) = (replica.group(), replica.standby_fence().is_some());
            let raise = fence.raises.get(&group.0).filter(|_| !replica.is_loading());
            let lacks_raise = raise.is_some_and(|raise| replica.raise_command(raise.id, raise.by).is_some());
            if !lacks_raise && (is_fenced || !wanted(group)) {
                held.groups.remove(&group);
            }
            is_served &= wanted(group) || !(is_fenced || lacks_raise);
        }
        (held, is_served)
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::v1::{SilentStore, StoreHealth};

    use super::*;

    #[test]
    fn only_a_majority_of_other_stores_replaces_a_read_of_the_bucket() {
        let is_vouched = |unfenced: &[bool], silent| {
            let report = |(store, &is_unfenced)| StoreHealth {
                store,
                fence_report: Some(FenceReport { is_unfenced, ..FenceReport::default() }),
                ..StoreHealth::default()
            };
            let (reports, silent) =
                ((0..).zip(unfenced).map(report).collect(), vec![SilentStore::default(); silent]);
            is_vouched_for(&HealthResponse { reports, silent, ..HealthResponse::default() })
        };
        assert!(is_vouched(&[false, true, true], 0) && is_vouched(&[false, true, true, true], 1));
        assert!(!is_vouched(&[true, true, false], 0) && !is_vouched(&[false, true, true], 2));
    }
}
