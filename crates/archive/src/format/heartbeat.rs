//! The heartbeats by which a primary reports its progress to a standby.
//!
//! A versioned bucket keeps every replaced object, so each heartbeat is an object of its own in `heartbeats/`. It names its successor,
//! which a standby can then poll without a listing. The object `HEARTBEAT` repeats one of them every ten minutes, and marks the
//! time from which a reader searches. A primary of release 0.3 replaces `HEARTBEAT` every second instead, and a standby of that
//! release searches `heartbeats/` whenever `HEARTBEAT` is stale.

use futures_util::{TryStreamExt as _, future};
use pontoon_bucket::{Bucket, BucketError};
use prost::Message;

use crate::format::envelope::{get_message, put_message};
use crate::format::fence::{last_number, object};

const ANCHOR: &str = "HEARTBEAT";
pub(crate) const HEARTBEATS: &str = "heartbeats";

/// The interval at which `HEARTBEAT` is replaced. The heartbeats of one interval fit into one page of a listing.
const ANCHOR_INTERVAL_MS: u64 = 600_000;
/// The interval of an idle primary's heartbeats. It stays well below the lag of 30 s that `status` reports as a problem.
const IDLE_INTERVAL_MS: u64 = 10_000;
/// A primary counts as idle after this time without an upload.
const IDLE_AFTER_MS: u64 = 3000;
/// The delay from which a heartbeat suggests that a later one is missing.
const STALE_MS: u64 = 3000;
/// The greatest age of a new heartbeat's name. A standby of release 0.3 searches only the last minute.
const NAME_AGE_MAX_MS: u64 = 30_000;
/// A reader that is more heartbeats behind than this lists them.
const FOLLOWED_MAX: usize = 4;

/// The progress of the primary, from its store that leads the registry. It distinguishes an idle primary from one that is cut off.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Heartbeat {
    /// The time up to which all stores have uploaded their groups, in milliseconds since 1970; 0 if that is unknown.
    #[prost(uint64, tag = "1")]
    pub(crate) uploaded_ms: u64,
    /// The newest catalogue has all definitions from before the fence with this id.
    #[prost(uint64, tag = "2")]
    pub(crate) fence: u64,
    /// Changes whenever a store has added an object to the history; 0 if that is unknown.
    #[prost(fixed64, tag = "3")]
    pub(crate) mark: u64,
    /// The time as of which `mark` covers all stores.
    #[prost(uint64, tag = "4")]
    pub(crate) checked_ms: u64,
    /// The name of the next heartbeat, which is the time of this one; 0 from a primary of release 0.3.
    #[prost(uint64, tag = "5")]
    pub(crate) next_ms: u64,
    /// The time for which the primary sends no further heartbeat, unless its mark, its fence or its record changes.
    #[prost(uint64, tag = "6")]
    pub(crate) pause_ms: u64,
    /// The number of the last record of the ownership log by which the primary serves all that the record does not fence; `None`
    /// from a primary of release 0.4.
    #[prost(uint64, optional, tag = "7")]
    pub(crate) served_record: Option<u64>,
}

impl Heartbeat {
    pub(crate) fn is_stale(self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.written_ms()) >= self.pause_ms.saturating_add(STALE_MS)
    }

    /// The time of the write, or a lower bound of it for a heartbeat of release 0.3.
    fn written_ms(self) -> u64 {
        if self.next_ms == 0 { self.uploaded_ms.max(self.checked_ms) } else { self.next_ms }
    }

    /// Deletes the heartbeats from before a time.
    pub(crate) async fn clean(history: &Bucket, before_ms: u64) -> Result<(), BucketError> {
        let end = object(HEARTBEATS, before_ms);
        let names = history.list(HEARTBEATS, None).map_ok(|object| object.name);
        let old = names.try_take_while(|name| future::ok(*name < end)).try_collect().await?;
        history.delete(old).await.map(drop)
    }
}

