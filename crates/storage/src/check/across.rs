//! Checks that compare the histories of two stores.

use std::collections::HashMap;

use pontoon_raft_core::types::{Configuration, GroupId, LogIndex, SnapshotMeta, Term};

use crate::check::walk::{Committed, Facts, Run, Terms};
use crate::check::{Rule, Violation};

/// Compares what each store recorded about one group (`facts` has one element per store), and appends the
/// safety violations to `found`.
pub(super) fn compare(group: GroupId, facts: &[Facts], found: &mut Vec<Violation>) {
    let mut across = Across { group, facts, found };
    across.leaders();
    across.same_entries();
    for (n, a) in facts.iter().enumerate() {
        for b in &facts[n + 1..] {
            across.prefixes(a, b);
            across.committed(a, b);
        }
    }
    for leader in facts {
        across.completeness(leader);
        for other in facts.iter().filter(|other| other.store != leader.store) {
            across.snapshots(leader, other);
        }
    }
}

struct Across<'a> {
    group: GroupId,
    facts: &'a [Facts],
    found: &'a mut Vec<Violation>,
}

/// Returns the lowest index at which the known parts of two logs differ, and the term of each log there.
fn first_difference(a: &[Run], b: &[Run]) -> Option<(LogIndex, Term, Term)> {
    let (mut i, mut j) = (0, 0);
    while let (Some(x), Some(y)) = (a.get(i), b.get(j)) {
        let from = x.first.max(y.first);
        if from <= x.last.min(y.last) && x.term != y.term {
            return Some((from, x.term, y.term));
        }
        if x.last <= y.last {
            i += 1;
        } else {
            j += 1;
        }
    }
    None
}

/// The highest index at which both logs have an entry of the same term.
fn last_agreement(a: &[Run], b: &[Run]) -> Option<LogIndex> {
    let (mut i, mut j) = (0, 0);
    let mut agreed = None;
    while let (Some(x), Some(y)) = (a.get(i), b.get(j)) {
        let to = x.last.min(y.last);
        if x.first.max(y.first) <= to && x.term == y.term {
            agreed = Some(to);
        }
        if x.last <= y.last {
            i += 1;
        } else {
            j += 1;
        }
    }
    agreed
}

/// Returns the first index of `term` in a log, provided the preceding entry is known to have an earlier term.
fn beginning(runs: &[Run], term: Term) -> Option<LogIndex> {
    runs.windows(2)
        .find(|pair| pair[1].term == term && pair[0].term < term && pair[0].last.next() == pair[1].first)
        .map(|pair| pair[1].first)
}

