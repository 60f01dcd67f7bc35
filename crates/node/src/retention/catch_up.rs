//! Log retention for followers that catch up after a snapshot.
//!
//! A follower that has installed a snapshot still lacks all that was written during the transfer. Under load that exceeds
//! [`NodeConfig::keep_bytes_for_slow_follower`], so the leader would compact it and send one snapshot after another. The leader
//! therefore keeps its log for this follower until the follower has caught up, or until its lag has more than doubled.

use pontoon_raft_core::types::{LogIndex, ReplicaId, SnapshotMeta};

use crate::config::NodeConfig;
use crate::group_host::{CatchUp, GroupHost};

/// A compaction that is shortened to keep entries for a catching-up follower is skipped unless it frees at
/// least this many bytes.
const COMPACTION_BYTES_MIN: u64 = 1 << 20;

/// Returns the approximate size of the log after `index`.
fn bytes_after(host: &GroupHost, index: LogIndex) -> u64 {
    host.retention.size.bytes() - host.retention.size.bytes_until(index)
}

/// Records the end of a snapshot transfer to `replica`. After a success, the leader keeps its log while that
/// follower catches up.
pub(crate) fn snapshot_sent(host: &mut GroupHost, config: &NodeConfig, replica: ReplicaId, ok: bool) {
    host.retention.catching_up.retain(|follower| follower.replica != replica);
    let sent = host.retention.sending.iter().find(|(to, _)| *to == replica).filter(|_| ok);
    if let Some(&(_, snapshot)) = sent {
        let lag_bytes_max =
            (2 * bytes_after(host, snapshot)).saturating_add(config.keep_bytes_for_slow_follower);
        host.retention.catching_up.push(CatchUp { replica, snapshot, lag_bytes_max });
    }
    host.retention.sending.retain(|(to, _)| *to != replica);
}

/// Shortens or cancels a planned compaction, so that it keeps the entries that catching-up followers need.
pub(crate) fn limit(
    host: &mut GroupHost,
    config: &NodeConfig,
    planned: SnapshotMeta,
) -> Option<SnapshotMeta> {
    let mut upto = planned.index;
    let mut followers = std::mem::take(&mut host.retention.catching_up);
    followers.retain(|follower| {
        // Stop tracking a follower that the Raft core no longer lists, for example because this replica no
        // longer leads.
        let Some(status) = host.core.followers().find(|status| status.id == follower.replica) else {
            return false;
        };
        let has = status.match_index.max(follower.snapshot);
        let lag_bytes = bytes_after(host, has);
        let is_kept = has >= host.retention.begins_after.max(host.repair.damaged)
            && lag_bytes > config.keep_bytes
            && lag_bytes <= follower.lag_bytes_max;
        if is_kept {
            upto = upto.min(has);
        }
        is_kept
    });
    host.retention.catching_up = followers;
    if upto == planned.index {
        return Some(planned);
    }
    if host.retention.size.bytes_until(upto) >= COMPACTION_BYTES_MIN {
        host.core.snapshot_meta(upto)
    } else {
        None
    }
}
