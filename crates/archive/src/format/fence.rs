//! The objects through which a standby and its primary communicate. `docs/src/contributing/ownership.md` has the protocol.
//!
//! The newest record of the ownership log says which keyspaces the primary must not serve. A writer adds the next record with
//! a conditional write, and none is ever replaced. `FENCE` announces a standby, and mirrors the newest record for release 0.2.
//! While it exists, the primary writes heartbeats (`heartbeat.rs`).

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{TryStreamExt as _, future};
use pontoon_bucket::{Bucket, BucketError};
use pontoon_platform::time::Instant;
use prost::Message;

use crate::format::envelope::{get_message, put_message, put_message_if_absent};

const FENCE: &str = "FENCE";
const OWNERSHIP: &str = "ownership";
const PROBES: &str = "probes";

/// The interval at which the ownership log is listed, because a lifecycle rule may expire its records.
const RELIST_INTERVAL: Duration = Duration::from_secs(60);

pub(super) fn object(directory: &str, number: u64) -> String {
    format!("{directory}/{number:020}")
}

/// Returns the greatest number above `after` that names an object in a directory.
pub(super) async fn last_number(
    history: &Bucket,
    directory: &str,
    after: u64,
) -> Result<Option<u64>, BucketError> {
    let listed = history.list(directory, Some(&object(directory, after)));
    let number = |name: &str| name.rsplit('/').next()?.parse::<u64>().ok();
    listed.try_fold(None, |last, object| future::ok(number(&object.name).max(last))).await
}

/// A record of the ownership log: the keyspaces that the primary must not serve, each with the id of its fence.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Fence {
    /// The id of the standby that wrote the record; 0 for `standby unfence`.
    #[prost(fixed64, tag = "1")]
    pub(crate) standby: u64,
    /// The fence of all keyspaces that `keyspaces` does not name.
    #[prost(uint64, optional, tag = "2")]
    pub(crate) all: Option<u64>,
    #[prost(btree_map = "string, uint64", tag = "3")]
    pub(crate) keyspaces: BTreeMap<String, u64>,
    /// The primary's group ids of the promoted keyspaces among `keyspaces`. A later keyspace of the same name is not fenced.
    #[prost(btree_map = "string, uint64", tag = "4")]
    pub(crate) groups: BTreeMap<String, u64>,
    /// The id of the newest fence in this or an earlier record.
    #[prost(uint64, tag = "5")]
    pub(crate) last_fence: u64,
    /// The fences up to this id were lifted without their standby's confirmation. They promote nothing any more.
    #[prost(uint64, tag = "6")]
    pub(crate) revoked: u64,
    /// The keyspaces that the primary has got back that way, by group id. Every later record repeats them, because the primary
    /// may miss records.
    #[prost(btree_map = "uint64, message", tag = "7")]
    pub(crate) raises: BTreeMap<u64, Raise>,
}

/// An instruction to skip the revisions that a standby may have used.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Raise {
    /// A later raise of the same keyspace has a greater id.
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    /// The number of revisions to skip.
    #[prost(uint64, tag = "2")]
    pub(crate) by: u64,
}

impl Fence {
    /// The fence of the primary's keyspace with this name and group id.
    pub(crate) fn of(&self, name: &str, group: u64) -> Option<u64> {
        let is_meant = self.groups.get(name).is_none_or(|id| *id == group);
        self.keyspaces.get(name).copied().filter(|_| is_meant).or(self.all)
    }

    /// The id of the newest fence; `None` if no keyspace is fenced.
    pub(crate) fn newest(&self) -> Option<u64> {
        self.keyspaces.values().copied().chain(self.all).max()
    }

    /// Returns a successor of this record that fences nothing.
    pub(crate) fn lifted(&self, standby: u64) -> Self {
        let last_fence = self.last_fence.max(self.newest().unwrap_or(0));
        Self { standby, last_fence, revoked: self.revoked, raises: self.raises.clone(), ..Self::default() }
    }
}

