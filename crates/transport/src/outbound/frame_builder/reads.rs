//! Prefetches log entries that are not in memory.
//!
//! Frames are built on shared runtime threads, and a read from a busy disk takes tens of milliseconds. An append whose
//! entries are not in memory therefore ends the frame. A blocking thread reads its entries and those of the following
//! appends, and the next frame takes them from here.

use std::future::Future as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use pontoon_raft_core::message::{AppendEntries, Body, Entries};
use pontoon_raft_core::types::{Entry, GroupId, LogIndex, Term};
use tokio::task::JoinHandle;

use crate::api::{EntrySource, OnDisk};
use crate::send_queue::Item;

/// Reads the log entries of queued appends for one outbound stream, and prefetches those that are only on
/// disk.
pub(super) struct Reads {
    source: Arc<dyn EntrySource>,
    under_way: Option<JoinHandle<Vec<Fetched>>>,
    fetched: Vec<Fetched>,
}

/// The entries `(prev, last]` of a group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Interval {
    group: GroupId,
    pub(super) prev: LogIndex,
    pub(super) last: LogIndex,
    last_term: Term,
}

impl Interval {
    /// Returns the index range of an append, or `None` if it is empty or has its entries inline.
    pub(super) fn of(group: GroupId, append: &AppendEntries) -> Option<Self> {
        let Entries::Interval { last, last_term } = append.entries else { return None };
        let prev = append.prev_log_index;
        (last > prev).then_some(Self { group, prev, last, last_term })
    }

    /// Reads at least one entry, or returns `None` if the range has been truncated or compacted.
    fn read(&self, source: &dyn EntrySource, bytes_max: u64) -> Option<Vec<Entry>> {
        let entries = source.entries(self.group, self.prev, self.last, self.last_term, bytes_max)?;
        (!entries.is_empty()).then_some(entries)
    }
}

struct Fetched {
    interval: Interval,
    /// The entries that were read, a prefix of the range. `None` if the range has been truncated or
    /// compacted.
    entries: Option<Vec<Entry>>,
}

impl Fetched {
    /// Returns the prefetched log entries for `wanted`, if `wanted` is the prefetched index range or an
    /// unsent suffix of it.
    fn of(&self, wanted: Interval) -> Option<&[Entry]> {
        if (Interval { prev: self.interval.prev, ..wanted }) != self.interval {
            return None;
        }
        let sent = wanted.prev.0.checked_sub(self.interval.prev.0)?;
        let rest = self.entries.as_ref()?.get(usize::try_from(sent).ok()?..)?;
        (!rest.is_empty()).then_some(rest)
    }
}

impl Reads {
    pub(super) fn new(source: Arc<dyn EntrySource>) -> Self {
        Self { source, under_way: None, fetched: Vec::new() }
    }

    pub(super) fn source(&self) -> &dyn EntrySource {
        &*self.source
    }

    /// Returns the log entries of `interval` up to `bytes_max`, but at least one. Returns `None` if they have
    /// been truncated or compacted.
    pub(super) fn entries(
        &mut self,
        interval: Interval,
        bytes_max: u64,
    ) -> Result<Option<Vec<Entry>>, OnDisk> {
        if let Some(entries) = self.fetched.iter().find_map(|fetched| fetched.of(interval)) {
            return Ok(Some(front(entries, bytes_max)));
        }
        let stale = |fetched: &Fetched| fetched.entries.is_none() && fetched.interval == interval;
        if let Some(n) = self.fetched.iter().position(stale) {
            // The prefetch found no entries for this range. Use that result only once, because a later read
            // may succeed: a disk error may be transient, and a truncated log may have grown back.
            self.fetched.swap_remove(n);
            return Ok(None);
        }
        let Interval { group, prev, last, last_term } = interval;
        self.source.entries_at_hand(group, prev, last, last_term, bytes_max)
    }

    /// Starts prefetching the entries of `items`: always the first append, and further ones up to `bytes_max` in total.
    pub(super) fn begin<'a>(&mut self, items: impl Iterator<Item = &'a Item>, bytes_max: u64) {
        let intervals = items.filter_map(|item| match item {
            Item::Raft(group, message) => match &message.body {
                Body::AppendEntries(append) => Interval::of(*group, append),
                _ => None,
            },
            _ => None,
        });
        let intervals: Vec<_> = intervals.collect();
        let source = Arc::clone(&self.source);
        self.fetched = Vec::new();
        self.under_way = Some(pontoon_platform::task::spawn_blocking(move || {
            let (mut fetched, mut left) = (Vec::new(), bytes_max);
            for interval in intervals {
                let entries = interval.read(&*source, left);
                let bytes = entries.iter().flatten().map(Entry::size_bytes).sum();
                left = left.saturating_sub(bytes);
                fetched.push(Fetched { interval, entries });
                if left == 0 {
                    break;
                }
            }
            fetched
        }));
    }

    /// Returns `Ready` when no prefetch of log entries from disk is in progress.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(task) = &mut self.under_way {
            match ready!(Pin::new(task).poll(cx)) {
                Ok(fetched) => self.fetched = fetched,
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                // The prefetch task was cancelled because the runtime is shutting down, which also ends this
                // stream.
                Err(_) => return Poll::Pending,
            }
            self.under_way = None;
        }
        Poll::Ready(())
    }

    /// Drops the prefetched entries after they have been sent.
    pub(super) fn forget(&mut self) {
        self.fetched = Vec::new();
    }
}

fn front(entries: &[Entry], bytes_max: u64) -> Vec<Entry> {
    let mut bytes = 0u64;
    let fits = entries.iter().take_while(|entry| {
        bytes = bytes.saturating_add(entry.size_bytes());
        bytes <= bytes_max
    });
    let n = fits.count().max(1).min(entries.len());
    entries[..n].to_vec()
}
