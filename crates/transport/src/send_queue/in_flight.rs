//! Tracks the frames that the peer has not acknowledged. They are in HTTP/2 buffers, in either side's kernel, or on the
//! network.

use std::collections::VecDeque;
use std::time::Duration;

use pontoon_platform::time::Instant;

/// Consecutive unacknowledged frames are tracked in one record up to this total size, so many small frames
/// cost no more memory than a few large ones.
const RUN_BYTES: usize = 16 << 10;

/// Lower bound of the adaptive limit on unacknowledged bytes. It equals the number of bytes after which the
/// peer sends an acknowledgement unprompted. It must stay small, because a forwarded command waits behind
/// this much data even on a link of only a few hundred KiB/s.
const LIMIT_MIN: usize = 64 << 10;

/// An acknowledgement counts as late if its delay exceeds twice the minimum round-trip time plus this margin.
/// That indicates queueing on the network path.
const QUEUEING_DELAY_MAX: Duration = Duration::from_millis(50);

/// Consecutive unacknowledged frames that are tracked as one record.
#[derive(Clone, Copy, Debug)]
struct Run {
    /// The sequence number of the last frame in this run of consecutive frames.
    last: u64,
    bytes: usize,
    /// The time at which the last frame in this run of consecutive frames was written to the stream.
    written_at: Instant,
}

/// The unacknowledged frames of one stream, and a delay-based limit on their size.
///
/// On a slow link, a large window only fills buffers and delays later messages (bufferbloat). The limit therefore
/// halves when acknowledgements are late, and grows while they are not. It converges on what the link carries in
/// [`QUEUEING_DELAY_MAX`] plus a few round trips.
#[derive(Debug)]
pub(super) struct InFlight {
    runs: VecDeque<Run>,
    bytes: usize,
    limit: usize,
    /// The minimum observed round-trip time.
    rtt_min: Duration,
    /// The time at which the limit on unacknowledged bytes was last decreased. Frames written before then
    /// cannot cause another decrease.
    decreased_at: Option<Instant>,
}

impl Default for InFlight {
    fn default() -> Self {
        Self {
            runs: VecDeque::new(),
            bytes: 0,
            limit: usize::MAX,
            rtt_min: Duration::MAX,
            decreased_at: None,
        }
    }
}

impl InFlight {
    /// Records a sent frame. `number` starts at 1 in each stream and increases.
    pub(super) fn sent(&mut self, number: u64, bytes: usize, now: Instant) {
        self.bytes += bytes;
        match self.runs.back_mut() {
            Some(run) if run.bytes + bytes <= RUN_BYTES => {
                run.last = number;
                run.bytes += bytes;
                run.written_at = now;
            }
            _ => self.runs.push_back(Run { last: number, bytes, written_at: now }),
        }
    }

    /// Records that the peer has read `frames` frames. A peer that overstates the number harms only itself:
    /// it gets more data than it can read.
    pub(super) fn acknowledged(&mut self, frames: u64, now: Instant) {
        let (before, mut newest) = (self.bytes, None);
        while let Some(run) = self.runs.front()
            && run.last <= frames
        {
            self.bytes -= run.bytes;
            newest = Some(run.written_at);
            self.runs.pop_front();
        }
        if self.runs.is_empty() {
            self.runs = VecDeque::new();
        }
        if let Some(written_at) = newest {
            self.adapt(before, now.saturating_duration_since(written_at), written_at, now);
        }
    }

    /// Grows the limit on unacknowledged bytes if an acknowledgement was prompt, and halves it if it was
    /// late. The acknowledged frames were written at `written_at`, and `after` is the acknowledgement's
    /// delay. `before` is the number of bytes that were in flight until it arrived.
    fn adapt(&mut self, before: usize, after: Duration, written_at: Instant, now: Instant) {
        self.rtt_min = self.rtt_min.min(after);
        if after <= self.rtt_min.saturating_mul(2) + QUEUEING_DELAY_MAX / 2 {
            // Grow by the bytes just acknowledged, which doubles the limit every round trip, like TCP slow
            // start.
            self.limit = self.limit.saturating_add(before - self.bytes);
        } else if after > self.rtt_min.saturating_mul(2) + QUEUEING_DELAY_MAX
            && self.decreased_at.is_none_or(|decreased_at| written_at > decreased_at)
        {
            self.limit = (before.min(self.limit) / 2).max(LIMIT_MIN);
            self.decreased_at = Some(now);
        }
    }