/// Returns the newest heartbeat among `known` and those whose names are times from `since_ms` on.
async fn search(history: &Bucket, known: Heartbeat, since_ms: u64) -> Result<Heartbeat, BucketError> {
    let after_ms = since_ms.saturating_sub(ANCHOR_INTERVAL_MS).max(known.written_ms()).saturating_sub(1);
    match last_number(history, HEARTBEATS, after_ms).await? {
        Some(name) => Ok(get_message(history, &object(HEARTBEATS, name)).await?.unwrap_or(known)),
        None => Ok(known),
    }
}

/// A standby's reader of heartbeats.
#[derive(Debug, Default)]
pub(crate) struct HeartbeatReader {
    newest: Option<Heartbeat>,
}

impl HeartbeatReader {
    /// Reads the newest heartbeat. `requested_ms` is the time of a pending promotion, which must not wait for a heartbeat to become
    /// stale: the primary's next leader may not continue the chain of names.
    pub(crate) async fn read(
        &mut self,
        history: &Bucket,
        now_ms: u64,
        requested_ms: Option<u64>,
    ) -> Result<Option<Heartbeat>, BucketError> {
        for _ in 0..FOLLOWED_MAX {
            let Some(known) = self.newest.filter(|it| it.next_ms != 0 && requested_ms.is_none()) else {
                break;
            };
            match get_message(history, &object(HEARTBEATS, known.next_ms)).await? {
                None if known.is_stale(now_ms) => break,
                None => return Ok(Some(known)),
                next => self.newest = next,
            }
        }
        let anchor: Option<Heartbeat> = get_message(history, ANCHOR).await?;
        let followed = self.newest.filter(|it| it.next_ms != 0);
        self.newest = match anchor.into_iter().chain(followed).max_by_key(|it| it.written_ms()) {
            Some(known) if known.next_ms != 0 || known.is_stale(now_ms) => {
                Some(search(history, known, requested_ms.unwrap_or(now_ms)).await?)
            }
            current => current,
        };
        Ok(self.newest)
    }
}

/// The writer of heartbeats at the leader of the primary's registry.
#[derive(Debug, Default)]
pub(crate) struct HeartbeatWriter {
    /// The last heartbeat that this writer has stored; `None` if another one may be newer.
    last: Option<Heartbeat>,
    /// The time of the heartbeat in `HEARTBEAT`.
    anchored_ms: u64,
    /// The last time at which the primary was not known to be idle.
    active_ms: u64,
}

