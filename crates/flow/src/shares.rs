//! Deprecated: a concurrency limit for heavy tenants, steered by the tail latency of light ones. The server uses [`crate::fair`].
//!
//! What a tenant takes of a store (processors, the disk's rounds, workers, links) shows in one figure: how many of its requests are
//! being served at a time, on average. One that floods has dozens, a quiet one a hundredth. As long as nobody suffers, everybody
//! takes what he likes. When requests of small tenants take unusually long ([`Tail`]), the large ones get a *pace*: so many requests
//! at a time. Each slow request makes it less and each quick one a little more, so it comes to rest where few are slow. Nothing is
//! refused for that; it waits.
//!
//! What makes the small ones slow may be something else: another process, or the disk. Where stepping back is of no use to them,
//! nobody steps back for a while.
//!
//! Shares are weighed: a tenant of twice the weight is large at twice the size, and is left twice as much.
//!
//! Who floods through one store may be in the way of tenants whose clients are at others. So a store with a busy tenant asks the
//! others how long the small ones wait there ([`Waits`]), and counts them as its own.

#![allow(deprecated, reason = "the deprecated items refer to each other")]

use std::collections::BTreeMap;

use pontoon_raft_core::types::GroupId;

use crate::tail::Tail;

/// A tenant is large if it takes so many times as much as the others do on average.
const LARGE: f64 = 4.0;
/// Nobody is large with less than this at a time, for each unit of weight.
const LARGE_MIN: f64 = 0.1;
/// Towards being large, what it takes to send long answers counts so many times: all of it is work, while a request mostly waits.
const SENT_COUNTS: u64 = 3;
/// Of what somebody took lately nothing is known any more when it is less than this.
const FORGOTTEN: f64 = 0.001;
/// What is left to a large tenant in any case, for each unit of weight.
const PACE_MIN: f64 = 0.005;
/// More than this at a time is no bound any more.
const PACE_MAX: f64 = 64.0;
/// How much of what they took is left to large tenants when they begin to step back.
const FIRST: f64 = 0.05;
/// And at most. A pace that is too low costs them some seconds; one that is too high is found out by slow requests of the others.
const FIRST_MAX: f64 = 0.25;
/// What one slow request of a small tenant takes off the pace, as a logarithm; more, if many are slow.
const STEP: f64 = 0.2;
const STEP_MORE: f64 = 0.5;
/// In the first stretches of a pace a slow request takes so many times as much off: each on the way down is in the p99 of a quiet tenant.
const STEEP: f64 = 4.0;
const STEEP_FOR: u32 = 20;
/// A request may take so many microseconds in any case. For less, nobody is made to wait.
const BORNE_MICROS: f64 = 2000.0;
/// So many of the small ones' requests may be slow: then the pace stays as it is.
const MAY_BE_SLOW: f64 = 0.012;
/// In one stretch so many requests count at most, and the pace changes within these bounds: a store that serves thousands has a
/// hundred slow ones from a single hiccup.
const COUNTED_MAX: f64 = 8.0;
const LESS: f64 = 0.5;
const MORE: f64 = 1.05;
/// So many slow ones more than one in twenty begin it.
const EVIDENCE: f64 = 2.0;
const EVIDENCE_BEYOND: f64 = 0.05;
/// So many stretches it takes at most until another store says that somebody is large there.
const HEARD_AFTER: u32 = 10;
/// After so many without a word nobody is any more.
const ALONE_ELSEWHERE: u32 = 20;
/// *Lately* is about so many requests, or the inverse of this many stretches.
const LATELY_OF: f64 = 16.0;
const LATELY: f64 = 0.2;
/// What the large ones make of their pace is looked at over the inverse of this many stretches.
const SECONDS: f64 = 0.02;
/// Beside large tenants it is learnt so much more slowly what is usual.
const BESIDE_LARGE: f64 = 1.0 / 32.0;
/// A large tenant need not have a request in each stretch: after so many without it the others are alone.
const ALONE: u32 = 5;
/// The same for one with a pace, which may pause for more than a second.
const ALONE_HELD: u32 = 15;
/// Without requests of small tenants for so many stretches, nobody is there who could suffer.
const SILENT: u32 = 10;
/// What the small ones' requests take after so many stretches of the least pace is usual.
const USUAL: u32 = 300;
/// Who has not made use of his pace for so many stretches needs none.
const CALM: u32 = 100;
/// So many stretches the small ones must be as slow with the least pace as at the beginning before it is given up ...
const VAIN: u32 = 20;
const AS_SLOW: f64 = 0.9;
/// ... and for so many stretches then, unless the small ones' requests take so many times as long without it.
const REST: u32 = 300;
const WORSE: f64 = 1.5;

