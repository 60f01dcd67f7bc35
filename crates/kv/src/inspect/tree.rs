//! Chooses the prefixes of a usage report and computes their totals.
//!
//! The children of a prefix are the longer prefixes that end with the next separator. There may be millions, so candidates are
//! ranked by their share of the sampled keys, bytes and writes. Remaining places go to children that a bounded skip scan finds.
//!
//! Key counts are exact and come from the B+tree's totals. Live bytes are counted for as many prefixes as the budget allows,
//! the smallest first, because a sample says least about those.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};

use bytes::Bytes;
use pontoon_proto::keyspace::v1::PrefixUsage;

use crate::db::{Table, prefix_range};
use crate::error::StoreError;
use crate::mvcc::keys;
use crate::mvcc::read_snapshot::ReadSnapshot;
use crate::mvcc::records::Current;

/// The longest prefix in a report: a separator later in a key starts no new level of the prefix tree. Bounds
/// the memory of samples and the size of the response.
pub(crate) const PREFIX_BYTES_MAX: usize = 1024;
/// The most prefixes in a report. Deeper levels are left out first.
const PREFIXES_MAX: usize = 2000;
/// The maximum number of seeks in the scan for child prefixes: this constant for one parent prefix, and the
/// next for a whole report.
const SCAN_STEPS_MAX: usize = 256;
const ALL_SCAN_STEPS_MAX: usize = 16 << 10;

/// The root, depth, fan-out and separator of the prefix tree that a client asks for.
#[derive(Clone, Debug)]
pub(crate) struct Shape {
    pub(crate) prefix: Bytes,
    pub(crate) depth: u32,
    pub(crate) children_max: usize,
    pub(crate) separator: u8,
}

/// A sampled key, with the share of the keyspace's keys, bytes and writes that it stands for.
#[derive(Default)]
pub(super) struct Observation {
    pub(super) key: Vec<u8>,
    pub(super) keys: f64,
    pub(super) live_bytes: f64,
    pub(super) history_bytes: f64,
    pub(super) writes_per_second: f64,
}

impl Observation {
    pub(super) fn of(key: Vec<u8>) -> Self {
        Self { key, ..Self::default() }
    }

    fn sum(all: &[Self]) -> Self {
        all.iter().fold(Self::default(), |sum, one| Self {
            key: Vec::new(),
            keys: sum.keys + one.keys,
            live_bytes: sum.live_bytes + one.live_bytes,
            history_bytes: sum.history_bytes + one.history_bytes,
            writes_per_second: sum.writes_per_second + one.writes_per_second,
        })
    }

    /// Ranks a prefix: returns the sum of its fractions of the keys, the bytes and the writes in `total`.
    fn share_of(&self, total: &Self) -> f64 {
        let share = |part: f64, all: f64| if all > 0.0 { part / all } else { 0.0 };
        share(self.keys, total.keys)
            + share(self.live_bytes + self.history_bytes, total.live_bytes + total.history_bytes)
            + share(self.writes_per_second, total.writes_per_second)
    }
}

/// The part of a key that determines its prefixes.
pub(super) fn truncated(key: &[u8]) -> Vec<u8> {
    key[..key.len().min(PREFIX_BYTES_MAX)].to_vec()
}

/// The start and the exclusive end of a prefix's keys in `current`.
pub(super) fn current_range(slot: u64, prefix: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let start = [&keys::slot_prefix(slot)[..], prefix].concat();
    match prefix_range(&start).1 {
        Bound::Excluded(end) => (start, end),
        _ => unreachable!("a slot prefix begins with its length, which is below 0xff"),
    }
}

struct Node {
    usage: PrefixUsage,
    /// The node's child prefixes in key order, as indexes into the list of nodes.
    children: Range<usize>,
}

struct Builder<'a> {
    read_snapshot: &'a ReadSnapshot<'a>,
    shape: &'a Shape,
    /// The sampled keys, sorted by key.
    observations: Vec<Observation>,
    /// The nodes of the prefix tree in breadth-first order, so children come after their parent.
    nodes: Vec<Node>,
    scan_steps_left: usize,
}

