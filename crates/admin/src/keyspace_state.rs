//! The state of a local keyspace replica, from which the health report and the console's table derive theirs.

use pontoon_common::diagnosis::{FENCED_ALARM, MOVED_ALARM, is_nearly_full};
use pontoon_kv::Keyspace;
use pontoon_proto::etcdserverpb::{AlarmMember, AlarmType};
use pontoon_proto::v1::{self as api, KeyspaceCondition};

use crate::AdminService;

/// The progress of a load into a keyspace, which rejects its clients from the announcement on.
enum Load {
    Announced,
    Begun(api::UnfinishedRestore),
}

/// The facts that decide whether a keyspace serves its clients.
pub(crate) struct KeyspaceState<'a> {
    keyspace: &'a Keyspace,
    has_failed: bool,
    quota_bytes: u64,
    alarms: Vec<AlarmMember>,
    load: Option<Load>,
    is_standby_copy: bool,
}

impl AdminService {
    pub(crate) fn keyspace_state<'a>(&self, keyspace: &'a Keyspace) -> KeyspaceState<'a> {
        let (registry, group) = (self.store.registry(), keyspace.group());
        let announced =
            || (registry.restore_source(group.0).is_some() && keyspace.is_blank()).then_some(Load::Announced);
        KeyspaceState {
            keyspace,
            has_failed: self.store.node.stopped_replicas().borrow().contains(&group),
            quota_bytes: keyspace.quota_bytes(&self.limits),
            alarms: keyspace.alarms(),
            load: keyspace.unfinished_restore().map(Load::Begun).or_else(announced),
            is_standby_copy: registry.is_standby_copy(group.0),
        }
    }
}

impl KeyspaceState<'_> {
    fn raised(&self, alarm: AlarmType) -> impl Iterator<Item = &AlarmMember> {
        self.alarms.iter().filter(move |raised| raised.alarm() == alarm)
    }

    fn has(&self, alarm: AlarmType) -> bool {
        self.raised(alarm).next().is_some()
    }

    /// Returns the first reason why the keyspace does not serve, if it has a leader.
    pub(crate) fn condition(&self) -> KeyspaceCondition {
        if self.load.is_some() {
            KeyspaceCondition::Restoring
        } else if self.has_failed {
            KeyspaceCondition::Failed
        } else if self.has(AlarmType::Corrupt) {
            KeyspaceCondition::Corrupt
        } else if self.has(AlarmType::Nospace) {
            KeyspaceCondition::Full
        } else {
            KeyspaceCondition::Serves
        }
    }

    /// Returns whether the health report lists the replica. A standby's copy is meant to stay unfinished.
    pub(crate) fn is_unwell(&self) -> bool {
        self.has_failed
            || !self.alarms.is_empty()
            || is_nearly_full(self.keyspace.size_bytes(), self.quota_bytes)
            || matches!(self.load, Some(Load::Begun(_))) && !self.is_standby_copy
    }

    /// Adds the state to a replica's report.
    pub(crate) fn describe(self, replica: &mut api::ReplicaHealth) {
        let keyspace = self.keyspace;
        (replica.size_bytes, replica.quota_bytes) = (keyspace.size_bytes(), self.quota_bytes);
        let raised = [AlarmType::Nospace, AlarmType::Corrupt].into_iter().filter(|alarm| self.has(*alarm));
        replica.alarms = raised.map(|alarm| alarm.as_str_name().to_owned()).collect();
        replica.alarms.extend(keyspace.fence().map(|_| FENCED_ALARM.to_owned()));
        replica.alarms.extend(keyspace.move_state().finished.then(|| MOVED_ALARM.to_owned()));
        // Stores raise the corruption alarm without a member id, so an alarm with one came from a client.
        replica.corrupt_by_client = self.has(AlarmType::Corrupt)
            && self.raised(AlarmType::Corrupt).all(|raised| raised.member_id != 0);
        replica.alarm_of_quota = keyspace.is_over_quota();
        replica.restore = self.load.map(|load| match load {
            Load::Announced => api::UnfinishedRestore { follows: self.is_standby_copy, ..Default::default() },
            Load::Begun(restore) => restore,
        });
    }
}