/// A reader and writer of a history's ownership log.
#[derive(Debug, Default)]
pub(crate) struct Ownership {
    /// The number of the newest record, from 1, and that record.
    logged: Option<(u64, Fence)>,
    listed_at: Option<Instant>,
    /// The object `FENCE`.
    mirror: Option<Fence>,
}

impl Ownership {
    /// The record that was in force at the last [`Self::read`].
    pub(crate) fn current(&self) -> Fence {
        match (self.logged.clone(), self.mirror.clone()) {
            // A standby of release 0.2 writes only the mirror.
            (Some((_, logged)), Some(mirror)) if mirror.newest() > Some(logged.last_fence) => {
                Fence { revoked: logged.revoked, raises: logged.raises, ..mirror }
            }
            (Some((_, logged)), _) => logged,
            (None, mirror) => mirror.unwrap_or_default(),
        }
    }

    /// Whether a standby has announced itself.
    pub(crate) fn has_standby(&self) -> bool {
        self.mirror.is_some()
    }

    /// Whether the bucket has any record. Without one, nothing is known about the fences that were applied earlier.
    pub(crate) fn exists(&self) -> bool {
        self.has_standby() || self.logged.is_some()
    }

    /// The number of the newest record; 0 if there is none.
    pub(crate) fn number(&self) -> u64 {
        self.logged.as_ref().map_or(0, |(number, _)| *number)
    }

    fn next_number(&self) -> u64 {
        self.number() + 1
    }

    /// Reads the records that are new. In a history that never had a standby, all calls but the first make one request.
    pub(crate) async fn read(&mut self, history: &Bucket) -> Result<(), BucketError> {
        self.mirror = get_message(history, FENCE).await?;
        if self.listed_at.is_some() && !self.exists() {
            return Ok(());
        }
        if self.listed_at.is_none_or(|at| at.elapsed() >= RELIST_INTERVAL) {
            self.logged = match last_number(history, OWNERSHIP, 0).await? {
                Some(number) => {
                    get_message(history, &object(OWNERSHIP, number)).await?.map(|it| (number, it))
                }
                None => None,
            };
            self.listed_at = Some(Instant::now());
            return Ok(());
        }
        while let Some(record) = get_message(history, &object(OWNERSHIP, self.next_number())).await? {
            self.logged = Some((self.next_number(), record));
        }
        Ok(())
    }

    /// Adds a record after the one that was read last. Returns `false` if another writer was first; [`Self::current`] then has
    /// that writer's record. If the bucket rejects every conditional write, only a record that `is_forced` is written.
    pub(crate) async fn append(
        &mut self,
        history: &Bucket,
        mut record: Fence,
        is_forced: bool,
    ) -> Result<bool, BucketError> {
        record.last_fence = record.last_fence.max(record.newest().unwrap_or(0));
        let number = self.next_number();
        create(history, &object(OWNERSHIP, number), &record, is_forced).await?;
        self.listed_at = None;
        self.read(history).await?;
        if self.number() < number {
            return Err(
                history.unusable(format!("the bucket does not list the new record {number} of {OWNERSHIP}/"))
            );
        }
        Ok(self.current() == record)
    }

    /// Brings `FENCE` up to date. Only its creation must succeed, because a retention policy may forbid replacing it.
    pub(crate) async fn mirror(&mut self, history: &Bucket) -> Result<(), BucketError> {
        let current = self.current();
        match &self.mirror {
            None => create(history, FENCE, &current, true).await?,
            Some(mirror) if *mirror == current || self.logged.is_none() => {}
            Some(_) => {
                if let Err(error) = put_message(history, FENCE, &current).await {
                    tracing::warn!("a primary of release 0.2 does not see the current fence: {error}");
                }
            }
        }
        Ok(())
    }
}

