//! A small map keyed by replica id.

use crate::types::ReplicaId;

/// A map stored as a sorted `Vec`. A `BTreeMap` allocates space for eleven entries on its first insert, while most
/// groups have two followers. With thousands of groups, that would be most of a store's memory.
#[derive(Clone, Debug)]
pub(crate) struct ByReplica<V>(Vec<(ReplicaId, V)>);

impl<V> Default for ByReplica<V> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<V> ByReplica<V> {
    fn place(&self, id: &ReplicaId) -> Result<usize, usize> {
        self.0.binary_search_by(|(other, _)| other.cmp(id))
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn get(&self, id: &ReplicaId) -> Option<&V> {
        self.place(id).ok().map(|at| &self.0[at].1)
    }

    pub(crate) fn get_mut(&mut self, id: &ReplicaId) -> Option<&mut V> {
        self.place(id).ok().map(|at| &mut self.0[at].1)
    }

    /// Inserts `value()` if the map has no entry for `id`.
    pub(crate) fn or_insert_with(&mut self, id: ReplicaId, value: impl FnOnce() -> V) {
        if let Err(at) = self.place(&id) {
            self.0.reserve_exact(1);
            self.0.insert(at, (id, value()));
        }
    }

    pub(crate) fn insert(&mut self, id: ReplicaId, value: V) {
        match self.place(&id) {
            Ok(at) => self.0[at].1 = value,
            Err(at) => {
                self.0.reserve_exact(1);
                self.0.insert(at, (id, value));
            }
        }
    }

    pub(crate) fn remove(&mut self, id: &ReplicaId) {
        if let Ok(at) = self.place(id) {
            self.0.remove(at);
        }
    }

    pub(crate) fn retain(&mut self, mut stays: impl FnMut(&ReplicaId) -> bool) {
        self.0.retain(|(id, _)| stays(id));
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&ReplicaId, &V)> {
        self.0.iter().map(|(id, value)| (id, value))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&ReplicaId, &mut V)> {
        self.0.iter_mut().map(|(id, value)| (&*id, value))
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &ReplicaId> {
        self.0.iter().map(|(id, _)| id)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.0.iter().map(|(_, value)| value)
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.0.iter_mut().map(|(_, value)| value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::StoreId;

    #[test]
    fn keys_are_sorted_and_unique() {
        let replica = |store| ReplicaId { store: StoreId(store), number: 1 };
        let mut table = ByReplica::default();
        for (store, value) in [(3, 'c'), (1, 'a'), (2, 'x'), (2, 'b')] {
            table.insert(replica(store), value);
        }
        table.or_insert_with(replica(1), || 'y');
        assert_eq!(table.values().collect::<String>(), "abc");
        assert!(table.get(&replica(2)).is_some() && table.get(&replica(4)).is_none());
        table.remove(&replica(2));
        table.retain(|id| id.store != StoreId(3));
        assert_eq!(table.keys().collect::<Vec<_>>(), [&replica(1)]);
    }
}
