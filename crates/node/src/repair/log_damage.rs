//! The application's interface to damage in the log and in the registry's checkpoint files.
//!
//! The log store replaces damaged files by itself. The entries that were lost with them are removed by the
//! shards (`repair/log_entries.rs`). A registry checkpoint is written again from memory.

use std::sync::{Arc, PoisonError};

use pontoon_raft_core::types::GroupId;
use pontoon_storage::Scrub;

use crate::dormant::Need;
use crate::meta::META_GROUP;
use crate::node::Node;
use crate::shard::Input;
use crate::state_machine::CheckpointFiles;

/// Damage in the log or in the registry's files that is not repaired yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogDamage {
    /// The file in which the damage was found.
    pub file: String,
    /// The read error, or the integrity check that failed.
    pub what: String,
    /// The groups that have lost data with the file. Empty if the store only has to write the file again.
    pub groups: Vec<GroupId>,
}

/// The position of [`Node::scrub_log`]. The default is the start of a pass.
#[derive(Debug, Default)]
pub struct LogScrub {
    is_past_registry: bool,
    log: Scrub,
}

impl Node {
    /// Returns the damage in the log and in the registry's files that is not repaired yet.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn log_damage(&self) -> Vec<LogDamage> {
        let in_log = self.log().damage().into_iter();
        let in_registry = self.registry_files().map(|files| files.damage()).unwrap_or_default().into_iter();
        in_log
            .map(|damage| LogDamage { file: damage.file, what: damage.what, groups: damage.groups })
            .chain(in_registry.map(|(file, what)| LogDamage { file, what, groups: Vec::new() }))
            .collect()
    }

    /// Returns the number of times that such damage was found since the store started.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn log_damage_found(&self) -> u64 {
        self.log().damage_found() + self.registry_files().map_or(0, |files| files.damage_found())
    }

    /// Verifies about `bytes_max` of the log, or the registry's two files. Returns the bytes read, which may be
    /// 0, or `None` when the pass is complete; `cursor` is then at the start of the next pass. Blocks on the
    /// disk.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn scrub_log(&self, cursor: &mut LogScrub, bytes_max: u64) -> Option<u64> {
        if !std::mem::replace(&mut cursor.is_past_registry, true) {
            return Some(self.registry_files().map_or(0, |files| files.scrub()));
        }
        let read = self.log().scrub(&mut cursor.log, bytes_max);
        cursor.is_past_registry = read.is_some();
        read
    }

    /// Advances the repair of all [damage](Node::log_damage), without waiting for any of it, and checkpoints the
    /// registry if it has changed. Call it about once a second.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) async fn repair_log(&self) {
        for entries in self.log().damaged_entries().chunk_by(|a, b| a.0 == b.0) {
            let (group, indexes) = (entries[0].0, entries.iter().map(|(_, index)| *index).collect());
            if !self.send_to_shard(group, Input::LogDamaged { group, indexes }) {
                self.wake(group, Need::Soon);
            }
        }
        if self.registry_files().is_some_and(|files| !files.damage().is_empty()) {
            self.send_to_shard(META_GROUP, Input::SyncState { group: META_GROUP });
        }
        self.checkpoint_registry().await;
    }

    /// Writes the changes that the registry's files lack.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) async fn checkpoint_registry(&self) {
        if let Some(files) = self.registry_files().filter(|files| files.are_behind()) {
            // The task fails only while the runtime shuts down.
            let _ = pontoon_platform::task::spawn_blocking(move || files.catch_up()).await;
        }
    }

    pub(crate) fn set_registry_files(&self, files: Option<Arc<dyn CheckpointFiles>>) {
        *self.vitals().registry_files.lock().unwrap_or_else(PoisonError::into_inner) = files;
    }

    fn registry_files(&self) -> Option<Arc<dyn CheckpointFiles>> {
        self.vitals().registry_files.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
