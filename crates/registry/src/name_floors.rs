//! Remembers how far the clients of each released name have come, so that the name never leads to a lower revision or term.
//!
//! A *name* is a keyspace's name or one of its host name aliases. Before a keyspace gives one up, the admin API records the
//! keyspace's position under it. A keyspace that takes the name later gets that position as its *floor*, in the same command. It
//! passes the floor through its own log before it serves a call: it raises its revision and term, and compacts. A resumed watch
//! then gets a compaction error, which is the only signal that etcd's clients understand.
//!
//! A log's position is its last index. The next log with its name skips the indexes up to the floor, as lost ones.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;

use super::pages::Pages;

/// The most released names that are remembered one by one. Beyond that, the oldest quarter is merged into one floor for all new
/// keyspaces.
const RELEASED_MAX: usize = 16_384;
/// The distance at which a keyspace passes its floor. It covers the writes between the record and the release of the name.
const MARGIN_REVISIONS: i64 = 1_000_000_000;

/// The position that a keyspace must pass before it serves clients.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct NameFloor {
    /// A number that is greater for a later floor. A keyspace stores the last one that it has passed.
    #[prost(uint64, tag = "1")]
    pub serial: u64,
    /// The revision of the name's former keyspace.
    #[prost(int64, tag = "2")]
    pub revision: i64,
    /// The term that the former keyspace reported.
    #[prost(uint64, tag = "3")]
    pub term: u64,
    /// Whether the former keyspace had left for another cluster, from which it may return.
    #[prost(bool, tag = "4")]
    pub has_left: bool,
    /// Whether the floor only stands for forgotten names, so that the keyspace's name may never have been used.
    #[prost(bool, tag = "5")]
    pub is_guess: bool,
}

impl NameFloor {
    /// The revision at which a keyspace continues; 0 if the former keyspace was never written to.
    #[must_use]
    pub fn next_revision(&self) -> i64 {
        if self.revision > 1 { self.revision.saturating_add(MARGIN_REVISIONS) } else { 0 }
    }

    /// Returns the lowest floor that covers both.
    fn and(self, other: Self) -> Self {
        Self {
            serial: self.serial.max(other.serial),
            revision: self.revision.max(other.revision),
            term: self.term.max(other.term),
            has_left: self.has_left && other.has_left,
            is_guess: self.is_guess && other.is_guess,
        }
    }
}

/// The last position under a name.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct Released {
    /// The keyspace that had the name. It can take the name back without a floor.
    #[prost(uint64, tag = "1")]
    group: u64,
    #[prost(message, required, tag = "2")]
    floor: NameFloor,
}

/// The released names, and the floors of the keyspaces that have taken one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct NameFloors {
    released: Pages<String, Released>,
    floors: Pages<u64, NameFloor>,
    /// The floor that covers all names which were dropped from `released`.
    forgotten: Option<NameFloor>,
    last_serial: u64,
}

/// The protobuf form of [`NameFloors`].
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StoredNameFloors {
    #[prost(btree_map = "string, message", tag = "1")]
    released: BTreeMap<String, Released>,
    #[prost(btree_map = "uint64, message", tag = "2")]
    floors: BTreeMap<u64, NameFloor>,
    #[prost(message, optional, tag = "3")]
    forgotten: Option<NameFloor>,
    #[prost(uint64, tag = "4")]
    last_serial: u64,
}

impl NameFloors {
    pub(super) fn to_stored(&self) -> Option<StoredNameFloors> {
        (self.last_serial > 0).then(|| StoredNameFloors {
            released: self.released.iter().map(|(name, released)| (name.clone(), *released)).collect(),
            floors: self.floors.iter().map(|(group, floor)| (*group, *floor)).collect(),
            forgotten: self.forgotten,
            last_serial: self.last_serial,
        })
    }

    pub(super) fn from_stored(stored: Option<StoredNameFloors>) -> Self {
        let StoredNameFloors { released, floors, forgotten, last_serial } = stored.unwrap_or_default();
        let mut all = Self { forgotten, last_serial, ..Self::default() };
        for (name, released) in released {
            all.released.insert(name, released);
        }
        for (group, floor) in floors {
            all.floors.insert(group, floor);
        }
        all
    }

    fn next_serial(&mut self) -> u64 {
        self.last_serial += 1;
        self.last_serial
    }

    /// Returns the last position under a host name. Without an alias, the host's first label has selected the keyspace.
    fn of_host(&self, host: &str) -> Option<Released> {
        let by_label = host.split_once('.').and_then(|(label, _)| self.released.get(label));
        by_label.into_iter().chain(self.released.get(host)).copied().max_by_key(|it| it.floor.serial)
    }