    /// Returns an upper bound on the unacknowledged bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the current limit on unacknowledged bytes.
    pub(super) fn limit(&self) -> usize {
        self.limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_count_until_their_run_is_acknowledged() {
        let now = Instant::now();
        let mut flight = InFlight::default();
        flight.sent(1, 100, now);
        flight.sent(2, RUN_BYTES, now);
        flight.sent(3, RUN_BYTES - 1, now);
        flight.sent(4, 1, now);
        assert_eq!(flight.bytes(), 100 + 2 * RUN_BYTES);
        flight.acknowledged(2, now);
        assert_eq!(flight.bytes(), RUN_BYTES);
        flight.acknowledged(3, now);
        assert_eq!(flight.bytes(), RUN_BYTES, "4 is in the run of 3");
        flight.acknowledged(u64::MAX, now);
        assert_eq!(flight.bytes(), 0);
        flight.acknowledged(0, now);
        flight.sent(5, 7, now);
        assert_eq!(flight.bytes(), 7);
    }

    #[test]
    fn a_million_small_frames_use_little_memory() {
        let now = Instant::now();
        let mut flight = InFlight::default();
        for number in 1..=1_000_000 {
            flight.sent(number, 10, now);
        }
        assert!(flight.runs.len() <= 1_000_000 * 10 / (RUN_BYTES - 10) + 1, "{}", flight.runs.len());
    }

    /// Simulates a saturating sender on a link with the given bandwidth and round-trip time. Returns the final bytes in
    /// flight and the final frame latency.
    fn simulate(
        flight: &mut InFlight,
        bytes_per_second: f64,
        round_trip: Duration,
        frames: u64,
    ) -> (usize, Duration) {
        const FRAME: usize = 64 << 10;
        const WINDOW: usize = 4 << 20;
        let mut now = Instant::now();
        let (mut free_at, mut number) = (now, flight.runs.back().map_or(0, |run| run.last));
        let mut on_the_way = VecDeque::new();
        let mut last = (0, Duration::ZERO);
        for _ in 0..frames {
            while flight.bytes() < WINDOW.min(flight.limit()) {
                number += 1;
                flight.sent(number, FRAME, now);
                free_at = free_at.max(now) + Duration::from_secs_f64(FRAME as f64 / bytes_per_second);
                on_the_way.push_back((number, now, free_at + round_trip));
            }
            let (number, written_at, answered) = on_the_way.pop_front().expect("something is in flight");
            now = answered;
            last = (flight.bytes(), now - written_at);
            flight.acknowledged(number, now);
        }
        flight.acknowledged(u64::MAX, now);
        last
    }

    /// A slow link gets a small limit, a fast or high-latency link gets the full window, and the limit recovers when a
    /// link speeds up.
    #[test]
    fn the_limit_follows_the_link() {
        let ms = Duration::from_millis;
        let mut flight = InFlight::default();
        let (slow, waits) = simulate(&mut flight, 10e6, ms(1), 1000);
        assert!(slow < 1 << 20 && waits < ms(120), "{slow} bytes, {waits:?}");
        let (fast, _) = simulate(&mut flight, 400e6, ms(1), 1000);
        assert!(fast >= 4 << 20, "{fast} bytes");
        let (long, _) = simulate(&mut InFlight::default(), 400e6, ms(80), 1000);
        assert!(long >= 4 << 20, "{long} bytes");
        let (rtt_min, _) = simulate(&mut InFlight::default(), 1e5, ms(1), 300);
        assert!((LIMIT_MIN..LIMIT_MIN + (128 << 10)).contains(&rtt_min), "{rtt_min} bytes");
    }
}
