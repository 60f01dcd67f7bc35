//! Tracks the times for which this store has confirmed its part of the backup. `pontoon_cluster`'s module `restorable` combines
//! the reports of all stores.
//!
//! A leader confirms a whole second once the bucket has all entries that were committed by then, in samples that a restore to that
//! second includes ([`Sample::precedes`]).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pontoon_node::Node;
use pontoon_proto::v1::{BackupCoverage, Tenure};
use pontoon_raft_core::types::{GroupId, LogIndex, StoreId};
use pontoon_registry::{META_GROUP, Registry};

use crate::format::timeline::Sample;

/// A leadership is listed for this time after its begin and its end, so that one group's change of leader does not withhold the
/// confirmation of the seconds around it.
const LISTED_MS: u64 = 10_000;
/// The most leaderships in a report. The others narrow the store's own range, which is safe.
const LISTED_MAX: usize = 2000;

/// The times for which the bucket has the registry's catalogue, at the registry's leader.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Catalogued {
    pub(super) since_ms: u64,
    pub(super) until_ms: u64,
    /// The time of the last comparison with the registry.
    pub(super) observed_ms: u64,
    /// The number of catalogues that wait for their upload.
    pub(super) queued: usize,
}

impl Catalogued {
    /// Confirms the last comparison, unless a catalogue is outstanding.
    pub(super) fn settle(&mut self) {
        if self.queued == 0 {
            self.until_ms = self.observed_ms;
        }
    }
}

/// A group that this store leads, and has led only briefly or has changes of.
#[derive(Debug, Default)]
struct Led {
    tenure: Tenure,
    /// Whether the bucket has all of the group, so that the confirmation advances with every tick.
    is_current: bool,
    /// The last tick whose committed entries are all applied and sampled.
    applied_ms: u64,
    /// A later tick, and the index that must be applied before it counts.
    awaited: Option<(u64, LogIndex)>,
    /// The value of `applied_ms` when the upload in flight began.
    reading_ms: u64,
}

impl Led {
    fn tenure_at(&self, tick_ms: u64) -> Tenure {
        Tenure { until_ms: if self.is_current { tick_ms } else { self.tenure.until_ms }, ..self.tenure }
    }

    /// Withdraws the seconds that a restore would not reach with a sample of this span.
    fn exclude(&mut self, from_ms: u64, at_ms: u64) {
        let since_ms = Sample::earliest_preceded_ms(at_ms);
        if from_ms < since_ms {
            self.tenure.since_ms = self.tenure.since_ms.max(since_ms);
        }
    }
}

#[derive(Debug)]
pub(super) struct Coverage {
    node: Node,
    history: u64,
    lost_ms: u64,
    since_ms: u64,
    previous_ms: u64,
    tick_ms: u64,
    /// The last term and leader that each open replica has had.
    followed: BTreeMap<GroupId, (u64, StoreId)>,
    /// The number of entries of `followed` by leader.
    leaders: BTreeMap<StoreId, usize>,
    /// The replicas without a leader. At first these are all, because the store may have led them before it started.
    leaderless: BTreeSet<GroupId>,
    is_starting: bool,
    /// Any other group that this store leads is confirmed up to the current tick.
    led: BTreeMap<GroupId, Led>,
    ended: VecDeque<Tenure>,
}

impl Coverage {
    /// `lost_ms` is the last time at which the bucket had lost objects, or 0.
    pub(super) fn new(node: &Node, history: u64, lost_ms: u64) -> Self {
        Self {
            node: node.clone(),
            history,
            lost_ms,
            since_ms: 0,
            previous_ms: 0,
            tick_ms: 0,
            followed: BTreeMap::new(),
            leaders: BTreeMap::new(),
            leaderless: node.log().groups().into_iter().collect(),
            is_starting: true,
            led: BTreeMap::new(),
            ended: VecDeque::new(),
        }
    }

    /// Begins a tick. The caller must then [observe](Self::observe) every group that has changed or is not uploaded.
    pub(super) fn tick(&mut self, now_ms: u64) {
        self.previous_ms = std::mem::replace(&mut self.tick_ms, now_ms);
    }

