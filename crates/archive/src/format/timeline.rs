//! The commit times of changes. Raft entries carry no time, so the leader samples each changed group on every tick.
//!
//! While the bucket is unreachable, samples are buffered and then uploaded with the group's next backup. A
//! restore to a time during that outage uses them to find its revision.
//!
//! A tick falls on every whole second, so that a restore to such a time has every earlier write, and only those later ones by which
//! the tick was late.

use prost::Message;

/// The most samples kept per group, which bounds memory during a long outage of the bucket. Beyond it,
/// neighbouring samples are merged.
const SAMPLES_MAX: usize = 1024;
const SECOND_MS: u64 = 1000;

/// Returns the first whole second after a time.
pub(crate) fn next_second_ms(ms: u64) -> u64 {
    (ms / SECOND_MS + 1) * SECOND_MS
}

/// A revision and applied index of a group, with bounds on their commit time: after `from_ms` and by `at_ms`,
/// in milliseconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Sample {
    /// The lower bound of the commit time: the last time at which the group was seen without this sample's
    /// changes. It is 0 if unknown, because this store did not lead the group then.
    #[prost(uint64, tag = "1")]
    pub(crate) from_ms: u64,
    /// The upper bound of the commit time: the time at which the sample was taken.
    #[prost(uint64, tag = "2")]
    pub(crate) at_ms: u64,
    /// If the group is a keyspace, its MVCC revision. If the group is a log, the index of its last append or trim.
    #[prost(int64, tag = "3")]
    pub(crate) revision: i64,
    /// The applied index. Unlike the revision, it also advances when leases or users change.
    #[prost(uint64, tag = "4")]
    pub(crate) index: u64,
}

impl Sample {
    /// Whether a restore to the time `ms` includes this sample. One to a whole second also includes a sample of the following
    /// second that may have earlier changes.
    pub(crate) fn precedes(&self, ms: u64) -> bool {
        self.at_ms <= ms
            || (ms.is_multiple_of(SECOND_MS)
                && self.from_ms < ms
                && Self::earliest_preceded_ms(self.at_ms) <= ms)
    }

    /// Returns the time before which no restore includes a sample that was taken at `at_ms`.
    pub(crate) fn earliest_preceded_ms(at_ms: u64) -> u64 {
        at_ms.saturating_sub(SECOND_MS - 1)
    }
}

/// The samples of one group's commit times that are not uploaded yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct Timeline {
    samples: Vec<Sample>,
    /// The applied index of the newest sample, uploaded or not.
    index: Option<u64>,
}

impl Timeline {
    /// Records a sample of the group's position and time, if its applied index has advanced since the last
    /// sample.
    pub(crate) fn observe(&mut self, mut sample: Sample) {
        match self.index.replace(sample.index) {
            Some(index) if index == sample.index => return,
            Some(_) => {}
            None => sample.from_ms = 0,
        }
        if self.is_full() {
            self.merge_closest();
        }
        self.samples.push(sample);
    }

    /// Whether the next sample costs resolution.
    pub(crate) fn is_full(&self) -> bool {
        self.samples.len() >= SAMPLES_MAX
    }

    /// Merges the two neighbouring samples that together span the shortest time, so that the resolution of
    /// commit times degrades evenly.
    fn merge_closest(&mut self) {
        let span = |n: &usize| self.samples[n + 1].at_ms.saturating_sub(self.samples[*n].from_ms);
        if let Some(n) = (0..self.samples.len() - 1).min_by_key(span) {
            let from_ms = self.samples.remove(n).from_ms;
            self.samples[n].from_ms = from_ms;
        }
    }

    /// Drops the commit-time samples up to the applied index `index`, after a backup that includes them has
    /// been uploaded.
    pub(crate) fn uploaded(&mut self, index: u64) {
        self.samples.retain(|sample| sample.index > index);
        self.samples.shrink_to_fit();
    }

    pub(crate) fn samples(&self) -> &[Sample] {
        &self.samples
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_outage_costs_resolution_and_no_more_memory() {
        let mut timeline = Timeline::default();
        for n in 1..=5000 {
            let sample =
                Sample { from_ms: 400 * n, at_ms: 400 * (n + 1), revision: n.cast_signed(), index: n };
            timeline.observe(sample);
            timeline.observe(Sample { at_ms: u64::MAX, ..sample });
        }
        let samples = timeline.samples();
        assert_eq!((samples.len(), samples[0].from_ms), (SAMPLES_MAX, 0));
        assert!(samples.windows(2).all(|pair| pair[1].from_ms == pair[0].at_ms));
        assert!(samples[1..].iter().all(|sample| sample.at_ms - sample.from_ms <= 4000));
        timeline.uploaded(4999);
        assert_eq!(timeline.samples().len(), 1);
    }
}
