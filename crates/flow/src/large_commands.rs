//! Limits a group's large proposals in flight, to avoid head-of-line blocking of small ones.
//!
//! A log commits in order, so a small entry waits for every large entry before it. On a link that needs 100 ms per MiB,
//! a dozen concurrent large commands delay all later commands by over a second, and none of them finishes sooner. Large
//! commands are therefore proposed only as fast as they commit: as many as take about [`TARGET_MS`] together, and
//! always at least one. The others wait outside the log, where small commands pass them.
//!
//! The limit has no effect on a fast link. It also has none on a link that merely has high latency, because the commit
//! latency of small commands is subtracted.

use std::collections::VecDeque;

use pontoon_raft_core::types::LogIndex;

/// A command of at least this many bytes counts as large. Sending it occupies a 10 MB/s link for more than 6
/// ms.
pub const LARGE_BYTES: u64 = 64 << 10;
/// Target for the delay that large commands add to small ones, in milliseconds. With a shorter target, slow links idle
/// between large commands. With a longer one, small commands are noticeably delayed.
const TARGET_MS: u64 = 100;
/// Lower bound of the limit on large commands in flight, in bytes. One command may always be in flight,
/// whatever its size.
const WINDOW_BYTES_MIN: u64 = 128 << 10;
/// Number of small commands sampled for one measurement of the base latency, which is the commit time with no
/// large command in flight.
const LATENCY_SAMPLES: u32 = 32;
/// Upper bound of the limit on large commands in flight. It equals a group's limit on uncommitted bytes.
const WINDOW_BYTES_MAX: u64 = 64 << 20;

/// Where a command comes from: a local client or another store. Large commands from the two sources take
/// turns, so neither starves the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The command comes from a client of the leader's store.
    Here,
    /// Another store forwarded the command for one of its clients.
    Elsewhere,
}

#[derive(Clone, Copy, Debug)]
struct InFlight {
    index: LogIndex,
    bytes: u64,
    /// The size of this command plus the large commands that were in flight when it was appended.
    together: u64,
    since: u64,
}

/// The base latency: the commit time of a small command while no large one is in flight.
#[derive(Clone, Copy, Debug, Default)]
struct BaseLatency {
    /// Log index and append time of the small command whose commit latency is being measured.
    probe: Option<(LogIndex, u64)>,
    /// Minimum commit latency of small commands in the current measurement, which has `probes` samples.
    least: Option<u64>,
    probes: u32,
    /// Minimum commit latency of small commands in the previous measurement.
    known: u64,
}

impl BaseLatency {
    fn appended(&mut self, now: u64, index: LogIndex) {
        self.probe.get_or_insert((index, now));
    }

    fn committed(&mut self, now: u64, upto: LogIndex) {
        let Some((_, since)) = self.probe.take_if(|(index, _)| *index <= upto) else { return };
        let took = now.saturating_sub(since);
        self.least = Some(self.least.map_or(took, |least| least.min(took)));
        self.probes += 1;
        if self.probes >= LATENCY_SAMPLES {
            (self.known, self.least, self.probes) = (self.least.unwrap_or(0), None, 0);
        }
    }

    /// Returns the commit latency of a small command with no large one in flight, in milliseconds.
    fn takes(&self) -> u64 {
        match self.least {
            Some(least) if self.known > 0 => least.min(self.known),
            Some(least) => least,
            None => self.known,
        }
    }
}

/// An adaptive limit (window) on the bytes of one group's large commands that are proposed but not yet
/// committed.
#[derive(Clone, Debug)]
pub struct LargeCommandWindow {
    in_flight: VecDeque<InFlight>,
    /// Bytes of large commands that were allowed to be proposed but are not yet in the log. They must be
    /// counted, because the caller checks both local and forwarded commands before it appends any.
    begun: u64,
    /// Limit on the bytes of large commands in flight.
    limit: u64,
    way: BaseLatency,
    last: Origin,
    /// For local and for forwarded commands: whether a large command had to wait in the last scan of that
    /// queue.
    waits: [bool; 2],
}

impl Default for LargeCommandWindow {
    fn default() -> Self {
        Self {
            in_flight: VecDeque::new(),
            begun: 0,
            limit: WINDOW_BYTES_MAX,
            way: BaseLatency::default(),
            last: Origin::Here,
            waits: [false; 2],
        }
    }
}

