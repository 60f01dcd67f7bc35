//! Chooses the store for the next connection attempt.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use tonic::transport::Endpoint;

/// The stores that a session can connect to. They are tried round-robin, unless a store has given a leader hint.
#[derive(Debug)]
pub(crate) struct Remotes {
    endpoints: Vec<Endpoint>,
    /// The index in `endpoints` of the next store to try in round-robin order.
    next: usize,
    /// The index in `endpoints` of the store that another store named as the leader. It is tried once.
    hint: Option<usize>,
    /// Whether the last connection attempt followed a leader hint. Hints are never followed twice in a row,
    /// so that two stores that name each other as the leader cannot keep a third from being tried.
    followed: bool,
    /// Maps an etcd member id to the index of the address at which that member responded.
    members: HashMap<u64, usize>,
}

impl Remotes {
    /// Creates the list of stores to connect to. `endpoints` must not be empty.
    pub(crate) fn new(mut endpoints: Vec<Endpoint>, shuffle: bool) -> Self {
        if shuffle {
            // Fisher-Yates shuffle. Each `RandomState` has new keys, so its hashes serve as random numbers.
            let random = RandomState::new();
            for i in (1..endpoints.len()).rev() {
                let j = usize::try_from(random.hash_one(i) % (i as u64 + 1)).expect("it is at most i");
                endpoints.swap(i, j);
            }
        }
        Self { endpoints, next: 0, hint: None, followed: false, members: HashMap::new() }
    }

    pub(crate) fn len(&self) -> usize {
        self.endpoints.len()
    }

    /// Returns the store address for the next connection attempt, and its index.
    pub(crate) fn choose(&mut self) -> (usize, Endpoint) {
        let remote = match self.hint.take().filter(|_| !self.followed) {
            Some(hint) => {
                self.followed = true;
                hint
            }
            None => {
                self.followed = false;
                let next = self.next;
                self.next = (next + 1) % self.endpoints.len();
                next
            }
        };
        (remote, self.endpoints[remote].clone())
    }

    /// Records that the etcd member id `member` responded at the address with index `remote`.
    pub(crate) fn learn(&mut self, remote: usize, member: u64) {
        // Keep one member id per address, so that a store that reports a new id each time cannot exhaust
        // memory.
        self.members.retain(|_, at| *at != remote);
        self.members.insert(member, remote);
    }

    /// Records that the store at index `from` named `leader` as the leader. Ignored if the leader's address
    /// is not known yet.
    pub(crate) fn suggest(&mut self, from: usize, leader: u64) {
        self.hint = self.members.get(&leader).copied().filter(|&remote| remote != from);
    }

    /// Called when a suitable store was found. Clears the leader hint, so that the next hint can be followed.
    pub(crate) fn settle(&mut self) {
        self.hint = None;
        self.followed = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remotes(n: u16) -> Remotes {
        let endpoint = |port| Endpoint::from_shared(format!("http://h:{port}")).unwrap();
        Remotes::new((1..=n).map(endpoint).collect(), false)
    }

    fn choices(remotes: &mut Remotes, n: usize) -> Vec<usize> {
        (0..n).map(|_| remotes.choose().0).collect()
    }

    #[test]
    fn chooses_round_robin() {
        assert_eq!(choices(&mut remotes(3), 5), [0, 1, 2, 0, 1]);
    }

    #[test]
    fn follows_a_hint_once_and_not_twice_in_a_row() {
        let mut remotes = remotes(3);
        remotes.learn(0, 100);
        remotes.learn(2, 102);
        remotes.suggest(0, 101);
        assert_eq!(choices(&mut remotes, 1), [0], "an unknown member is no hint");
        remotes.suggest(0, 102);
        assert_eq!(choices(&mut remotes, 1), [2]);
        remotes.suggest(2, 100);
        assert_eq!(choices(&mut remotes, 1), [1], "two that point at each other do not hide the third");
        remotes.suggest(2, 102);
        assert_eq!(choices(&mut remotes, 2), [2, 0], "a hint to the same store is ignored");
        remotes.suggest(1, 102);
        remotes.settle();
        assert_eq!(choices(&mut remotes, 1), [1]);
    }

    #[test]
    fn remembers_no_more_members_than_remotes() {
        let mut remotes = remotes(2);
        for member in 0..1000 {
            remotes.learn(0, member);
        }
        assert_eq!(remotes.members.len(), 1);
    }

    #[test]
    fn shuffling_loses_none() {
        let endpoint = |port| Endpoint::from_shared(format!("http://h:{port}")).unwrap();
        let shuffled = Remotes::new((1..=50).map(endpoint).collect(), true);
        let mut ports: Vec<_> = shuffled.endpoints.iter().map(|e| e.uri().port_u16().unwrap()).collect();
        ports.sort_unstable();
        assert_eq!(ports, (1..=50).collect::<Vec<_>>());
    }
}