/// Writes an object unless it exists. If the bucket refuses that although it has no such object, writes it without the condition
/// if `is_forced`, and fails otherwise.
async fn create(history: &Bucket, name: &str, record: &Fence, is_forced: bool) -> Result<(), BucketError> {
    put_message_if_absent(history, name, record).await?;
    match get_message::<Fence>(history, name).await? {
        Some(_) => Ok(()),
        None if is_forced => put_message(history, name, record).await,
        None => Err(history.unusable(REJECTS_CONDITIONS.to_owned())),
    }
}

pub(crate) const REJECTS_CONDITIONS: &str = "the bucket rejects every conditional write (If-None-Match), which a planned promotion \
                                             needs; use an object store that supports them";

/// A bucket's support for the condition that an object must not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Conditions {
    Honoured,
    /// It replaces the object, so the ownership log cannot choose between two concurrent writers.
    Ignored,
    /// It does not even create a new object.
    Rejected,
}

impl Conditions {
    /// Tests the bucket. `id` is random.
    pub(crate) async fn probe(history: &Bucket, id: u64) -> Result<Self, BucketError> {
        Self::of(history, id, async |name, value| put_message_if_absent(history, name, &value).await).await
    }

    async fn of(
        history: &Bucket,
        id: u64,
        put: impl AsyncFn(&str, u64) -> Result<(), BucketError>,
    ) -> Result<Self, BucketError> {
        let name = object(PROBES, id);
        put(&name, 1).await?;
        put(&name, 2).await?;
        let stored: Option<u64> = get_message(history, &name).await?;
        // A retention policy may forbid the deletion.
        let _ = history.delete(vec![name]).await;
        Ok(stored.map_or(Self::Rejected, |value| if value == 1 { Self::Honoured } else { Self::Ignored }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::envelope::tests::bucket;

    async fn read(history: &Bucket) -> Ownership {
        let mut ownership = Ownership::default();
        ownership.read(history).await.unwrap();
        ownership
    }

    fn all(standby: u64, fence: u64) -> Fence {
        Fence { standby, all: Some(fence), ..Fence::default() }
    }

    #[tokio::test]
    async fn one_of_two_concurrent_writers_wins() {
        let history = bucket();
        let (mut first, mut second) = (read(&history).await, read(&history).await);
        assert!(first.append(&history, all(1, 5), false).await.unwrap());
        assert!(!second.append(&history, all(2, 6), false).await.unwrap());
        assert_eq!((second.current().standby, read(&history).await.current().standby), (1, 1));
    }

    #[tokio::test]
    async fn the_probe_detects_a_bucket_that_ignores_or_rejects_conditions() {
        let history = bucket();
        assert_eq!(Conditions::probe(&history, 7).await.unwrap(), Conditions::Honoured);
        let replace = async |name: &str, value| put_message(&history, name, &value).await;
        assert_eq!(Conditions::of(&history, 8, replace).await.unwrap(), Conditions::Ignored);
        assert_eq!(Conditions::of(&history, 9, async |_, _| Ok(())).await.unwrap(), Conditions::Rejected);
    }

    #[tokio::test]
    async fn an_outdated_mirror_is_ignored_and_a_fence_of_the_previous_release_is_obeyed() {
        let history = bucket();
        let (mut standby, mut primary) = (read(&history).await, read(&history).await);
        assert!(standby.append(&history, all(1, 5), false).await.unwrap());
        standby.mirror(&history).await.unwrap();
        assert_eq!(get_message::<Fence>(&history, FENCE).await.unwrap().unwrap().all, Some(5));
        primary.read(&history).await.unwrap();
        assert_eq!(primary.current().of("a", 1), Some(5));

        assert!(standby.append(&history, standby.current().lifted(1), false).await.unwrap());
        primary.read(&history).await.unwrap();
        assert_eq!(primary.current().of("a", 1), None);
        put_message(&history, FENCE, &all(2, 6)).await.unwrap();
        primary.read(&history).await.unwrap();
        assert_eq!(primary.current().of("a", 1), Some(6));
    }
}