    /// Takes a group's current leader. Returns the term if this store leads the group, which then stays unconfirmed until it is
    /// [`Self::sampled`].
    pub(super) fn observe(&mut self, id: GroupId) -> Option<u64> {
        let (own, before) = (self.node.store(), self.followed.get(&id).copied());
        let now = match self.node.leadership(id).filter(|_| self.node.progress(id).is_some()) {
            Some((term, Some(leader))) => Some((term, leader)),
            // A replica that is being added has acknowledged nothing.
            Some((0, None)) if before.is_none() => return None,
            _ => None,
        };
        let previous_ms = self.previous_ms;
        if let Some((term, _)) = before.filter(|(_, leader)| *leader == own && id != META_GROUP) {
            let tenure = Tenure { group: id.0, term, ..Tenure::default() };
            let led =
                self.led.entry(id).or_insert_with(|| Led { tenure, is_current: true, ..Led::default() });
            if std::mem::take(&mut led.is_current) {
                (led.tenure.until_ms, led.applied_ms) = (previous_ms, previous_ms);
            }
        }
        let Some((term, leader)) = now else {
            self.leaderless.insert(id);
            return None;
        };
        self.leaderless.remove(&id);
        let own_term = (leader == own).then_some(term);
        if now == before {
            return own_term;
        }
        self.forget(id);
        self.followed.insert(id, (term, leader));
        *self.leaders.entry(leader).or_default() += 1;
        if id == META_GROUP {
            self.since_ms = self.tick_ms;
        } else if leader == own {
            let predecessor = match before {
                Some((last, predecessor)) if last + 1 == term => predecessor.0,
                None if term == 1 => own.0,
                _ => 0,
            };
            let (began_ms, since_ms) = (previous_ms, Sample::earliest_preceded_ms(self.tick_ms));
            let tenure = Tenure { group: id.0, term, predecessor, began_ms, since_ms, ..Tenure::default() };
            // The log has entries that the predecessor acknowledged, and that this leader has yet to commit.
            let awaited = self.node.log().group(id).map(|log| (self.tick_ms, log.last_index));
            self.led.insert(id, Led { tenure, awaited, ..Led::default() });
        }
        own_term
    }

    /// Drops a group's last leader.
    fn forget(&mut self, id: GroupId) {
        if let Some((_, leader)) = self.followed.remove(&id) {
            self.leaders.entry(leader).and_modify(|count| *count -= 1);
            self.leaders.retain(|_, count| *count > 0);
        }
        let ended_ms = self.tick_ms;
        self.ended.extend(self.led.remove(&id).map(|led| Tenure { ended_ms, ..led.tenure }));
    }

    /// Records that a group's state was sampled at `at_ms`, after its commit and applied indexes were read. Returns a time before
    /// the commit of the changes that the previous sample lacked; 0 if that is unknown.
    pub(super) fn sampled(
        &mut self,
        id: GroupId,
        (commit, applied): (LogIndex, LogIndex),
        at_ms: u64,
    ) -> u64 {
        let Some(led) = self.led.get_mut(&id) else { return 0 };
        let from_ms = led.applied_ms;
        led.exclude(from_ms, at_ms);
        if let Some((tick_ms, _)) = led.awaited.take_if(|(_, index)| *index <= applied) {
            led.applied_ms = tick_ms;
        }
        if led.awaited.is_none() && commit <= applied {
            led.applied_ms = self.tick_ms;
        } else {
            led.awaited.get_or_insert((self.tick_ms, commit));
        }
        from_ms
    }

    /// Records that the bucket has the state that was just sampled.
    pub(super) fn unchanged(&mut self, id: GroupId) {
        if let Some(led) = self.led.get_mut(&id) {
            (led.tenure.until_ms, led.is_current) = (led.applied_ms, led.awaited.is_none());
        }
    }

    /// Records that a group has no writes that the backup needs.
    pub(super) fn left_out(&mut self, id: GroupId) {
        if let Some(led) = self.led.get_mut(&id) {
            (led.is_current, led.awaited) = (true, None);
        }
    }

