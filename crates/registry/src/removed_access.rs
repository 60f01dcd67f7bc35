//! Remembers which access was removed, so that a restore of an older backup does not bring it back.
//!
//! A restore never changes the credentials or the role of an existing operator, and a certificate's revocation outlives its
//! keyspace. That leaves two cases: an operator that was removed or has lost an ownership, and a keyspace that was closed. Only
//! digests of their names are kept, because every change of the registry copies them. A collision can only withhold access.

use super::operators::Operators;
use super::records::Registry;
use super::version::ClusterVersion;

/// The most names of each kind. Beyond that, every name of the kind counts as removed.
const NAMES_MAX: usize = 4096;
/// The bit of a digest that holds its kind. A digest without any other bit stands for all names of the kind.
const KIND_BIT: u64 = 1 << 63;

/// A removal of access.
#[derive(Clone, Copy, Debug)]
pub enum Removal<'a> {
    /// The operator of this name was removed, or has lost an ownership.
    Operator(&'a str),
    /// The keyspace of this name was closed.
    Keyspace(&'a str),
}

impl Removal<'_> {
    /// Hashes the name with FNV-1a. The digests are stored, so the function must never change.
    fn digest(self) -> u64 {
        let (kind, name) = match self {
            Self::Operator(name) => (0, name),
            Self::Keyspace(name) => (KIND_BIT, name),
        };
        let hash = name
            .bytes()
            .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
        kind | (hash & !KIND_BIT).max(1)
    }

    /// Whether a sorted list of digests has this removal.
    #[must_use]
    pub fn is_in(self, digests: &[u64]) -> bool {
        let digest = self.digest();
        [digest, digest & KIND_BIT].iter().any(|it| digests.binary_search(it).is_ok())
    }
}

/// Adds digests to a sorted list, and keeps it within its bound.
pub(super) fn extend(digests: &mut Vec<u64>, new: impl IntoIterator<Item = u64>) {
    digests.extend(new);
    digests.sort();
    digests.dedup();
    for kind in [0, KIND_BIT] {
        let start = digests.partition_point(|it| it & KIND_BIT < kind);
        let end = digests.partition_point(|it| it & KIND_BIT <= kind);
        if end - start > NAMES_MAX || digests[start..end].first() == Some(&kind) {
            digests.splice(start..end, [kind]);
        }
    }
}

impl Registry {
    /// Remembers removals, if the cluster version allows it.
    pub(super) fn remember_removals(&mut self, digests: impl IntoIterator<Item = u64>) {
        if self.version() >= ClusterVersion::V0_5 {
            extend(&mut self.operators.removed, digests);
        }
    }

    /// Remembers the operators that have lost access since `before`.
    pub(super) fn remember_removed_operators(&mut self, before: &Operators) {
        let reduced = before.by_name.values().filter(|then| {
            let now = self.operators.by_name.get(&then.name);
            now.is_none_or(|now| then.owns.iter().any(|id| now.owns.binary_search(id).is_err()))
        });
        let digests: Vec<_> = reduced.map(|record| Removal::Operator(&record.name).digest()).collect();
        self.remember_removals(digests);
    }

    /// Remembers that a keyspace was closed, or forgets it because the keyspace was opened.
    pub(super) fn remember_closing(&mut self, group: u64, is_closed: bool) {
        let Some(digest) = self.groups.get(&group).map(|it| Removal::Keyspace(&it.name).digest()) else {
            return;
        };
        if is_closed {
            self.remember_removals([digest]);
        } else {
            self.operators.removed.retain(|it| *it != digest);
        }
    }

    /// Returns the sorted digests of the removals that a restore must keep. They include all closed keyspaces, even deleted ones
    /// whose name no keyspace has taken.
    #[must_use]
    pub fn removed_access(&self) -> Vec<u64> {
        let closed = self.closed.iter().filter_map(|id| self.groups.get(id));
        let closed = closed.filter(|it| self.names.get(&it.name).is_none_or(|id| *id == it.group));
        let mut digests: Vec<_> = closed.map(|it| Removal::Keyspace(&it.name).digest()).collect();
        digests.extend(&self.operators.removed);
        digests.sort_unstable();
        digests
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_list_counts_every_name_of_its_kind_as_removed() {
        let names: Vec<_> = (0..NAMES_MAX).map(|n| format!("o{n}")).collect();
        let mut digests = vec![Removal::Keyspace("a").digest()];
        extend(&mut digests, names.iter().map(|name| Removal::Operator(name).digest()));
        let known = |digests: &[u64]| {
            [Removal::Operator("o0"), Removal::Operator("a"), Removal::Keyspace("a"), Removal::Keyspace("o0")]
                .map(|removal| removal.is_in(digests))
        };
        assert_eq!(known(&digests), [true, false, true, false]);
        for name in ["one more", "another"] {
            extend(&mut digests, [Removal::Operator(name).digest()]);
            assert_eq!((known(&digests), digests.len()), ([true, true, true, false], 2));
        }
    }

    #[test]
    fn the_stored_digests_do_not_change() {
        assert_eq!(Removal::Keyspace("a").digest(), 0xaf63_dc4c_8601_ec8c);
        assert_eq!(Removal::Operator("a").digest(), 0x2f63_dc4c_8601_ec8c);
    }
}
