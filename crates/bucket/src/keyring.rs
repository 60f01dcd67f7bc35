//! The keys that a client holds in memory: the operator's keys, and the data keys that it has created or unwrapped.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::seal::Key;

/// The owner of the data key that encrypts a directory's objects. Every other data key encrypts parts of objects.
pub const DIRECTORY_OWNER: u64 = 0;

/// Clones share their keys.
#[derive(Clone, Debug)]
pub(crate) struct Keyring {
    /// The contents of the operator's key file.
    masters: Arc<Mutex<Key>>,
    /// The operator's key that encrypts, if it is not whichever comes first in `masters`.
    pinned: Option<Key>,
    /// The data keys of one directory, by owner. The first of an owner's keys encrypts.
    data_keys: Arc<Mutex<BTreeMap<u64, Vec<Key>>>>,
}

impl Keyring {
    pub(crate) fn new(masters: Key) -> Self {
        Self { masters: Arc::new(Mutex::new(masters)), pinned: None, data_keys: Arc::default() }
    }

    pub(crate) fn masters(&self) -> MutexGuard<'_, Key> {
        self.masters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the keyring of another directory, which has data keys of its own.
    pub(crate) fn without_data_keys(&self) -> Self {
        Self { data_keys: Arc::default(), ..self.clone() }
    }

    /// Returns a keyring that encrypts with the operator's key of this id.
    pub(crate) fn encrypting_with(&self, id: &str) -> Option<Self> {
        Some(Self { pinned: Some(self.find_master(id)?), ..self.clone() })
    }

    /// The operator's key that wraps data keys.
    pub(crate) fn master(&self) -> Key {
        self.pinned.clone().unwrap_or_else(|| self.masters().clone())
    }

    pub(crate) fn find_master(&self, id: &str) -> Option<Key> {
        self.masters().find(id).cloned()
    }

    pub(crate) fn data_keys(&self) -> MutexGuard<'_, BTreeMap<u64, Vec<Key>>> {
        self.data_keys.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn find_data_key(&self, owner: u64, id: &str) -> Option<Key> {
        self.data_keys().get(&owner)?.iter().find(|key| key.has_id(id)).cloned()
    }

    pub(crate) fn first_data_key(&self, owner: u64) -> Option<Key> {
        self.data_keys().get(&owner)?.first().cloned()
    }

    /// Remembers a data key that the bucket has stored.
    pub(crate) fn remember(&self, owner: u64, key: &Key) {
        let (mut all, id) = (self.data_keys(), key.id());
        let known = all.entry(owner).or_default();
        if !known.iter().any(|known| known.has_id(&id)) {
            known.push(key.clone());
        }
    }

    /// The key that encrypts new objects.
    pub(crate) fn object_key(&self) -> Key {
        self.first_data_key(DIRECTORY_OWNER).unwrap_or_else(|| self.master())
    }
}