/// What one tenant's requests took in a stretch of time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[deprecated(note = "this throttle starves busy tenants; use `fair::Scheduler`")]
pub struct Part {
    /// The tenant.
    pub group: GroupId,
    /// Its weight; 1 is the least.
    pub weight: u32,
    /// Requests that ended.
    pub requests: u64,
    /// How long they took together, in microseconds.
    pub micros: u64,
    /// Those that took longer than [`Shares::slow_micros`].
    pub slow: u64,
    /// What it took beside them to send long answers, in microseconds.
    pub sent_micros: u64,
}

/// What small tenants of a store have waited for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[deprecated(note = "this throttle starves busy tenants; use `fair::Scheduler`")]
pub struct Waits {
    /// How many tenants there are.
    pub tenants: u64,
    /// Their requests that ended.
    pub requests: u64,
    /// How long they took together, in microseconds.
    pub micros: u64,
    /// Those that took longer than is usual there.
    pub slow: u64,
}

/// See the module.
#[derive(Debug, Default)]
#[deprecated(note = "this throttle starves busy tenants; use `fair::Scheduler`")]
pub struct Shares {
    tail: Tail,
    /// What each large tenant may have at a time, for each unit of weight; `None`: as much as it likes.
    pace: Option<f64>,
    /// What everybody has taken lately, for each unit of weight. A quiet tenant with one request that took long is not large.
    takes: BTreeMap<GroupId, f64>,
    /// Those that were told a pace.
    held: BTreeMap<GroupId, Held>,
    /// What the largest one has taken lately, for each unit of weight.
    most: f64,
    /// The same over seconds: one that steps back is served now and then.
    uses: f64,
    /// The part of the small ones' requests that were slow lately; and the most of it since the large ones step back.
    slow: f64,
    slow_most: f64,
    /// Slow ones beyond what is borne, while nobody steps back.
    evidence: f64,
    /// Stretches in a row: without requests of small tenants, without use of the pace, and in which the least pace was of no use.
    silent: u32,
    calm: u32,
    vain: u32,
    /// Stretches since the pace began.
    age: u32,
    /// Stretches in a row with the least pace, or nearly so.
    least: u32,
    /// So many more stretches without anybody large, and the small ones are alone.
    disturbed: u32,
    /// Stretches in which nobody steps back, whoever suffers.
    rest: u32,
    /// What a request of the small ones took lately, in microseconds; and when stepping back was of no use.
    lately: f64,
    in_vain: f64,
    /// All that small tenants of this store have waited for since the start.
    waits: Waits,
    /// What those of other stores take lately.
    elsewhere: f64,
    is_anybody_large: bool,
    /// So many more stretches somebody is large at another store.
    large_elsewhere: u32,
    /// What was usual some stretches ago, and before that: it takes a moment until one hears of somebody large elsewhere.
    tails: [Tail; 2],
    passes: u32,
}

/// Somebody who was told a pace.
#[derive(Clone, Copy, Debug)]
struct Held {
    weight: u32,
    /// Stretches in a row without use of it.
    calm: u32,
}

impl Shares {
    /// Whether somebody has a pace.
    #[must_use]
    pub fn holds(&self) -> bool {
        !self.held.is_empty()
    }

    /// A request that takes longer, in microseconds, is slow.
    #[must_use]
    pub fn slow_micros(&self) -> u64 {
        // (Nobody's requests take so long that this would cut something off.)
        self.tail.slow_micros().map_or(u64::MAX, |micros| micros.max(BORNE_MICROS) as u64)
    }

    /// Those who take so much that tenants of other stores could suffer.
    pub fn busy(&self) -> impl Iterator<Item = GroupId> {
        let takes_much = |group, takes: f64| takes > LARGE_MIN || self.held.contains_key(group);
        self.takes.iter().filter(move |(group, takes)| takes_much(group, **takes)).map(|(group, _)| *group)
    }

    /// Whether somebody takes much more than all others.
    #[must_use]
    pub fn is_anybody_large(&self) -> bool {
        self.is_anybody_large
    }

    /// What the small tenants here have waited for since the start, for another store that asks. `is_beside_large`: somebody there takes
    /// much more than all others, so that what happens here now is not usual.
    pub fn waits(&mut self, is_beside_large: bool) -> Waits {
        if is_beside_large {
            if self.large_elsewhere == 0 && self.tails[1].slow_micros().is_some() {
                self.tail = self.tails[1];
            }
            self.large_elsewhere = ALONE_ELSEWHERE;
        }
        self.waits
    }

    /// A stretch of so many microseconds is over. Returns the paces of those who have one, in requests at a time; `None`: none any
    /// more.
    pub fn pass(&mut self, stretch_micros: u64, parts: &[Part]) -> Vec<(GroupId, Option<f64>)> {
        self.pass_beside(stretch_micros, parts, Waits::default())
    }

