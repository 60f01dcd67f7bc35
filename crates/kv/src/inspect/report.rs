//! Builds a usage report from three samples.
//!
//! - **Keys**, drawn uniformly, show which prefixes have many keys.
//! - **Versions**, drawn in proportion to their size, show where the bytes are. A version is live if `current` points to it,
//!   and history otherwise. `history` is ordered by revision, so this sample covers the whole keyspace even when the report is
//!   about one prefix.
//! - **Recent versions**, drawn uniformly, give the write rates and the hottest keys.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use pontoon_proto::keyspace::v1::{HotKey, Sample, UsageResponse};

use super::sample::{Budget, Weighted, draw};
use super::tree::{self, Observation, Shape};
use crate::db::{Measure, Table};
use crate::error::StoreError;
use crate::mvcc::read_snapshot::ReadSnapshot;
use crate::mvcc::records::{Revision, Version};
use crate::mvcc::{compaction, keys};

const HOT_KEYS_MAX: usize = 10;
/// A key that is drawn fewer times than this from an incomplete sample is noise, not a hot key.
const HOT_KEY_DRAWS_MIN: u32 = 3;

/// The limits on the records that one usage report reads.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budgets {
    pub(crate) keys: Budget,
    pub(crate) versions: Budget,
    pub(crate) writes: Budget,
    /// The most keys that are read to count live bytes exactly. Beyond that, the bytes are estimated.
    pub(crate) counted_keys: u64,
}

impl Budgets {
    pub(crate) const DEFAULT: Self = Self {
        keys: Budget { scan_records: 4096, draws: 1024, bytes: 8 << 20 },
        versions: Budget { scan_records: 16 << 10, draws: 4096, bytes: 128 << 20 },
        writes: Budget { scan_records: 16 << 10, draws: 2048, bytes: 32 << 20 },
        counted_keys: 100_000,
    };
}

/// The recent writes: those after `revision`, applied within `duration`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window {
    pub(crate) revision: i64,
    pub(crate) duration: Duration,
}

/// Reports the usage below `shape.prefix`.
pub(crate) fn usage(
    read_snapshot: &ReadSnapshot<'_>,
    shape: &Shape,
    window: Window,
    budgets: Budgets,
) -> Result<UsageResponse, StoreError> {
    let ReadSnapshot { snapshot, slot, meta, .. } = read_snapshot;
    let mut observations = Vec::new();

    let (start, end) = tree::current_range(*slot, &shape.prefix);
    let read = |key: &[u8], _: &[u8]| Ok(tree::truncated(keys::after_slot(key)));
    let drawn = draw(snapshot, Table::Current, (&start, &end), Measure::Records, budgets.keys, read)?;
    observations
        .extend(drawn.items.into_iter().map(|(key, keys)| Observation { keys, ..Observation::of(key) }));

    let (start, end) = (keys::slot_prefix(*slot), keys::slot_prefix(*slot + 1));
    let read = |stored: &[u8], record: &[u8]| {
        let Version { key, value, .. } = Version::decode(record)?;
        if !key.starts_with(&shape.prefix) {
            return Ok(None);
        }
        let current = read_snapshot.committed().current(key)?.map(|current| current.revision);
        let is_live = current == Some(keys::revision_of(stored)?);
        Ok(Some((tree::truncated(key), (key.len() + value.len()) as f64, is_live)))
    };
    let versions = draw(snapshot, Table::History, (&start, &end), Measure::Bytes, budgets.versions, read)?;
    let is_complete = versions.is_complete();
    observations.extend(versions.items.into_iter().filter_map(|(version, weight)| {
        let (key, bytes, is_live) = version?;
        let (live_bytes, history_bytes) = if is_live { (bytes * weight, 0.0) } else { (0.0, bytes * weight) };
        Some(Observation { live_bytes, history_bytes, ..Observation::of(key) })
    }));

    let writes = recent_writes(read_snapshot, &shape.prefix, window, budgets.writes)?;
    observations.extend(writes.items.iter().filter_map(|(key, rate)| {
        Some(Observation { writes_per_second: *rate, ..Observation::of(tree::truncated(key.as_ref()?)) })
    }));

    let size_bytes = meta.written_bytes.saturating_sub(compaction::cursor(snapshot, *slot)?.freed_bytes);
    // The margin of error is two standard deviations. For a proportion estimated from n samples, that is at
    // most 1 / sqrt(n).
    let margin =
        if is_complete { 0.0 } else { size_bytes as f64 / (versions.extent.size.max(1) as f64).sqrt() };
    Ok(UsageResponse {
        revision: meta.revision,
        prefixes: tree::build(read_snapshot, shape, observations, is_complete, budgets.counted_keys)?,
        hot_keys: hot_keys(&writes),
        size_bytes,
        versions: Some(versions.extent),
        margin_bytes: margin.ceil() as u64,
        writes: Some(writes.extent),
        window_ms: window.duration.as_millis() as u64,
    })
}

/// Samples the keys written within `window`, weighted in writes per second. Keys outside `prefix` are `None`.
fn recent_writes(
    read_snapshot: &ReadSnapshot<'_>,
    prefix: &[u8],
    window: Window,
    budget: Budget,
) -> Result<Weighted<Option<Bytes>>, StoreError> {
    let ReadSnapshot { snapshot, slot, meta, .. } = read_snapshot;
    // If a compaction fell within the time window, it has removed overwritten versions, mostly those of hot keys. So
    // sample only from the compacted revision on, and extrapolate to the whole window.
    let first = (window.revision + 1).max(meta.compact_revision);
    let (revisions, retained) = (meta.revision - window.revision, meta.revision - first + 1);
    if retained <= 0 {
        return Ok(Weighted { items: Vec::new(), extent: Sample::default() });
    }
    let (start, end) =
        (keys::history_key(*slot, Revision { main: first, sub: 0 }), keys::slot_prefix(*slot + 1));
    let read = |_: &[u8], record: &[u8]| {
        let key = Version::decode(record)?.key;
        Ok(key.starts_with(prefix).then(|| Bytes::copy_from_slice(key)))
    };
    let mut writes = draw(snapshot, Table::History, (&start, &end), Measure::Records, budget, read)?;
    let scale = revisions as f64 / retained as f64;
    writes.items.iter_mut().for_each(|(_, weight)| *weight *= scale / window.duration.as_secs_f64());
    writes.extent.population = (writes.extent.population as f64 * scale).ceil() as u64;
    Ok(writes)
}

fn hot_keys(writes: &Weighted<Option<Bytes>>) -> Vec<HotKey> {
    let mut by_key: BTreeMap<&Bytes, (u32, f64)> = BTreeMap::new();
    for (key, rate) in writes.items.iter().filter_map(|(key, rate)| Some((key.as_ref()?, rate))) {
        let (draws, sum) = by_key.entry(key).or_default();
        (*draws, *sum) = (*draws + 1, *sum + rate);
    }
    let draws_min = if writes.is_complete() { 1 } else { HOT_KEY_DRAWS_MIN };
    let mut hot: Vec<_> = by_key.into_iter().filter(|(_, (draws, _))| *draws >= draws_min).collect();
    hot.sort_by_key(|(_, (draws, _))| std::cmp::Reverse(*draws));
    let hottest = hot.into_iter().take(HOT_KEYS_MAX);
    hottest.map(|(key, (_, writes_per_second))| HotKey { key: key.clone(), writes_per_second }).collect()
}
