//! Assigns this store's backup uploads to segments. A *batch* is one uploaded object. A *segment* is a
//! sequence of batches that share one index, which is written after the segment's last upload has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pontoon_platform::time::Instant;

use crate::format::segment::{Segment, Summary};
use crate::now_ms;
use crate::store::continuous::packing::Receipt;

/// The segment that this store's next backup uploads (batches) are added to. A segment is a sequence of
/// uploads that share one index.
#[derive(Debug)]
struct Current {
    segment: Segment,
    next: u8,
    begun: Instant,
}

#[derive(Debug)]
pub(super) struct Segments {
    writer: u64,
    /// How long a segment (a sequence of backup uploads) stays open for new uploads. Readers and the pruner
    /// estimate the age of its data from the segment's start time, so no upload may be much newer than that.
    age_max: Duration,
    current: Option<Current>,
    last_start_ms: u64,
    /// The number of batch uploads in flight, for each segment (a run of batches that share an index).
    in_flight: BTreeMap<Segment, usize>,
    /// The segments (runs of uploaded batches) that take no more batches, and whose index is not written yet.
    closed: BTreeSet<Segment>,
    /// The pieces that were uploaded into each segment whose index is not written yet.
    uploaded: BTreeMap<Segment, Summary>,
}

impl Segments {
    pub(super) fn new(writer: u64, age_max: Duration) -> Self {
        Self {
            writer,
            age_max,
            current: None,
            last_start_ms: 0,
            in_flight: BTreeMap::new(),
            closed: BTreeSet::new(),
            uploaded: BTreeMap::new(),
        }
    }

    fn begin(&mut self, is_cold: bool) -> Segment {
        self.last_start_ms = now_ms().max(self.last_start_ms + 1);
        Segment { start_ms: self.last_start_ms, writer: self.writer, is_cold }
    }

    /// Allocates the segment and number of a new batch. A number is never reused, because a failed upload may have been stored.
    pub(super) fn start_upload(&mut self, is_cold: bool) -> (Segment, u8) {
        self.close_if_old();
        let (segment, number) = match self.current.take_if(|_| !is_cold) {
            Some(current) => {
                let allocated = (current.segment, current.next);
                self.current = current.next.checked_add(1).map(|next| Current { next, ..current });
                allocated
            }
            None => {
                let segment = self.begin(is_cold);
                // Do not keep a cold segment (one with only full copies) open for more batches. With a single
                // batch, the pruner can rewrite it in memory.
                if !is_cold {
                    self.current = Some(Current { segment, next: 1, begun: Instant::now() });
                }
                (segment, 0)
            }
        };
        self.add_unindexed(segment);
        *self.in_flight.entry(segment).or_default() += 1;
        (segment, number)
    }

    /// Records a piece of a batch that was uploaded successfully, for the segment's index.
    pub(super) fn record(&mut self, batch: (Segment, u8), receipt: &Receipt) {
        // The pruner may rewrite the only batch of a cold segment, so its index is made from the stored header.
        if !batch.0.is_cold {
            let Receipt { leadership, piece, bytes, is_sealed, .. } = *receipt;
            self.uploaded.entry(batch.0).or_default().add(batch, leadership.group.0, piece, bytes, is_sealed);
        }
    }

    pub(super) fn end_upload(&mut self, segment: Segment) {
        self.in_flight.entry(segment).and_modify(|count| *count -= 1);
        self.in_flight.retain(|_, count| *count > 0);
    }

    /// Queues a segment (a run of batches) to have its index written. Ignores the segments of other stores,
    /// and the one that still takes new batches.
    pub(super) fn add_unindexed(&mut self, segment: Segment) {
        if segment.writer == self.writer
            && self.current.as_ref().is_none_or(|current| current.segment != segment)
        {
            self.closed.insert(segment);
        }
    }

    fn close_if_old(&mut self) {
        let old = self.current.take_if(|current| current.begun.elapsed() >= self.age_max);
        self.closed.extend(old.map(|old| old.segment));
    }

    /// Removes and returns a segment (a run of batches) whose index can be written: it is closed, and has no
    /// uploads in flight. Also returns the record of its uploads.
    pub(super) fn take_complete(&mut self) -> Option<(Segment, Summary)> {
        self.close_if_old();
        let segment = *self.closed.iter().find(|segment| !self.in_flight.contains_key(segment))?;
        self.closed.remove(&segment);
        Some((segment, self.uploaded.remove(&segment).unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_is_indexed_after_its_last_upload_has_ended() {
        let mut segments = Segments::new(7, Duration::MAX);
        let places: Vec<_> = (0..257).map(|_| segments.start_upload(false)).collect();
        let (first, second) = (places[0].0, places[256].0);
        assert!(places[..256].iter().copied().eq((0..=255).map(|number| (first, number))));
        assert!(first < second);
        places[1..].iter().for_each(|(segment, _)| segments.end_upload(*segment));
        segments.add_unindexed(Segment { writer: 8, ..first });
        assert!(segments.take_complete().is_none());
        segments.end_upload(first);
        let (cold, _) = segments.start_upload(true);
        segments.end_upload(cold);
        let complete = [(); 3].map(|()| segments.take_complete().map(|(segment, _)| segment));
        assert_eq!(complete, [Some(first), Some(cold), None]);
        assert_eq!(segments.start_upload(false), (second, 1));
    }
}
