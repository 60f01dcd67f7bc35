//! The attempt id of an import. The keyspace stores it until the cut-over, so it carries what a resumed import must know about
//! the snapshot: which etcd it came from, and which users it had.
//!
//! ```text
//!   0xe7ce  source:24  users:16  random:8      the snapshot's users were imported
//!   0xe7cd  source:24  random:24               without users, or begun by an earlier release
//! ```
//! Still earlier releases chose all 64 bits at random.

use pontoon_kv::internal::Loader;

const WITH_USERS: u64 = Loader::IMPORT_WITH_USERS_MARK;
const WITHOUT_USERS: u64 = Loader::IMPORT_MARK;
const BITS_24: u64 = 0xff_ffff;

/// The id of one import attempt. It encodes which etcd the snapshot came from, and which users it had; the
/// [module](self) documentation has the bit layout.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt(pub(super) u64);

fn source_bits(source: u64) -> u64 {
    (source ^ (source >> 24) ^ (source >> 48)) & BITS_24
}

impl Attempt {
    /// `source` identifies the etcd cluster and the prefix. `users` is a hash of the etcd's users, if they are imported.
    pub(super) fn new(source: u64, users: Option<u64>, random: u64) -> Self {
        let (mark, low) = match users {
            Some(users) => (WITH_USERS, (users & 0xffff) << 8 | (random & 0xff)),
            None => (WITHOUT_USERS, random & BITS_24),
        };
        Self(mark << 48 | source_bits(source) << 24 | low)
    }

    /// Whether the import began with the etcd cluster and key prefix that `source` identifies. Also `true` if
    /// the attempt id does not record a source.
    pub(super) fn has_source(self, source: u64) -> bool {
        ![WITH_USERS, WITHOUT_USERS].contains(&(self.0 >> 48))
            || (self.0 >> 24) & BITS_24 == source_bits(source)
    }

    /// Whether this import copied the etcd's users, in which case its attempt id holds a hash of them.
    pub(super) fn records_users(self) -> bool {
        self.0 >> 48 == WITH_USERS
    }

    /// Whether `users`, a hash of the etcd's users, matches the hash that the attempt id records.
    pub(super) fn has_users(self, users: u64) -> bool {
        (self.0 >> 8) & 0xffff == users & 0xffff
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_records_its_source_and_users() {
        for random in [0, u64::MAX] {
            let (with, without) = (Attempt::new(7, Some(9), random), Attempt::new(7, None, random));
            assert!([with, without].iter().all(|attempt| attempt.has_source(7) && !attempt.has_source(8)));
            assert!(
                with.records_users() && with.has_users(9) && !with.has_users(8) && !without.records_users()
            );
        }
        assert!(Attempt(0x1234_5678_9abc_def0).has_source(7));
    }
}
