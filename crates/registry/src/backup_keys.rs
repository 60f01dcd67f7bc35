//! The ids of the keys that encrypt the continuous backup. They keep a store with an outdated key file from uploading.

use super::commands::MetaReply;
use super::control::{BackupKeyChange, BackupKeys, ControlCommand, Step};
use super::records::Registry;

/// The number of retired keys that the registry keeps. An older key can become current again, but only from a key file that
/// also has the current key.
const RETIRED_MAX: usize = 64;

impl ControlCommand {
    /// Makes `key` the backup's key and retires `replaced`, unless the registry records another key than `replaced`. An
    /// empty id stands for no encryption. Needs the cluster version 0.5.
    #[must_use]
    pub fn change_backup_key(replaced: &str, key: &str) -> Self {
        let change = BackupKeyChange { replaced: replaced.to_owned(), key: key.to_owned() };
        Self { step: Some(Step::ChangeBackupKey(change)) }
    }
}

impl Registry {
    /// Returns the ids of the backup's keys; `None` if no store has recorded a key.
    #[must_use]
    pub fn backup_keys(&self) -> Option<&BackupKeys> {
        self.groups.control.backup_keys.as_ref()
    }

    pub(super) fn change_backup_key(
        &mut self,
        BackupKeyChange { replaced, key }: BackupKeyChange,
    ) -> MetaReply {
        match self.backup_keys() {
            Some(keys) if keys.current == key => return MetaReply::default(),
            Some(keys) if keys.current != replaced || keys.retired.contains(&key) => {
                return MetaReply::refused("another store has changed the backup's key");
            }
            _ => {}
        }
        let keys = self.groups.control.backup_keys.get_or_insert_default();
        if !replaced.is_empty() && replaced != key {
            keys.retired.push(replaced);
            keys.retired.drain(..keys.retired.len().saturating_sub(RETIRED_MAX));
        }
        keys.current = key;
        MetaReply::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_replaces_only_the_current_one_and_never_returns() {
        let mut registry = Registry::bootstrap([]);
        let mut change = |replaced, key| {
            registry.apply(&ControlCommand::change_backup_key(replaced, key).to_bytes()).is_done()
        };
        assert!(change("a", "a"));
        assert!(!change("", "x"), "the proposer has not seen the first key");
        assert!(change("a", "b") && change("a", "b"), "a retry succeeds");
        assert!(!change("a", "c") && !change("b", "a"));
        assert!(change("b", "") && change("", "c"));
        let expected = BackupKeys { current: "c".into(), retired: vec!["a".into(), "b".into()] };
        assert_eq!(registry.backup_keys(), Some(&expected));
    }
}