impl HeartbeatWriter {
    /// Stores a heartbeat, unless the last one has announced a pause and still holds.
    pub(crate) async fn write(
        &mut self,
        history: &Bucket,
        progress: Heartbeat,
        now_ms: u64,
    ) -> Result<(), BucketError> {
        let news = |it: Heartbeat| (it.mark, it.fence, it.served_record);
        let is_news = |last| news(last) != news(progress);
        if progress.mark == 0
            || progress.uploaded_ms.saturating_add(IDLE_AFTER_MS) < now_ms
            || self.last.is_none_or(is_news)
        {
            self.active_ms = now_ms;
        } else if self.last.is_some_and(|last| now_ms.abs_diff(last.next_ms) < last.pause_ms) {
            return Ok(());
        }
        // A failed write may have been stored, so the next call searches again.
        let previous = match self.last.take() {
            Some(last) => Some(last),
            None => match get_message::<Heartbeat>(history, ANCHOR).await? {
                Some(anchor) => {
                    self.anchored_ms = anchor.written_ms();
                    Some(search(history, anchor, now_ms).await?)
                }
                None => None,
            },
        };
        let name = previous.map(|it| it.next_ms).filter(|ms| ms.saturating_add(NAME_AGE_MAX_MS) > now_ms);
        let name = name.unwrap_or(now_ms);
        let pause_ms = if now_ms.abs_diff(self.active_ms) >= IDLE_AFTER_MS { IDLE_INTERVAL_MS } else { 0 };
        // The time that an earlier heartbeat has confirmed still holds.
        let uploaded_ms = previous.filter(|_| progress.uploaded_ms == 0).unwrap_or(progress).uploaded_ms;
        let next_ms = now_ms.max(name).saturating_add(1);
        let heartbeat = Heartbeat { uploaded_ms, next_ms, pause_ms, ..progress };
        put_message(history, &object(HEARTBEATS, name), &heartbeat).await?;
        if previous.is_none() || now_ms.abs_diff(self.anchored_ms) >= ANCHOR_INTERVAL_MS {
            let anchored = put_message(history, ANCHOR, &heartbeat).await;
            // Only its creation must succeed, because a retention policy may forbid replacing it.
            anchored.or_else(|error| previous.map(drop).ok_or(error))?;
            self.anchored_ms = now_ms;
        }
        self.last = Some(heartbeat);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::format::envelope::tests::bucket;

    const START_MS: u64 = 1_000_000_000;

    fn progress(now_ms: u64, mark: u64) -> Heartbeat {
        Heartbeat { uploaded_ms: now_ms, mark, checked_ms: now_ms, ..Heartbeat::default() }
    }

    /// Reads as a standby of release 0.3 does.
    async fn read_as_0_3(history: &Bucket, now_ms: u64) -> Heartbeat {
        let anchor: Heartbeat = get_message(history, ANCHOR).await.unwrap().unwrap();
        let after_ms = (now_ms - 60_000).max(anchor.uploaded_ms);
        match last_number(history, HEARTBEATS, after_ms).await.unwrap() {
            Some(name) => get_message(history, &object(HEARTBEATS, name)).await.unwrap().unwrap(),
            None => anchor,
        }
    }

    async fn count(history: &Bucket) -> usize {
        history.list(HEARTBEATS, None).try_collect::<Vec<_>>().await.unwrap().len()
    }

    #[tokio::test]
    async fn an_idle_primary_writes_every_ten_seconds_and_reports_an_upload_at_once() {
        let (history, mut writer, mut reader) =
            (bucket(), HeartbeatWriter::default(), HeartbeatReader::default());
        let mut anchors = BTreeSet::new();
        for second in 0..1300 {
            let (now_ms, mark) = (START_MS + 1000 * second, 1 + second / 1000);
            writer.write(&history, progress(now_ms, mark), now_ms).await.unwrap();
            let read = reader.read(&history, now_ms, None).await.unwrap().unwrap();
            assert!(read.mark == mark && !read.is_stale(now_ms), "{second}: {read:?}");
            assert_eq!(read_as_0_3(&history, now_ms).await, read, "{second}");
            anchors.insert(history.get(ANCHOR).await.unwrap());
        }
        assert_eq!(anchors.len(), 3);
        assert!((120..140).contains(&count(&history).await));
        Heartbeat::clean(&history, START_MS + 1_200_000).await.unwrap();
        assert!((8..=10).contains(&count(&history).await));
    }

    #[tokio::test]
    async fn a_reader_follows_new_leaders_of_both_releases_and_a_primary_that_returns() {
        let (history, mut reader) = (bucket(), HeartbeatReader::default());
        for (second, is_0_3) in
            [(0, true), (5, false), (6, false), (7, false), (12, true), (17, false), (9000, false)]
        {
            let now_ms = START_MS + 1000 * second;
            if is_0_3 {
                put_message(&history, ANCHOR, &progress(now_ms, second)).await.unwrap();
            } else {
                HeartbeatWriter::default().write(&history, progress(now_ms, second), now_ms).await.unwrap();
            }
            for reader in [&mut reader, &mut HeartbeatReader::default()] {
                let read = reader.read(&history, now_ms, None).await.unwrap();
                assert_eq!(read.map(|it| it.uploaded_ms), Some(now_ms), "{second}");
            }
        }
        assert_eq!(count(&history).await, 5);
    }

    #[tokio::test]
    async fn a_promotion_finds_its_confirmation_much_later() {
        let (history, mut writer) = (bucket(), HeartbeatWriter::default());
        for (second, fence) in [(0, 0), (5, 0), (6, 7)] {
            let now_ms = START_MS + 1000 * second;
            writer.write(&history, Heartbeat { fence, ..progress(now_ms, 1) }, now_ms).await.unwrap();
        }
        let read = HeartbeatReader::default().read(&history, 2 * START_MS, Some(START_MS + 5500)).await;
        assert_eq!(read.unwrap().map(|it| it.fence), Some(7));
    }
}