    /// As [`Shares::pass`], where small tenants of other stores have waited as well.
    pub fn pass_beside(
        &mut self,
        stretch_micros: u64,
        parts: &[Part],
        elsewhere: Waits,
    ) -> Vec<(GroupId, Option<f64>)> {
        let weight = |part: &Part| part.weight.max(1);
        let counted = |part: &Part, sent_counts| {
            let micros = part.micros.saturating_add(part.sent_micros.saturating_mul(sent_counts));
            micros as f64 / stretch_micros.max(1) as f64 / f64::from(weight(part))
        };
        let (share, size) = (|part: &Part| counted(part, 1), |part: &Part| counted(part, SENT_COUNTS));
        self.takes.values_mut().for_each(|takes| *takes *= 1.0 - LATELY);
        for part in parts {
            *self.takes.entry(part.group).or_default() += size(part) * LATELY;
        }
        self.takes.retain(|_, takes| *takes > FORGOTTEN);
        let takes = |part: &Part| self.takes.get(&part.group).copied().unwrap_or_default();
        let take_elsewhere = elsewhere.micros as f64 / stretch_micros.max(1) as f64;
        self.elsewhere += (take_elsewhere - self.elsewhere) * LATELY;
        let others = (parts.len() as f64 + elsewhere.tenants as f64 - 1.0).max(0.0);
        let stands_out =
            |takes: f64, sum: f64| others > 0.0 && takes > (LARGE * (sum - takes) / others).max(LARGE_MIN);
        let sum = parts.iter().map(takes).sum::<f64>() + self.elsewhere;
        let is_large = |part: &&Part| {
            // One that has a pace takes less because of that.
            let held = self.held.contains_key(&part.group);
            held || stands_out(takes(part), sum)
        };
        let (large, small): (Vec<&Part>, Vec<&Part>) = parts.iter().partition(is_large);
        let most = large.iter().map(|part| share(part)).fold(0.0, f64::max);
        self.most += (most - self.most) * LATELY;
        self.uses += (most - self.uses) * SECONDS;
        let sum_of = |of: fn(&Part) -> u64| small.iter().map(|part| of(part)).sum::<u64>();
        let here = Waits {
            tenants: self.takes.len().saturating_sub(large.len()) as u64,
            requests: sum_of(|part| part.requests),
            micros: sum_of(|part| part.micros),
            slow: sum_of(|part| part.slow),
        };
        self.waits = Waits { tenants: here.tenants, ..self.waits.and(here) };
        let seen = here.and(elsewhere);
        // Who begins to flood is not large yet. (A single request that took long does not make anybody large.)
        let sum_now = parts.iter().map(size).sum::<f64>() + self.elsewhere;
        let begins =
            |part: &Part| (part.requests > 1 || part.sent_micros > 0) && stands_out(size(part), sum_now);
        let is_disturbed = !large.is_empty() || parts.iter().any(begins);
        let alone = if self.holds() { ALONE_HELD } else { ALONE };
        self.disturbed = if is_disturbed { alone } else { self.disturbed.saturating_sub(1) };
        self.is_anybody_large = !large.is_empty();
        self.large_elsewhere = self.large_elsewhere.saturating_sub(1);
        self.passes = (self.passes + 1) % HEARD_AFTER;
        if self.passes == 0 && self.large_elsewhere == 0 {
            self.tails = [self.tail, self.tails[0]];
        }
        self.learn(here, seen, self.disturbed > 0);
        if self.rest > 0 {
            let was_of_use = !large.is_empty() && self.lately > WORSE * self.in_vain;
            self.rest = if was_of_use { 0 } else { self.rest - 1 };
            return Vec::new();
        }
        self.pace = match self.pace {
            None => self.begin(seen, !large.is_empty()),
            Some(pace) => self.go_on(pace, seen),
        };
        self.hold(seen, &large, share)
    }

    /// Who has a pace from now on, and who has none any more.
    fn hold(
        &mut self,
        seen: Waits,
        large: &[&Part],
        share: impl Fn(&Part) -> f64,
    ) -> Vec<(GroupId, Option<f64>)> {
        let pace = self.pace.unwrap_or(f64::MAX);
        self.held.values_mut().for_each(|held| held.calm += 1);
        for part in large {
            let weight = part.weight.max(1);
            match self.held.get_mut(&part.group) {
                Some(held) => {
                    *held = Held { weight, calm: if 2.0 * share(part) > pace { 0 } else { held.calm } }
                }
                None if self.pace.is_some() && seen.slow > 0 => {
                    self.held.insert(part.group, Held { weight, calm: 0 });
                }
                None => {}
            }
        }
        let told = |(group, held): (&GroupId, &Held)| {
            let pace = self.pace.filter(|_| held.calm < CALM);
            (*group, pace.map(|pace| pace * f64::from(held.weight)))
        };
        let told: Vec<_> = self.held.iter().map(told).collect();
        self.held.retain(|_, held| self.pace.is_some() && held.calm < CALM);
        if self.held.is_empty() && !told.is_empty() {
            self.pace = None;
        }
        told
    }

