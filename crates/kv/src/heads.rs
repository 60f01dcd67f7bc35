//! A cache in memory of the records in `current` of keys that were written lately.
//!
//! Every put has to know what it supersedes. Keys that are written are mostly written again soon, and a look-up in the
//! engine walks a skip list of cold memory; this answers from one hash table instead. It is bounded for the whole store,
//! and holds nothing that the engine does not.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, Hasher, RandomState};
use std::sync::{Mutex, MutexGuard, PoisonError};

use fjall::Slice;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::mvcc::records::Current;

/// Heads of one generation and shard; there are two generations.
const GENERATION_MAX: usize = 4096;
const SHARDS: usize = 8;
/// Longer keys are looked up in the engine, so that the bound on heads bounds the bytes too: at most 16 MiB of keys.
const KEY_BYTES_MAX: usize = 256;

/// The heads of all keyspaces of a store.
#[derive(Debug)]
pub(crate) struct Heads {
    shards: [Mutex<Shard>; SHARDS],
    seed: u64,
}

/// A key of a slot, and its hash.
#[derive(Clone, Copy)]
struct Name<'a> {
    hash: u64,
    slot: u64,
    key: &'a [u8],
}

#[derive(Debug)]
struct Head {
    slot: u64,
    key: Slice,
    current: Current,
}

/// By hash. Two keys with the same one push each other out, which costs a look-up in the engine.
type Generation = HashMap<u64, Head, BuildHasherDefault<AsItIs>>;

/// For what is a hash already.
#[derive(Default)]
struct AsItIs(u64);

impl Hasher for AsItIs {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.first_chunk().map_or(0, |bytes| u64::from_ne_bytes(*bytes));
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// Two generations: what is found in the older one moves to the younger one, and when that is full the older one is
/// dropped. So a head that is used stays, without a list to keep in order. A hash is in one of them at most.
#[derive(Debug, Default)]
struct Shard {
    young: Generation,
    old: Generation,
}

impl Default for Heads {
    fn default() -> Self {
        Self { shards: Default::default(), seed: RandomState::new().hash_one(0) }
    }
}

impl Heads {
    /// What is known of a key. `None` says nothing: the key may be there or not.
    pub(crate) fn find(&self, slot: u64, key: &[u8]) -> Option<Current> {
        let (mut shard, name) = self.shard(slot, key)?;
        shard.find(name)
    }

    /// Notes what was committed.
    pub(crate) fn note(&self, slot: u64, key: &[u8], current: Option<Current>) {
        if let Some((mut shard, name)) = self.shard(slot, key) {
            shard.note(name, current);
        }
    }

    /// Gives all memory back.
    pub(crate) fn forget(&self) {
        for shard in &self.shards {
            *shard.lock().unwrap_or_else(PoisonError::into_inner) = Shard::default();
        }
    }

    /// The lock is held for moments and hardly ever waited for.
    fn shard<'a>(&self, slot: u64, key: &'a [u8]) -> Option<(MutexGuard<'_, Shard>, Name<'a>)> {
        let hash = (key.len() <= KEY_BYTES_MAX).then(|| xxh3_64_with_seed(key, self.seed ^ slot))?;
        // By bits that the maps do not use.
        let shard = &self.shards[(hash >> 32) as usize % SHARDS];
        Some((shard.lock().unwrap_or_else(PoisonError::into_inner), Name { hash, slot, key }))
    }
}

impl Head {
    fn is(&self, name: Name<'_>) -> bool {
        self.slot == name.slot && *self.key == *name.key
    }
}

impl Shard {
    fn find(&mut self, name: Name<'_>) -> Option<Current> {
        if let Some(head) = self.young.get(&name.hash) {
            return head.is(name).then_some(head.current);
        }
        let head = self.old.remove(&name.hash).filter(|head| head.is(name))?;
        let current = head.current;
        self.add(name.hash, head);
        Some(current)
    }

    fn note(&mut self, name: Name<'_>, current: Option<Current>) {
        if let Some(current) = current
            && let Some(head) = self.young.get_mut(&name.hash).filter(|head| head.is(name))
        {
            head.current = current;
            return;
        }
        self.young.remove(&name.hash);
        self.old.remove(&name.hash);
        if let Some(current) = current {
            self.add(name.hash, Head { slot: name.slot, key: name.key.into(), current });
        }
    }

    fn add(&mut self, hash: u64, head: Head) {
        if self.young.len() >= GENERATION_MAX {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(hash, head);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::records::Revision;

    fn head(main: i64) -> Current {
        Current { revision: Revision { main, sub: 0 }, create: 1, version: main, lease: 0, value_len: None }
    }

    #[test]
    fn knows_the_newest_forgets_the_deleted_and_stays_bounded() {
        let heads = Heads::default();
        let key = |n: usize| format!("k{n}").into_bytes();
        heads.note(1, &key(0), Some(head(2)));
        heads.note(1, &key(0), Some(head(3)));
        assert_eq!(heads.find(1, &key(0)), Some(head(3)));
        assert_eq!(heads.find(2, &key(0)), None, "another slot");
        for n in 1..3 * GENERATION_MAX * SHARDS {
            heads.note(1, &key(n), Some(head(1)));
            assert_eq!(heads.find(1, &key(0)), Some(head(3)), "used, so it stays");
        }
        for shard in heads.shards.iter().map(|shard| shard.lock().unwrap()) {
            assert!(shard.young.len() + shard.old.len() <= 2 * GENERATION_MAX);
        }
        assert_eq!(heads.find(1, &key(1)), None, "not used, so it went");
        heads.note(1, &key(0), None);
        assert_eq!(heads.find(1, &key(0)), None);
    }

    #[test]
    fn keys_with_the_same_hash_are_never_taken_for_each_other() {
        let mut shard = Shard::default();
        let [a, b] = [b"a", b"b"].map(|key| Name { hash: 7, slot: 1, key });
        shard.note(a, Some(head(2)));
        assert_eq!((shard.find(b), shard.find(Name { slot: 2, ..a })), (None, None));
        shard.old = std::mem::take(&mut shard.young);
        shard.note(b, Some(head(3)));
        shard.note(a, None);
        assert_eq!(shard.find(a), None);
    }
}