    /// Withdraws the seconds before `at_ms`, to which a restore cannot cut a group's piece.
    pub(super) fn imprecise(&mut self, at_ms: u64) {
        self.since_ms = self.since_ms.max(at_ms);
    }

    /// Records that a group is read for an upload. Returns a time before the commit of the changes that no sample has.
    pub(super) fn reading(&mut self, id: GroupId) -> u64 {
        let Some(led) = self.led.get_mut(&id) else { return self.tick_ms };
        led.reading_ms = led.applied_ms;
        led.applied_ms
    }

    /// Records that the bucket has stored the piece that was [read](Self::reading) at `at_ms`.
    pub(super) fn uploaded(&mut self, id: GroupId, at_ms: u64) {
        if let Some(led) = self.led.get_mut(&id) {
            led.tenure.until_ms = led.tenure.until_ms.max(led.reading_ms);
            led.exclude(led.reading_ms, at_ms);
        }
    }

    /// Records that the bucket has lost objects of a group.
    pub(super) fn lost(&mut self, id: GroupId) {
        self.lost_ms = self.tick_ms;
        let Some(&(term, _)) = self.followed.get(&id) else { return };
        let tenure = Tenure { group: id.0, term, ..Tenure::default() };
        let led = self.led.entry(id).or_insert_with(|| Led { tenure, ..Led::default() });
        (led.tenure.until_ms, led.is_current) = (0, false);
    }

    /// Drops the leaderless replicas that hold no unconfirmed write. Each dormant one must be in the bucket, or have been woken.
    fn drop_settled(&mut self, registry: &Registry) {
        for id in self.leaderless.clone() {
            let is_live = id == META_GROUP || registry.group(id).is_some_and(|it| it.retired.is_none());
            let is_blank = self.node.log().group(id).is_none_or(|log| log.last_index.0 == 0);
            if !is_live || is_blank || self.node.dormant_at(id).is_some() {
                self.leaderless.remove(&id);
                self.forget(id);
            }
        }
    }

    /// Ends a tick. `knows_dormant` says that the dormant replicas were compared with the bucket.
    pub(super) fn report(
        &mut self,
        registry: &Registry,
        catalogued: Catalogued,
        knows_dormant: bool,
    ) -> BackupCoverage {
        let (tick_ms, own) = (self.tick_ms, self.node.store());
        if knows_dormant {
            self.drop_settled(registry);
        }
        let has_leaders = knows_dormant && self.leaderless.is_empty();
        if self.is_starting {
            (self.since_ms, self.is_starting) = (tick_ms, !has_leaders);
        }
        let (mut since_ms, mut until_ms) = (self.since_ms, if has_leaders { tick_ms } else { 0 });
        if self.followed.get(&META_GROUP).is_some_and(|(_, leader)| *leader == own) {
            (since_ms, until_ms) = (since_ms.max(catalogued.since_ms), until_ms.min(catalogued.until_ms));
        }
        let (is_recent, too_many) =
            (|ms: u64| ms + LISTED_MS > tick_ms, self.ended.len().saturating_sub(LISTED_MAX / 2));
        let old = self.ended.partition_point(|tenure| !is_recent(tenure.ended_ms)).max(too_many);
        self.since_ms = self.ended.drain(..old).map(|tenure| tenure.ended_ms).fold(self.since_ms, u64::max);
        let mut tenures = Vec::from(self.ended.clone());
        self.led.retain(|_, led| {
            let tenure = led.tenure_at(tick_ms);
            if is_recent(tenure.began_ms) && tenures.len() < LISTED_MAX {
                tenures.push(tenure);
                return true;
            }
            self.since_ms = self.since_ms.max(tenure.since_ms);
            until_ms = until_ms.min(tenure.until_ms);
            !led.is_current
        });
        BackupCoverage {
            history: self.history,
            since_ms: since_ms.max(self.since_ms),
            until_ms,
            leaders: self.leaders.keys().map(|store| store.0).collect(),
            tenures,
            lost_ms: self.lost_ms,
        }
    }
}