impl LargeCommandWindow {
    /// Returns the bytes of large commands in flight, including those that were permitted but are not yet in
    /// the log.
    fn held(&self) -> u64 {
        self.begun + self.in_flight.iter().map(|one| one.bytes).sum::<u64>()
    }

    /// Returns whether a large command is being replicated, which would delay the next appended entry.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Forgets all large commands in flight. Call it when the leader or the term changes.
    pub fn clear(&mut self) {
        self.in_flight.clear();
        self.begun = 0;
        self.way.probe = None;
    }

    /// Releases the bytes reserved in the in-flight window for large commands that were allowed to proceed
    /// but were not appended to the log after all.
    pub fn not_begun(&mut self) {
        self.begun = 0;
    }

    /// Records an entry that this leader appended. A large one counts against the in-flight window until it
    /// commits.
    pub fn appended(&mut self, now: u64, index: LogIndex, bytes: u64) {
        if bytes >= LARGE_BYTES {
            self.begun = self.begun.saturating_sub(bytes);
            let together = self.held() + bytes;
            self.in_flight.push_back(InFlight { index, bytes, together, since: now });
            self.way.probe = None;
        } else if self.in_flight.is_empty() {
            self.way.appended(now, index);
        }
    }

    /// Records that the log is committed up to `index`, and adapts the limit on large commands in flight to
    /// their commit latency.
    pub fn committed(&mut self, now: u64, index: LogIndex) {
        self.way.committed(now, index);
        while let Some(one) = self.in_flight.front().copied().filter(|one| one.index <= index) {
            self.in_flight.pop_front();
            let took = now.saturating_sub(one.since).saturating_sub(self.way.takes()).max(1);
            self.limit = match took {
                ..=TARGET_MS if 2 * took <= TARGET_MS => self.limit.saturating_mul(2),
                ..=TARGET_MS => self.limit,
                // The large command took too long to commit. Shrink the in-flight window to the bytes that
                // would have committed within the target delay.
                _ => one.together * TARGET_MS / took,
            }
            .clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
        }
    }

    /// Starts a scan of the waiting commands from one origin (local or forwarded), to decide which of them
    /// may be proposed.
    pub fn look(&mut self, from: Origin) -> QueueScan {
        let begins = self.held();
        let may_begin = !(self.last == from && self.waits[other(from) as usize]);
        self.waits[from as usize] = false;
        QueueScan { from, begins, may_begin }
    }
}

const fn other(from: Origin) -> Origin {
    match from {
        Origin::Here => Origin::Elsewhere,
        Origin::Elsewhere => Origin::Here,
    }
}

/// One pass over a queue of waiting commands, in arrival order, which decides for each whether it may be
/// proposed.
#[derive(Clone, Copy, Debug)]
pub struct QueueScan {
    from: Origin,
    /// Bytes of large commands in flight, including those permitted in this scan of the waiting commands.
    begins: u64,
    /// Whether large commands may still be proposed in this scan. It is false once one has had to wait, or if
    /// it is the other queue's turn (local and forwarded commands alternate).
    may_begin: bool,
}

impl QueueScan {
    /// Returns whether a command of `bytes` may be proposed now. A small one always may. A large one must fit
    /// in the in-flight window, where this reserves space for it.
    pub fn passes(&mut self, window: &mut LargeCommandWindow, bytes: u64) -> bool {
        if bytes < LARGE_BYTES {
            return true;
        }
        let fits = self.begins == 0 || self.begins + bytes <= window.limit;
        if self.may_begin && fits {
            self.begins += bytes;
            window.begun += bytes;
            window.last = self.from;
            return true;
        }
        // Hold back all later large commands too, so that they are proposed in FIFO order.
        self.may_begin = false;
        window.waits[self.from as usize] = true;
        false
    }