    /// Gives `group` the floor of the keyspace name `name`, which also selects the host names that begin with it.
    pub(super) fn take_name(&mut self, group: u64, name: &str) {
        let (own, prefix) = (self.released.get(name).copied(), format!("{name}."));
        let hosts =
            self.released.range_from(prefix.as_str()).take_while(|(host, _)| host.starts_with(&prefix));
        let is_later = |host: &Released| own.is_none_or(|own| own.floor.serial < host.floor.serial);
        let former = hosts.map(|(_, released)| *released).filter(is_later).chain(own).collect();
        self.take(group, former);
    }

    /// Gives `group` the floor of the host name `alias`.
    pub(super) fn take_alias(&mut self, group: u64, alias: &str) {
        self.take(group, Vec::from_iter(self.of_host(alias)));
    }

    /// Gives a new keyspace the floor of the forgotten names, unless its own name is remembered.
    pub(super) fn guess(&mut self, group: u64, name: &str) {
        if let Some(forgotten) = self.forgotten.filter(|_| !self.released.contains_key(name)) {
            self.raise(group, NameFloor { is_guess: true, ..forgotten });
        }
    }

    fn take(&mut self, group: u64, former: Vec<Released>) {
        let others = former.into_iter().filter(|it| it.group != group);
        if let Some(floor) = others.map(|it| it.floor).reduce(NameFloor::and) {
            self.raise(group, floor);
        }
    }

    fn raise(&mut self, group: u64, floor: NameFloor) {
        let floor = NameFloor { serial: self.next_serial(), ..floor };
        self.floors.insert(group, self.floors.get(&group).map_or(floor, |earlier| earlier.and(floor)));
    }

    pub(super) fn of_group(&self, group: u64) -> Option<NameFloor> {
        self.floors.get(&group).copied()
    }

    pub(super) fn remove_group(&mut self, group: u64) {
        self.floors.remove(&group);
    }

    pub(super) fn record(&mut self, position: NamePosition) {
        let NamePosition { group, names, revision, term, has_left, passed_floor } = position;
        let mut floor = NameFloor { serial: self.next_serial(), revision, term, has_left, is_guess: false };
        // The keyspace may pass its own floor before it releases the names.
        if let Some(pending) = self.floors.get(&group).filter(|own| own.serial > passed_floor) {
            floor = floor.and(NameFloor { revision: pending.next_revision(), has_left: false, ..*pending });
        }
        for name in names {
            // A delayed command must not lower the position of a later keyspace, or of its own.
            let earlier = self.released.get(&name).filter(|it| it.floor.revision > floor.revision);
            let floor = earlier.map_or(floor, |it| it.floor.and(floor));
            self.released.insert(name, Released { group, floor });
        }
        if self.released.len() > RELEASED_MAX {
            self.forget_oldest();
        }
    }

    fn forget_oldest(&mut self) {
        let mut by_age: Vec<_> =
            self.released.iter().map(|(name, it)| (it.floor.serial, name.clone())).collect();
        by_age.sort_unstable();
        for (_, name) in &by_age[..by_age.len() - RELEASED_MAX / 4 * 3] {
            let dropped = self.released.remove(name).map(|it| it.floor);
            self.forgotten = self.forgotten.into_iter().chain(dropped).reduce(NameFloor::and);
        }
    }
}

/// The position of a keyspace that is about to give up names.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct NamePosition {
    /// The keyspace's id.
    #[prost(uint64, tag = "1")]
    pub group: u64,
    /// The keyspace name and the host names that it gives up.
    #[prost(string, repeated, tag = "2")]
    pub names: Vec<String>,
    /// Its revision.
    #[prost(int64, tag = "3")]
    pub revision: i64,
    /// The term that it reports.
    #[prost(uint64, tag = "4")]
    pub term: u64,
    /// Whether it has left for another cluster.
    #[prost(bool, tag = "5")]
    pub has_left: bool,
    /// The serial number of the last floor that it has passed.
    #[prost(uint64, tag = "6")]
    pub passed_floor: u64,
}

/// The command that records positions. It needs the cluster version 0.5, and is safe to retry.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RecordPositions {
    /// The tag continues those of [`MetaCommand`](super::MetaCommand), which shares the log.
    #[prost(message, repeated, tag = "220")]
    pub positions: Vec<NamePosition>,
}

impl RecordPositions {
    /// Encodes the command for the log.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        self.encode_to_vec().into()
    }
}

#[cfg(test)]
mod tests;
