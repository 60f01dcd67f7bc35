//! Which requests take unusually long.
//!
//! A mean does not show what floods do: one request in fifty that waits behind a large answer makes nearly no difference to it. So a
//! bound is learnt that one request in a hundred goes beyond as a rule, and those beyond it are counted.

/// So many of all requests are beyond the bound at least; as a rule it is one in a hundred, as the bound falls faster and faster while
/// there is none.
const BEYOND: f64 = 0.005;
/// The bound falls by so much faster with each time that one of them would have been due.
const FASTER: f64 = 4.0;
/// How far the bound moves for one of them, as a logarithm ...
const STEP: f64 = 0.15;
/// ... and at most at a time.
const STEP_MAX: f64 = 0.4;
/// The mean is that of about so many requests.
const MEAN_OF: f64 = 100.0;
/// Nothing is slow that takes less than this many times the mean, and so many microseconds: where all requests take the same, the
/// least noise would be beyond the bound.
const MEANS_MIN: f64 = 1.5;
const SLACK_MICROS: f64 = 100.0;
/// The first bound, as a multiple of the mean.
const MEANS_FIRST: f64 = 4.0;
/// The largest one: a store's first requests may take a hundred times as long as all others.
const MEANS_MAX: f64 = 16.0;

/// In microseconds.
#[derive(Clone, Copy, Debug)]
struct Known {
    mean: f64,
    bound: f64,
    /// Requests since the last one that was beyond it. The longer there was none, the faster the bound falls: what the first seconds
    /// of a store teach is far too high.
    within: f64,
}

/// See the module.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tail(Option<Known>);

impl Tail {
    /// A request that takes longer is slow. In microseconds; `None`: nothing is known yet.
    pub(crate) fn slow_micros(&self) -> Option<f64> {
        self.0.map(|Known { mean, bound, .. }| bound.max(MEANS_MIN * mean + SLACK_MICROS))
    }

    /// So many requests have ended, which took so long together. `weight` says how far to go by them: 1 where nothing disturbs them.
    pub(crate) fn learn(&mut self, requests: u64, micros: u64, slow: u64, weight: f64) {
        if requests == 0 {
            return;
        }
        let count = requests as f64;
        let lately = micros as f64 / count;
        let Some(Known { mean, bound, within }) = &mut self.0 else {
            self.0 = Some(Known { mean: lately, bound: MEANS_FIRST * lately, within: 0.0 });
            return;
        };
        let before = *mean;
        *mean += (lately - *mean) * (count / MEAN_OF).min(1.0) * weight;
        // The bound goes with the mean: after a busy time it would be too high for many seconds, in which nobody steps back.
        *bound *= ((*mean + SLACK_MICROS) / (before + SLACK_MICROS)).powf(weight);
        *within = if slow > 0 { 0.0 } else { *within + count * weight };
        let falls = BEYOND * count * (1.0 + FASTER * BEYOND * *within);
        *bound *= (STEP * (slow as f64 - falls) * weight).clamp(-STEP_MAX, STEP_MAX).exp();
        // Nor does it go below what is slow in any case: it would take long to come back.
        *bound = bound.min(MEANS_MAX * *mean).max(MEANS_MIN * *mean + SLACK_MICROS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Requests of 1 ms, one in `every` of which takes 5 ms.
    fn bound_after(every: u64) -> f64 {
        let mut tail = Tail::default();
        for n in 0..20_000 {
            let micros = if n % every == 0 { 5000 } else { 1000 };
            let is_slow = tail.slow_micros().is_some_and(|bound| micros as f64 > bound);
            tail.learn(1, micros, u64::from(is_slow), 1.0);
        }
        tail.slow_micros().expect("it has learnt")
    }

    #[test]
    fn what_is_usual_is_not_slow() {
        let seldom = bound_after(1000);
        assert!((1500.0..5000.0).contains(&seldom), "{seldom}");
        let often = bound_after(50);
        assert!((4000.0..7000.0).contains(&often), "{often}");
        let never = bound_after(u64::MAX);
        assert!((1500.0..2000.0).contains(&never), "{never}");
    }

    #[test]
    fn what_the_first_seconds_taught_is_soon_forgotten() {
        let mut tail = Tail::default();
        tail.learn(100, 1_000_000, 0, 1.0);
        (0..20).for_each(|_| tail.learn(100, 100_000, 0, 1.0));
        let bound = tail.slow_micros().expect("it has learnt");
        assert!(bound < 5000.0, "{bound}");
        // A store with little to do, whose first requests took a tenth of a second.
        let mut tail = Tail::default();
        (0..5).for_each(|_| tail.learn(6, 600_000, 0, 1.0));
        (0..60).for_each(|_| tail.learn(7, 9_800, 0, 1.0));
        let bound = tail.slow_micros().expect("it has learnt");
        assert!(bound < 50_000.0, "{bound}");
    }

    #[test]
    fn the_bound_of_a_busy_time_is_gone_after_some_hundred_requests() {
        let mut tail = Tail::default();
        (0..100).for_each(|_| tail.learn(200, 2_000_000, 1, 1.0));
        assert!(tail.slow_micros() > Some(30_000.0));
        // Now they take a fifth of that, and one in a hundred goes beyond the bound, as it should.
        (1..=60).for_each(|n| tail.learn(5, 10_000, u64::from(n % 20 == 0), 1.0));
        let bound = tail.slow_micros().expect("it has learnt");
        assert!(bound < 15_000.0, "{bound}");
    }

    #[test]
    fn what_is_learnt_beside_large_work_counts_little() {
        let mut tail = Tail::default();
        tail.learn(100, 100_000, 0, 1.0);
        let before = tail.slow_micros().expect("it has learnt");
        tail.learn(100, 10_000_000, 100, 0.01);
        let now = tail.slow_micros().expect("it has learnt");
        assert!(now < 1.5 * before, "{before} became {now}");
    }
}