    /// Releases the space that `passes` reserved in the in-flight window for a large command, if the caller
    /// holds that command back for another reason.
    pub fn stays(&mut self, window: &mut LargeCommandWindow, bytes: u64) {
        if bytes >= LARGE_BYTES {
            self.begins = self.begins.saturating_sub(bytes);
            window.begun = window.begun.saturating_sub(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Simulates closed-loop clients with large commands on a link of `rate` bytes per second. Returns the longest
    /// commit latency after the warm-up, in milliseconds, and the number of completed commands per origin.
    fn simulate(clients: [usize; 2], rate: u64, ms: u64) -> (u64, [usize; 2]) {
        let mut window = LargeCommandWindow::default();
        let (mut waiting, mut on_the_way) = (clients, VecDeque::new());
        let (mut last, mut longest, mut done) = (0, 0, [0; 2]);
        for now in 0..ms {
            let mut left = rate / 1000;
            while left > 0
                && let Some((since, bytes, from)) = on_the_way.front_mut()
            {
                let some = left.min(*bytes);
                (*bytes, left) = (*bytes - some, left - some);
                if *bytes == 0 {
                    if now > ms / 2 {
                        longest = longest.max(now - *since);
                    }
                    done[*from as usize] += 1;
                    waiting[*from as usize] += 1;
                    on_the_way.pop_front();
                }
            }
            window.committed(now, LogIndex(last - on_the_way.len() as u64));
            // Append only after scanning both the local and the forwarded commands, as the real caller does.
            let mut begun = Vec::new();
            for from in [Origin::Elsewhere, Origin::Here] {
                let mut look = window.look(from);
                let passed = (0..waiting[from as usize]).filter(|_| look.passes(&mut window, MIB)).count();
                waiting[from as usize] -= passed;
                begun.extend(std::iter::repeat_n(from, passed));
            }
            for from in begun {
                last += 1;
                window.appended(now, LogIndex(last), MIB);
                on_the_way.push_back((now, MIB, from));
            }
        }
        (longest, done)
    }

    #[test]
    fn a_slow_link_carries_one_large_command_at_a_time() {
        let (longest, done) = simulate([8, 8], 10_000_000, 20_000);
        assert!(longest <= 110, "{longest} ms");
        let all = done[0] + done[1];
        assert!(all >= 175, "the link is never idle for long: {done:?}");
        assert!(done[0].abs_diff(done[1]) <= all / 10, "both origins make progress: {done:?}");
        let (_, done) = simulate([0, 3], 10_000_000, 2_000);
        assert!(done[1] >= 17, "a single origin never waits for the other: {done:?}");
    }

    #[test]
    fn a_fast_link_is_kept_full() {
        let (longest, done) = simulate([16, 16], 1_000_000_000, 5_000);
        assert!(done[0] + done[1] >= 4_500, "{done:?} in {longest} ms each");
    }

    /// Every command takes about 150 ms, regardless of its size.
    #[test]
    fn high_latency_does_not_shrink_the_window() {
        let mut window = LargeCommandWindow::default();
        let mut last = 0;
        for turn in 0..40_u64 {
            let now = turn * 1000;
            window.appended(now, LogIndex(last + 1), 100);
            window.committed(now + 150, LogIndex(last + 1));
            window.appended(now + 200, LogIndex(last + 2), MIB);
            window.committed(now + 360, LogIndex(last + 2));
            last += 2;
        }
        let mut look = window.look(Origin::Here);
        assert_eq!((0..16).filter(|_| look.passes(&mut window, MIB)).count(), 16);
    }

    #[test]
    fn small_commands_always_pass() {
        let mut window = LargeCommandWindow::default();
        window.appended(0, LogIndex(1), MIB);
        window.committed(1_000, LogIndex(1));
        window.appended(1_000, LogIndex(2), MIB);
        let mut look = window.look(Origin::Here);
        let mut passes = |bytes| look.passes(&mut window, bytes);
        assert!(passes(100) && !passes(MIB) && passes(LARGE_BYTES - 1));
        assert!(!passes(LARGE_BYTES), "it does not overtake the one before it");
        window.clear();
        assert!(window.look(Origin::Here).passes(&mut window, MIB));
        assert!(!window.look(Origin::Elsewhere).passes(&mut window, 64 * MIB), "it is about to be appended");
        window.not_begun();
        let mut look = window.look(Origin::Elsewhere);
        assert!(look.passes(&mut window, MIB));
        look.stays(&mut window, MIB);
        assert!(window.look(Origin::Elsewhere).passes(&mut window, 64 * MIB), "nothing is in flight");
    }
}
