//! The log store's statistics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use pontoon_measure::Histogram;

use crate::slow_syncs::SlowSyncs;

/// Counters since the store was opened, and its present state.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Stats {
    /// Journal syncs, one per group commit. Syncs that prepare new segments are not counted.
    pub syncs: u64,
    /// Group commits (rounds). Each writes one or more batches with one journal record and one sync.
    pub rounds: u64,
    /// Write batches written to the journal.
    pub batches: u64,
    /// Log entries written to the journal.
    pub entries: u64,
    /// Bytes of records written to the journal. Excludes the overhead of block alignment: the rewritten start
    /// of a record's first block and the zero padding of its last block.
    pub bytes_written: u64,
    /// Bytes of batches that were submitted and are not durable yet.
    pub pending_bytes: u64,
    /// Bytes in the cache of recent batches, including batches that are not yet durable.
    pub cached_bytes: u64,
    /// Number of groups with a replica on this store.
    pub groups: u64,
    /// Journal segments with live data, including the one being written.
    pub live_segments: u64,
    /// Preallocated, empty journal segments that are ready to be written.
    pub spare_segments: u64,
    /// Checkpoints completed. Each moves the live data of one journal segment to sled and frees the segment.
    pub checkpoints: u64,
    /// Entries that checkpoints moved to sled.
    pub checkpoint_entries: u64,
    /// Bytes of keys and values that checkpoints wrote to sled.
    pub checkpoint_bytes: u64,
    /// Bytes of keys and values in sled, as of the last checkpoint.
    pub cold_live_bytes: u64,
    /// Bytes of sled's file, as of the last checkpoint.
    pub cold_disk_bytes: u64,
    /// Rewrites of the sled database, triggered when its file is much larger than its contents.
    pub cold_rewrites: u64,
    /// Reads that missed the cache and went to the journal or to sled.
    pub disk_reads: u64,
    /// Duration of the most recent journal sync, in microseconds.
    pub last_sync_micros: u64,
    /// Duration of the longest journal sync, in microseconds.
    pub sync_micros_max: u64,
    /// Time that the current group commit has been in flight, in microseconds, or 0 if there is none. A
    /// growing value indicates a stalled disk.
    pub sync_pending_micros: u64,
    /// Duration of recovery when the store was opened, in seconds.
    pub recovery_seconds: f64,
    /// Whether free space is below the configured reserve, or no journal segment could be preallocated. The
    /// store keeps writing to its existing segments.
    pub space_low: bool,
    /// The first fatal error, if any. A failed store accepts no more writes.
    pub failed: Option<String>,
}

/// Atomic counters, updated without the store's lock.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) syncs: AtomicU64,
    pub(crate) rounds: AtomicU64,
    pub(crate) batches: AtomicU64,
    pub(crate) entries: AtomicU64,
    pub(crate) bytes_written: AtomicU64,
    pub(crate) checkpoints: AtomicU64,
    pub(crate) checkpoint_entries: AtomicU64,
    pub(crate) checkpoint_bytes: AtomicU64,
    pub(crate) cold_live_bytes: AtomicU64,
    pub(crate) cold_disk_bytes: AtomicU64,
    pub(crate) cold_rewrites: AtomicU64,
    pub(crate) disk_reads: AtomicU64,
    pub(crate) last_sync_micros: AtomicU64,
    pub(crate) sync_micros_max: AtomicU64,
    pub(crate) sync_times: Histogram,
    pub(crate) slow_syncs: SlowSyncs,
    /// Start time of the current group commit, in microseconds since the store was opened. One is added, so
    /// that 0 can mean that no group commit is in flight.
    pub(crate) round_began: AtomicU64,
}

impl Counters {
    pub(crate) fn add(counter: &AtomicU64, n: u64) {
        counter.fetch_add(n, Relaxed);
    }

    pub(crate) fn cold_is(&self, disk_bytes: u64, live_bytes: u64) {
        self.cold_disk_bytes.store(disk_bytes, Relaxed);
        self.cold_live_bytes.store(live_bytes, Relaxed);
    }

    pub(crate) fn fill(&self, stats: &mut Stats) {
        stats.syncs = self.syncs.load(Relaxed);
        stats.rounds = self.rounds.load(Relaxed);
        stats.batches = self.batches.load(Relaxed);
        stats.entries = self.entries.load(Relaxed);
        stats.bytes_written = self.bytes_written.load(Relaxed);
        stats.checkpoints = self.checkpoints.load(Relaxed);
        stats.checkpoint_entries = self.checkpoint_entries.load(Relaxed);
        stats.checkpoint_bytes = self.checkpoint_bytes.load(Relaxed);
        stats.cold_live_bytes = self.cold_live_bytes.load(Relaxed);
        stats.cold_disk_bytes = self.cold_disk_bytes.load(Relaxed);
        stats.cold_rewrites = self.cold_rewrites.load(Relaxed);
        stats.disk_reads = self.disk_reads.load(Relaxed);
        stats.last_sync_micros = self.last_sync_micros.load(Relaxed);
        stats.sync_micros_max = self.sync_micros_max.load(Relaxed);
    }
}
