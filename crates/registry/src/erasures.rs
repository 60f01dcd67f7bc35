//! The erasures that admins have requested, and what the continuous backup has reported on them. A record lets the cluster
//! finish an erasure whose caller or store was interrupted.

use std::collections::BTreeMap;

use pontoon_proto::v1::ErasurePlace;
use pontoon_proto::v1::erasure_place::State;

use super::commands::meta_command::{Change, DeleteGroup};
use super::commands::{MetaCommand, MetaReply};
use super::control::{ControlCommand, Erasure, ErasureReport, Step};
use super::records::Registry;

/// The number of finished erasures whose receipts stay available.
const FINISHED_KEPT: usize = 256;
/// The most unfinished erasures. Every version of the registry has a copy of their records.
const UNFINISHED_MAX: usize = 1024;

/// Whether a place in a receipt has nothing left that the cluster could remove.
#[must_use]
pub fn is_settled(place: &ErasurePlace) -> bool {
    !matches!(place.state(), State::Pending | State::Remains)
}

impl Erasure {
    /// The ids of the keyspace or log, and of its shards.
    pub fn groups(&self) -> impl Iterator<Item = u64> {
        [self.group].into_iter().chain(self.shards.keys().copied())
    }

    /// Whether the continuous backup has nothing left to do.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.backup.iter().all(is_settled)
    }
}

impl ControlCommand {
    /// Deletes the erasure's groups permanently, and records it. A repeated request replaces the backup's report. Needs the
    /// cluster version 0.5.
    #[must_use]
    pub fn erase(erasure: Erasure) -> Self {
        Self { step: Some(Step::Erase(erasure)) }
    }

    /// Records the state of an erasure in the continuous backup, unless it was requested again since.
    #[must_use]
    pub fn report_erasure(erasure: &Erasure, backup: Vec<ErasurePlace>) -> Self {
        let report = ErasureReport { group: erasure.group, repeated_ms: erasure.repeated_ms, backup };
        Self { step: Some(Step::ReportErasure(report)) }
    }
}

impl Registry {
    /// The unfinished and the latest finished erasures, by the id of their keyspace or log.
    #[must_use]
    pub fn erasures(&self) -> &BTreeMap<u64, Erasure> {
        &self.groups.control.erasures
    }

    pub(super) fn erase(&mut self, mut erasure: Erasure) -> MetaReply {
        for id in erasure.groups() {
            // Group 0 is the registry itself.
            if id == 0 || id >= self.next_group {
                return MetaReply::missing(format!("no keyspace or log has ever had the id {id:016x}"));
            }
            if let Some(live) = self.groups.get(&id).filter(|record| record.retired.is_none()) {
                return MetaReply::refused(format!(
                    "{:?} (id {id:016x}) is not deleted; delete it first",
                    live.name
                ));
            }
        }
        let others = self.erasures().values().filter(|it| !it.is_finished() && it.group != erasure.group);
        if others.count() >= UNFINISHED_MAX {
            return MetaReply::refused(format!(
                "{UNFINISHED_MAX} erasures are unfinished; try again when some have finished"
            ));
        }
        for group in erasure.groups() {
            if let Some(name) = self.groups.get(&group).map(|record| record.name.clone()) {
                self.apply(
                    &MetaCommand { change: Some(Change::DeleteGroup(DeleteGroup { name, group })) }
                        .to_bytes(),
                );
            }
        }
        let group = erasure.group;
        if let Some(first) = self.groups.control.erasures.remove(&group) {
            erasure = Erasure {
                repeated_ms: erasure.repeated_ms.max(first.repeated_ms + 1),
                backup: erasure.backup,
                ..first
            };
        }
        self.forget_finished_erasures();
        self.groups.control.erasures.insert(group, erasure);
        MetaReply { group, ..MetaReply::default() }
    }

    pub(super) fn report_erasure(&mut self, report: ErasureReport) -> MetaReply {
        let erasure = self.groups.control.erasures.get_mut(&report.group);
        if let Some(erasure) = erasure.filter(|it| it.repeated_ms == report.repeated_ms) {
            erasure.backup = report.backup;
        }
        MetaReply::default()
    }

    fn forget_finished_erasures(&mut self) {
        let finished = self.erasures().values().filter(|it| it.is_finished());
        let mut finished: Vec<_> = finished.map(|it| (it.repeated_ms, it.group)).collect();
        finished.sort_unstable();
        for (_, group) in finished.into_iter().rev().skip(FINISHED_KEPT) {
            self.groups.control.erasures.remove(&group);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::commands::meta_command::{CreateGroup, RetireGroup};
    use super::super::records::{GroupKind, Retirement, StoreRecord};
    use super::*;

    fn change(registry: &mut Registry, change: Change) -> u64 {
        registry.apply(&MetaCommand { change: Some(change) }.to_bytes()).group
    }

    fn create(registry: &mut Registry, name: &str) -> u64 {
        let create = CreateGroup { name: name.into(), kind: GroupKind::Kv as i32, replicas: 0, wished: 0 };
        change(registry, Change::CreateGroup(create))
    }

    fn retire(registry: &mut Registry, name: &str, group: u64) {
        let retirement = Retirement { at_ms: 1, until_ms: 2 };
        change(registry, Change::RetireGroup(RetireGroup { name: name.into(), group, retirement }));
    }

    fn request(group: u64, at_ms: u64) -> Erasure {
        let backup = vec![ErasurePlace::default()];
        Erasure { group, requested_ms: at_ms, repeated_ms: at_ms, backup, ..Erasure::default() }
    }

    #[test]
    fn only_a_deleted_tenant_is_erased_and_a_repeated_request_needs_a_new_report() {
        let mut registry = Registry::bootstrap([StoreRecord { store: 1, ..StoreRecord::default() }]);
        let (parent, shard) = (create(&mut registry, "a"), create(&mut registry, "a-events"));
        let erasure = Erasure { shards: [(shard, "a-events".into())].into(), ..request(parent, 5) };
        retire(&mut registry, "a", parent);
        for refused in [erasure.clone(), request(0, 5), request(1, 5), request(shard + 1, 5)] {
            let before = registry.clone();
            assert!(!registry.apply(&ControlCommand::erase(refused).to_bytes()).is_done());
            assert_eq!(registry, before);
        }
        retire(&mut registry, "a-events", shard);
        for command in [ControlCommand::erase(erasure.clone()), ControlCommand::erase(request(parent, 5))] {
            assert!(registry.apply(&command.to_bytes()).is_done());
        }
        assert!(registry.groups.keys().eq(&[1]));
        registry.apply(&ControlCommand::report_erasure(&erasure, Vec::new()).to_bytes());
        let recorded = registry.erasures()[&parent].clone();
        assert!(!recorded.is_finished() && recorded.groups().eq([parent, shard]));
        registry.apply(&ControlCommand::report_erasure(&recorded, Vec::new()).to_bytes());
        assert!(registry.erasures()[&parent].is_finished());
        assert_eq!(Registry::decode(&registry.encode_to_vec()), Ok(registry));
    }

    #[test]
    fn an_unfinished_erasure_outlives_any_number_of_finished_ones() {
        let mut registry = Registry { next_group: 1000, ..Registry::default() };
        registry.erase(request(2, 0));
        for group in 3..1000 {
            registry.erase(Erasure { backup: Vec::new(), ..request(group, group) });
        }
        assert!(
            registry.erasures().keys().copied().eq([2].into_iter().chain(999 - FINISHED_KEPT as u64..1000))
        );
    }
}