impl Across<'_> {
    fn violated(
        &mut self,
        rule: Rule,
        (store, other): (usize, Option<usize>),
        (index, term): (Option<LogIndex>, Option<Term>),
        what: String,
    ) {
        self.found.push(Violation { rule, store, other, group: self.group, index, term, what });
    }

    fn has(&self, rule: Rule, a: usize, b: usize) -> bool {
        let pair = [(a, Some(b)), (b, Some(a))];
        self.found
            .iter()
            .any(|v| v.rule == rule && v.group == self.group && pair.contains(&(v.store, v.other)))
    }

    /// Election safety: no two stores may record that they led the same term.
    fn leaders(&mut self) {
        let mut leaders: HashMap<Term, usize> = HashMap::new();
        for facts in self.facts {
            for led in &facts.led {
                let first = *leaders.entry(led.term).or_insert(facts.store);
                if first != facts.store {
                    let what = format!("both stores led term {}", led.term);
                    let place = (None, Some(led.term));
                    self.violated(Rule::ElectionSafety, (first, Some(facts.store)), place, what);
                }
            }
        }
    }

    /// Log matching: entries with the same index and term must have the same checksum, on all stores and at
    /// all times.
    fn same_entries(&mut self) {
        let mut entries: HashMap<(LogIndex, Term), (u32, usize)> = HashMap::new();
        for facts in self.facts {
            let mut first: Option<(LogIndex, Term, usize)> = None;
            for seen in &facts.appended {
                let (crc, store) = *entries.entry((seen.index, seen.term)).or_insert((seen.crc, facts.store));
                if crc != seen.crc && first.is_none_or(|(index, ..)| seen.index < index) {
                    first = Some((seen.index, seen.term, store));
                }
            }
            if let Some((index, term, store)) = first {
                let what = format!("two different entries have index {index} and term {term}");
                let other = (store != facts.store).then_some(store);
                self.violated(Rule::LogMatching, (facts.store, other), (Some(index), Some(term)), what);
            }
        }
    }

    /// Log matching: two logs must agree on all entries before an entry that they share.
    fn prefixes(&mut self, a: &Facts, b: &Facts) {
        if self.has(Rule::LogMatching, a.store, b.store) {
            return;
        }
        let (x, y) = (&a.log.runs, &b.log.runs);
        if let Some((index, one, two)) = first_difference(x, y)
            && let Some(same) = last_agreement(x, y)
            && same > index
        {
            let what = format!(
                "both logs have the same entry at {same}, but before it, at {index}, one of term {one} and one of \
                 term {two}"
            );
            let stores = (a.store, Some(b.store));
            return self.violated(Rule::LogMatching, stores, (Some(index), Some(one)), what);
        }
        // A term has one leader, so its entries start at the same index in every log.
        for run in x {
            if let (Some(here), Some(there)) = (beginning(x, run.term), beginning(y, run.term))
                && here != there
            {
                let what = format!(
                    "the entries of term {} begin at {here} in one log and at {there} in the other: it had two leaders",
                    run.term
                );
                let place = (Some(here), Some(run.term));
                return self.violated(Rule::ElectionSafety, (a.store, Some(b.store)), place, what);
            }
        }
    }

    fn committed(&mut self, a: &Facts, b: &Facts) {
        let difference = a
            .committed
            .iter()
            .find_map(|x| b.committed.iter().find_map(|y| first_difference(&[x.run], &[y.run])));
        if let Some((index, one, two)) = difference {
            let what = format!(
                "entry {index} is committed with term {one} on one store, and with term {two} on the other"
            );
            let place = (Some(index), Some(one));
            self.violated(Rule::StateMachineSafety, (a.store, Some(b.store)), place, what);
        }
    }

    /// Leader completeness: a leader's log must contain all entries committed in earlier terms. So must any
    /// log that ends with an entry from that leader.
    fn completeness(&mut self, leader: &Facts) {
        for led in &leader.led {
            if self.complete(leader, led.term, &led.log) {
                return;
            }
        }
        // The leader that created this log's last entry had all entries committed in earlier terms. By log
        // matching, this log must have them too.
        if let Some(run) = leader.log.runs.last()
            && leader.log.last == Some(run.last)
        {
            self.complete(leader, run.term, &leader.log);
        }
    }

    /// Checks that `log` has all entries committed before `term`. Returns `true` if it reported a violation.
    fn complete(&mut self, leader: &Facts, term: Term, log: &Terms) -> bool {
        for other in self.facts {
            if other.store != leader.store && self.has(Rule::StateMachineSafety, leader.store, other.store) {
                continue;
            }
            let earlier = other.committed.iter().filter(|committed| committed.known_in < term);
            let lacking = earlier.filter_map(|committed| lacks(log, committed)).min();
            if let Some((index, found)) = lacking {
                let found = match found {
                    Some(found) => format!("it has an entry of term {found} there"),
                    None => "its log ends before".to_owned(),
                };
                let what =
                    format!("entry {index} was committed before term {term}, whose leader lacks it: {found}");
                let stores = (leader.store, (other.store != leader.store).then_some(other.store));
                self.violated(Rule::LeaderCompleteness, stores, (Some(index), Some(term)), what);
                return true;
            }
        }
        false
    }

    /// Checks that each snapshot of `a` carries the configuration that `b`'s log has in effect at that index.
    fn snapshots(&mut self, a: &Facts, b: &Facts) {
        let Some(first) = b.configurations.first().map(|(index, _)| *index) else { return };
        let end = b.commit.min(b.log.last.unwrap_or_default());
        // A replica that joins a running group starts with an empty configuration and learns the members from
        // the log. An empty configuration therefore conflicts with no other.
        let known = |configuration: &Configuration| !configuration.members().is_empty();
        let of_b = |meta: &&SnapshotMeta| first <= meta.index && meta.index <= end;
        for meta in a.snapshots.iter().filter(of_b).filter(|meta| known(&meta.configuration)) {
            let there = b.configurations.iter().rev().find(|(from, _)| *from <= meta.index);
            // Skip a violation already reported for one store's own log or for another pair of stores.
            let is_reported = self.found.iter().any(|v| {
                v.rule == Rule::ConfigurationChain
                    && v.index == Some(meta.index)
                    && [a.store, b.store].contains(&v.store)
            });
            let differs = |there: &Configuration| known(there) && *there != meta.configuration;
            if there.is_some_and(|(_, configuration)| differs(configuration)) && !is_reported {
                let what = "the snapshot's configuration differs from the one in the other store's log at that index";
                let place = (Some(meta.index), Some(meta.term));
                self.violated(Rule::ConfigurationChain, (a.store, Some(b.store)), place, what.to_owned());
            }
        }
    }
}

/// Returns the lowest index in `committed` that `log` lacks, and the term that `log` has there, if any.
fn lacks(log: &Terms, committed: &Committed) -> Option<(LogIndex, Option<Term>)> {
    let run = committed.run;
    if let Some((index, _, found)) = first_difference(&[run], &log.runs) {
        return Some((index, Some(found)));
    }
    let last = log.last?;
    (run.last > last).then(|| (run.first.max(last.next()), None))
}
