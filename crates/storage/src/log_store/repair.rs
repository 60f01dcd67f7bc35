//! The methods of [`LogStore`] that find and report damage.

use pontoon_raft_core::types::{GroupId, LogIndex};

use super::{GroupLog, LogStore};
use crate::damage::Damage;
use crate::outline_retry;
use crate::scrub::{self, Scrub};

impl LogStore {
    /// Returns the damage that is not repaired yet, and the outlines that cannot be written. The store replaces such
    /// files in the background. The caller must remove the [damaged entries](Self::damaged_entries).
    pub fn damage(&self) -> Vec<Damage> {
        let unwritten =
            outline_retry::unwritten(&self.inner.shared).into_iter().map(|(file, error)| Damage {
                file,
                what: format!("it cannot be written, so this part of the log has no second copy: {error}"),
                groups: Vec::new(),
            });
        let state = &mut *self.inner.shared.lock();
        state.damage.report(&state.groups).into_iter().chain(unwritten).collect()
    }

    /// Returns the number of times that damage was found, including during recovery. A file counts once until
    /// it is repaired.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn damage_found(&self) -> u64 {
        self.inner.shared.lock().damage.found
    }

    /// Returns the entries that failed a read and are still in their logs, sorted. To repair one, compact the
    /// log past it once the state machine durably includes it.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn damaged_entries(&self) -> Vec<(GroupId, LogIndex)> {
        let state = &mut *self.inner.shared.lock();
        state.damage.entries(&state.groups)
    }

    /// Verifies about `bytes_max` of the store's files, and records any [damage](Self::damage). Returns the
    /// bytes read, or `None` when the pass is complete; the next call then starts another pass. Blocks on the
    /// disk.
    ///
    /// A pass ends with a rewrite of the cold tier, unless its files are unchanged since the last one. The rewrite runs in
    /// the background at the rate of checkpoints.
    pub fn scrub(&self, scrub: &mut Scrub, bytes_max: u64) -> Option<u64> {
        scrub::step(&self.inner.shared, scrub, bytes_max)
    }

    /// Like [`reader`](Self::reader), but the view returns a damaged command without its id and data. A
    /// Raft core can start from it, because the core needs only terms, kinds and configurations. Never apply or
    /// replicate the entries of this view.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn outline_reader(&self, group: GroupId) -> GroupLog {
        GroupLog { is_outline: true, ..self.reader(group) }
    }
}