/// Builds a usage report's tree of prefixes, in depth-first order. `is_complete` means that the observations
/// include every retained version.
pub(super) fn build(
    read_snapshot: &ReadSnapshot<'_>,
    shape: &Shape,
    mut observations: Vec<Observation>,
    is_complete: bool,
    counted_keys: u64,
) -> Result<Vec<PrefixUsage>, StoreError> {
    observations.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    let mut builder = Builder {
        read_snapshot,
        shape,
        observations,
        nodes: Vec::new(),
        scan_steps_left: ALL_SCAN_STEPS_MAX,
    };
    builder.add(&shape.prefix, 0)?;
    let mut at = 0;
    while at < builder.nodes.len() {
        builder.expand(at)?;
        at += 1;
    }
    if is_complete {
        builder.nodes.iter_mut().for_each(|node| node.usage.live_bytes_exact = true);
    } else {
        builder.count_live_bytes(counted_keys)?;
    }
    let (mut ordered, mut stack) = (Vec::with_capacity(builder.nodes.len()), vec![0]);
    while let Some(at) = stack.pop() {
        let Node { usage, children } = &builder.nodes[at];
        ordered.push(usage.clone());
        let first = stack.len();
        stack.extend(children.clone().rev());
        stack[first..].sort_by_key(|child| {
            let usage = &builder.nodes[*child].usage;
            (usage.live_bytes + usage.history_bytes, usage.keys)
        });
    }
    Ok(ordered)
}