    /// What is usual here is learnt from the requests that were made here.
    fn learn(&mut self, here: Waits, seen: Waits, beside_large: bool) {
        let Waits { requests, micros, slow, .. } = seen;
        if requests == 0 {
            self.silent = self.silent.saturating_add(1);
            return;
        }
        self.silent = 0;
        // What is slow beside the least pace is so for other reasons: nobody is to be held for that for ever.
        let is_usual = self.pace.is_none() || self.least >= USUAL || !beside_large;
        if here.requests > 0 && is_usual {
            let disturbed = self.rest == 0 || self.lately > WORSE * self.in_vain;
            let is_beside = beside_large || self.large_elsewhere > 0;
            let weight = if is_beside && disturbed { BESIDE_LARGE } else { 1.0 };
            self.tail.learn(here.requests, here.micros, here.slow, weight);
        }
        let count = requests as f64;
        self.lately += (micros as f64 / count - self.lately) * (count / LATELY_OF).min(1.0);
        self.slow += (slow as f64 / count - self.slow) * (count / LATELY_OF).min(1.0);
    }

    /// Whether the large ones are to step back from now on.
    fn begin(&mut self, seen: Waits, are_there: bool) -> Option<f64> {
        let evidence = self.evidence + seen.slow_beyond(EVIDENCE_BEYOND);
        self.evidence = if self.disturbed > 0 { evidence.max(0.0) } else { 0.0 };
        if self.evidence < EVIDENCE || !are_there {
            return None;
        }
        (self.evidence, self.slow_most, self.calm, self.vain) = (0.0, self.slow, 0, 0);
        (self.uses, self.least, self.age) = (self.most, 0, 0);
        Some((self.most * FIRST).clamp(PACE_MIN, FIRST_MAX))
    }

    /// The next pace.
    fn go_on(&mut self, before: f64, seen: Waits) -> Option<f64> {
        self.age = self.age.saturating_add(1);
        let change = if seen.requests > 0 {
            let counted = (COUNTED_MAX / seen.requests as f64).min(1.0);
            let steep = if self.age <= STEEP_FOR && seen.slow > 0 { STEEP } else { 1.0 };
            let step = steep * (STEP + STEP_MORE * self.slow);
            (-step * seen.slow_beyond(MAY_BE_SLOW) * counted).exp().clamp(LESS / steep.sqrt(), MORE)
        } else if self.silent > SILENT {
            MORE
        } else {
            1.0
        };
        // What nobody makes use of must not grow: a flood that comes back after a pause would find no bound.
        let grows = before < 4.0 * self.most;
        let pace = if change < 1.0 || grows { (before * change).clamp(PACE_MIN, PACE_MAX) } else { before };
        self.least = if pace > 2.0 * PACE_MIN { 0 } else { self.least + 1 };
        if pace > PACE_MIN {
            (self.slow_most, self.vain) = (self.slow_most.max(self.slow), 0);
        } else if seen.requests > 0 {
            self.vain = if self.slow >= AS_SLOW * self.slow_most { self.vain + 1 } else { 0 };
        }
        self.calm = if pace > 2.0 * self.uses { self.calm + 1 } else { 0 };
        if self.vain >= VAIN {
            (self.rest, self.in_vain) = (REST, self.lately);
            return None;
        }
        (self.calm < CALM).then_some(pace)
    }
}

impl Waits {
    /// What was added since the store said `before`; nothing if it has begun anew.
    #[must_use]
    pub fn since(self, before: Self) -> Self {
        let new = || {
            Some(Self {
                tenants: self.tenants,
                requests: self.requests.checked_sub(before.requests)?,
                micros: self.micros.checked_sub(before.micros)?,
                slow: self.slow.checked_sub(before.slow)?,
            })
        };
        new().unwrap_or_default()
    }

    /// Both together. (What another store says may be anything.)
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            tenants: self.tenants.saturating_add(other.tenants),
            requests: self.requests.saturating_add(other.requests),
            micros: self.micros.saturating_add(other.micros),
            slow: self.slow.saturating_add(other.slow),
        }
    }

    /// How many slow ones there are more than this part of all.
    fn slow_beyond(self, part: f64) -> f64 {
        self.slow as f64 - part * self.requests as f64
    }
}

#[cfg(test)]
mod tests;
