//! Configuration of a log store.

/// Disk and memory settings of a [`LogStore`](crate::LogStore). The defaults suit a server.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Options {
    /// Size of a journal segment file in bytes, from 16 KiB to 1 GiB. Default: 16 MiB.
    ///
    /// Smaller segments cause more frequent checkpoints; larger ones mean more data to read when the store is
    /// opened. The size may change between restarts.
    pub segment_bytes: u64,
    /// Number of live segments above which the oldest is checkpointed to sled and recycled. Default: 6,
    /// minimum: 2.
    ///
    /// The journal takes about `(live_segments_max + 2) * segment_bytes` on disk. With a low value, entries
    /// that would soon have been compacted are written twice.
    pub live_segments_max: usize,
    /// Limit on live segments while active groups still need much of the oldest one, as when a leader retains
    /// its log for an unavailable follower. Default: 128.
    ///
    /// Retaining such a segment costs only disk space, whereas moving it to sled costs many times the
    /// original write. A value below [`live_segments_max`](Self::live_segments_max) disables retention. A
    /// high value slows down opening the store, by about one second per 64 segments.
    pub kept_segments_max: usize,
    /// Size in bytes of the cache of recent batches, shared by all groups. Default: 16 MiB.
    ///
    /// If it is too small, slightly lagging followers are served from disk. Batches that are not yet durable
    /// are never evicted. Durable ones expire after a few seconds, unless the writer is too busy to expire
    /// them.
    pub cache_bytes: u64,
    /// Maximum bytes per group commit; further batches wait for the next one. Default: 8 MiB.
    ///
    /// A single larger batch is still written in one group commit. A high value increases the worst-case
    /// write latency.
    pub round_bytes_max: u64,
    /// Size of sled's page cache, measured in on-disk bytes. Default: 4 MiB.
    ///
    /// sled holds only metadata and the entries that were moved out of the journal. Small values take several
    /// times their on-disk size in memory.
    pub cold_cache_bytes: u64,
    /// The sled database is rewritten to reclaim space when its file exceeds eight times its live data plus
    /// this many bytes. Default: 64 MiB.
    ///
    /// A low value causes frequent rewrites; a high value wastes up to that much disk space.
    pub cold_slack_bytes: u64,
    /// Rate limit of background checkpoints, in bytes per second. Default: 32 MiB/s.
    ///
    /// The limit quadruples for each segment beyond the first by which the journal exceeds its size limit. At
    /// two excess segments, writes are also throttled to this rate, and each further segment divides their
    /// rate by four. This backpressure bounds the journal under any load.
    ///
    /// While the store takes writes and its first excess segment is less than half full, checkpoints are also limited
    /// to at most 4,000 keys a second.
    pub checkpoint_bytes_per_second: u64,
    /// Bytes to keep free on the file system. Default: 64 MiB.
    ///
    /// With less than this plus one segment free, the store stops preallocating segments and reports low
    /// space ([`LogStore::space`](crate::LogStore::space)), but keeps working with the segments it has. If
    /// the reserve is too small, a disk that fills quickly leaves no time to reject writes.
    pub space_reserve_bytes: u64,
    /// Whether opening the store repairs a damaged directory, as long as every vote, term and log position has an
    /// intact copy. Default: `false`, which rejects the directory unchanged.
    ///
    /// The store may then open with [damaged entries](crate::LogStore::damaged_entries) or
    /// [in doubt](crate::RecoveryReport::doubt). It also keeps a copy of its `HEADER` file, and *outlines*:
    /// second copies of the cold tier, and of the journal without the data of its commands. The journal's take about 50
    /// bytes for each entry.
    pub repair: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_bytes: 16 << 20,
            live_segments_max: 6,
            kept_segments_max: 128,
            cache_bytes: 16 << 20,
            round_bytes_max: 8 << 20,
            cold_cache_bytes: 4 << 20,
            cold_slack_bytes: 64 << 20,
            checkpoint_bytes_per_second: 32 << 20,
            space_reserve_bytes: 64 << 20,
            repair: false,
        }
    }
}

impl Options {
    /// Minimum segment size: a header page and space for a few records.
    pub(crate) const SEGMENT_BYTES_MIN: u64 = 16 << 10;
    /// Maximum segment size. Offsets are 32 bits wide, and a very large group commit may need an oversized
    /// segment.
    pub(crate) const SEGMENT_BYTES_MAX: u64 = 1 << 30;

    /// Returns these options with every field clamped to its valid range.
    pub(crate) fn bounded(&self) -> Self {
        let mut o = self.clone();
        // Round up to whole pages, so that neither the zero fill nor the last record uses a page past the
        // file's end.
        o.segment_bytes =
            o.segment_bytes.clamp(Self::SEGMENT_BYTES_MIN, Self::SEGMENT_BYTES_MAX).next_multiple_of(4096);
        o.live_segments_max = o.live_segments_max.max(2);
        o.round_bytes_max = o.round_bytes_max.clamp(4096, o.segment_bytes / 2);
        o.checkpoint_bytes_per_second = o.checkpoint_bytes_per_second.max(1 << 20);
        o
    }
}