impl Builder<'_> {
    fn observed(&self, prefix: &[u8]) -> &[Observation] {
        let rest = &self.observations[self.observations.partition_point(|one| &one.key[..] < prefix)..];
        &rest[..rest.partition_point(|one| one.key.starts_with(prefix))]
    }

    fn add(&mut self, prefix: &[u8], depth: u32) -> Result<(), StoreError> {
        let (start, end) = current_range(self.read_snapshot.slot, prefix);
        let sum = Observation::sum(self.observed(prefix));
        let usage = PrefixUsage {
            prefix: Bytes::copy_from_slice(prefix),
            depth,
            keys: self.read_snapshot.snapshot.totals(Table::Current, start..end)?.records,
            live_bytes: sum.live_bytes.round() as u64,
            live_bytes_exact: false,
            history_bytes: sum.history_bytes.round() as u64,
            writes_per_second: sum.writes_per_second,
        };
        self.nodes.push(Node { usage, children: 0..0 });
        Ok(())
    }

    /// Returns the child prefix of `parent` that `key` belongs to. A child adds at least one byte before its
    /// separator, so the first child on the way to `/registry/pods` is `/registry/`, not `/`.
    fn child_of<'k>(&self, parent: &[u8], key: &'k [u8]) -> Option<&'k [u8]> {
        let rest = key.get(parent.len() + 1..key.len().min(PREFIX_BYTES_MAX))?;
        let at = rest.iter().position(|byte| *byte == self.shape.separator)?;
        Some(&key[..parent.len() + at + 2])
    }

    /// Chooses the child prefixes of the node at `at`, and adds them to the prefix tree.
    fn expand(&mut self, at: usize) -> Result<(), StoreError> {
        let PrefixUsage { prefix, depth, .. } = self.nodes[at].usage.clone();
        let wanted = self.shape.children_max.min(PREFIXES_MAX - self.nodes.len());
        if depth >= self.shape.depth || wanted == 0 {
            return Ok(());
        }
        let observed = self.observed(&prefix);
        let total = Observation::sum(observed);
        let mut shares: BTreeMap<&[u8], f64> = BTreeMap::new();
        for one in observed {
            if let Some(child) = self.child_of(&prefix, &one.key) {
                *shares.entry(child).or_default() += one.share_of(&total);
            }
        }
        let mut ranked: Vec<_> = shares.into_iter().collect();
        ranked.sort_by(|(_, a), (_, b)| b.total_cmp(a));
        let mut children: Vec<_> = ranked.into_iter().take(wanted).map(|(child, _)| child.to_vec()).collect();
        self.skip_scan(&prefix, wanted, &mut children)?;
        children.sort_unstable();
        self.nodes[at].children = self.nodes.len()..self.nodes.len() + children.len();
        children.iter().try_for_each(|child| self.add(child, depth + 1))
    }

    /// Scans for child prefixes of `parent` that sampling missed, and adds them to `children` until that has
    /// `wanted` entries. Seeks past the keys of each child that it finds.
    fn skip_scan(
        &mut self,
        parent: &[u8],
        wanted: usize,
        children: &mut Vec<Vec<u8>>,
    ) -> Result<(), StoreError> {
        let ReadSnapshot { snapshot, slot, .. } = self.read_snapshot;
        let (start, end) = current_range(*slot, parent);
        let mut records = snapshot.range(Table::Current, &start[..]..&end[..]);
        for _ in 0..SCAN_STEPS_MAX.min(self.scan_steps_left) {
            if children.len() >= wanted {
                break;
            }
            self.scan_steps_left -= 1;
            let Some((key, _)) = records.next_ref()? else { break };
            let Some(child) = self.child_of(parent, keys::after_slot(key)).map(<[u8]>::to_vec) else {
                continue;
            };
            let (_, next) = current_range(*slot, &child);
            if !children.contains(&child) {
                children.push(child);
            }
            if next >= end {
                break;
            }
            records = snapshot.range(Table::Current, &next[..]..&end[..]);
        }
        Ok(())
    }

    /// Replaces the prefixes' estimated live bytes by exact counts, reading at most `keys_left` records.
    ///
    /// A node's own keys are those under its prefix but under none of its children. They are counted or
    /// estimated separately and then summed up the tree, so each record is read once and no child exceeds its
    /// parent.
    fn count_live_bytes(&mut self, mut keys_left: u64) -> Result<(), StoreError> {
        let own = |at: usize, of: fn(&PrefixUsage) -> u64| {
            let Node { usage, children } = &self.nodes[at];
            of(usage).saturating_sub(self.nodes[children.clone()].iter().map(|child| of(&child.usage)).sum())
        };
        let mut parts: Vec<_> =
            (0..self.nodes.len()).map(|at| (own(at, |u| u.keys), own(at, |u| u.live_bytes), at)).collect();
        parts.sort_unstable();
        for (keys, estimate, at) in parts {
            let counted = match keys_left.checked_sub(keys) {
                Some(_) if keys == 0 => Some(0),
                Some(left) => {
                    keys_left = left;
                    self.own_live_bytes(at)?
                }
                None => None,
            };
            let usage = &mut self.nodes[at].usage;
            (usage.live_bytes, usage.live_bytes_exact) = (counted.unwrap_or(estimate), counted.is_some());
        }
        for at in (0..self.nodes.len()).rev() {
            for child in self.nodes[at].children.clone() {
                let PrefixUsage { live_bytes, live_bytes_exact, .. } = self.nodes[child].usage;
                self.nodes[at].usage.live_bytes += live_bytes;
                self.nodes[at].usage.live_bytes_exact &= live_bytes_exact;
            }
        }
        Ok(())
    }

    /// Sums the lengths of a node's own keys and their values. Returns `None` if an earlier release wrote one of them
    /// without the length of its value.
    fn own_live_bytes(&self, at: usize) -> Result<Option<u64>, StoreError> {
        let ReadSnapshot { snapshot, slot, .. } = self.read_snapshot;
        let Node { usage, children } = &self.nodes[at];
        let (mut start, end) = current_range(*slot, &usage.prefix);
        let holes =
            self.nodes[children.clone()].iter().map(|child| current_range(*slot, &child.usage.prefix));
        let mut bytes = 0;
        for (hole_start, hole_end) in holes.chain([(end.clone(), end)]) {
            if start < hole_start {
                let mut records = snapshot.range(Table::Current, &start[..]..&hole_start[..]);
                while let Some((key, record)) = records.next_ref()? {
                    let Some(value_len) = Current::decode(record)?.value_len else { return Ok(None) };
                    bytes += keys::after_slot(key).len() as u64 + u64::from(value_len);
                }
            }
            start = hole_end;
        }
        Ok(Some(bytes))
    }
}
