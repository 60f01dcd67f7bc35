//! Log retention: decides when and how far a group's log is compacted.
//!
//! The log store appends entries to journal segments. Before it recycles a segment, it copies the entries
//! that are still needed to sled, its embedded database. That copy costs many times as much as the original
//! write. The log store therefore reports the groups that still have entries in its oldest segments
//! (`LogStore::expiring`), and busy groups compact those entries. The last entries of idle groups are copied
//! once. A leader that retains its log for an unavailable follower needs most of each segment, so the log
//! store keeps those segments in place, up to a limit.

pub(crate) mod catch_up;

use pontoon_raft_core::types::{LogIndex, SnapshotMeta};

use crate::config::NodeConfig;
use crate::group_host::GroupHost;
use crate::shard::Shard;

/// The number of entries retained before the applied index. Fewer are retained if they exceed `keep_bytes`,
/// or lie in log segments that are about to be recycled.
const KEEP_ENTRIES: u64 = 5_000;

/// A Raft log compaction that drops fewer entries and fewer bytes than these limits is skipped: it is not
/// worth the record that it writes to the log store.
const COMPACTION_ENTRIES_MIN: u64 = 1_000;
const COMPACTION_BYTES_MIN: u64 = 1 << 20;

/// The fewest bytes that a compaction must free if the group has entries in the log store's oldest segments.
/// A segment is recycled only when no group needs it, so the threshold is low: a group that is catching up
/// should release segments as it goes.
const COMPACTION_EXPIRING_BYTES_MIN: u64 = 256 << 10;

/// A group with fewer bytes than this in the log store's oldest segments does not compact them. The log store
/// copies these entries when it recycles the segments.
const EXPIRING_BYTES_MIN: u64 = 2 << 10;

impl Shard {
    /// Records which groups have entries in the log store's segments that are about to be recycled. Busy
    /// groups compact those entries when the shard next processes them, and idle groups keep their few
    /// entries.
    pub(crate) fn check_segments(&mut self) {
        let segment = self.log.segment();
        if std::mem::replace(&mut self.segment, segment) == segment {
            return;
        }
        for (group, last) in self.log.expiring(EXPIRING_BYTES_MIN) {
            if let Some(host) = self.groups.get_mut(&group) {
                host.retention.expiring = last;
            }
        }
    }
}

/// Returns whether to sync a state machine that has reached `applied`, so that the log can be compacted. The decision
/// uses the log's growth since the last sync rather than its size, which a slow follower can keep large.
pub(crate) fn wants_sync(host: &GroupHost, config: &NodeConfig, applied: LogIndex) -> bool {
    !host.retention.syncing
        && applied > host.retention.synced
        && (has_grown(host, config, applied)
            || host.retention.expiring > host.retention.synced.max(host.retention.synced_for))
}

/// Returns whether the group's own log has grown enough to call for another sync. The growth counts from the last request,
/// so that a sync that makes nothing durable is not repeated at once.
pub(crate) fn has_grown(host: &GroupHost, config: &NodeConfig, applied: LogIndex) -> bool {
    let since = host.retention.synced.max(host.retention.synced_applied);
    host.retention.size.total().saturating_sub(host.retention.synced_total) >= config.compact_after_bytes
        || applied.0.saturating_sub(since.0) >= config.compact_after_entries
}

/// Returns the point up to which the log can be compacted now, if that frees enough.
pub(crate) fn compaction(host: &GroupHost, config: &NodeConfig) -> Option<SnapshotMeta> {
    let expires = host.retention.expiring > host.retention.begins_after;
    let bytes_min = if expires { COMPACTION_EXPIRING_BYTES_MIN } else { COMPACTION_BYTES_MIN };
    let worth = |upto: LogIndex| {
        upto.0.saturating_sub(host.retention.begins_after.0) >= COMPACTION_ENTRIES_MIN
            || (upto >= host.retention.expiring && expires)
            || (upto > host.retention.begins_after && host.retention.size.bytes_until(upto) >= bytes_min)
    };
    // Do not compact the log of a replica that has lost its state. It needs the entries after the snapshot
    // that it will receive, whose index is not known yet.
    if host.restoring.is_some() || host.repair.lost.is_some() {
        return None;
    }
    // No follower can catch up across a damaged entry, so nothing retains the log before it.
    if host.retention.begins_after < host.repair.damaged && host.repair.damaged <= host.retention.synced {
        return host.core.snapshot_meta(host.repair.damaged);
    }
    if !worth(host.retention.synced) {
        return None;
    }
    let by_entries = LogIndex(host.shared.applied().0.saturating_sub(KEEP_ENTRIES));
    let by_bytes = host.retention.size.index_with_bytes_after(config.keep_bytes).unwrap_or(LogIndex::ZERO);
    let floor = host
        .retention
        .size
        .index_with_bytes_after(config.keep_bytes_for_slow_follower)
        .unwrap_or(LogIndex::ZERO);
    let mut upto = by_entries
        .max(by_bytes)
        .max(host.retention.expiring)
        .min(host.retention.synced)
        .min(host.core.compaction_limit(floor));
    for (_, index) in &host.retention.sending {
        upto = upto.min(*index);
    }
    if worth(upto) { host.core.snapshot_meta(upto) } else { None }
}
