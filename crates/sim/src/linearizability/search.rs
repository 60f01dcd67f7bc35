//! The search over the operations of one key.
//!
//! The call and return events of all completed operations form a list in time order. Any operation whose call precedes
//! the list's first return may be linearized next: both its events are removed, and the search continues from the new
//! state. If no candidate is valid, the search backtracks and tries the next one. It succeeds when the list is empty.
//!
//! Two pruning rules save most of the work. First, a read that is valid in the current state is linearized immediately,
//! without trying alternatives, because any valid order stays valid with that read moved here. Second, a value must not
//! be overwritten while a remaining response returns it and no remaining operation can write it again.
//!
//! Operations with an unknown outcome have no return event and may be omitted. They are tried after all completed
//! candidates, and only where they affect the next operation, because a shortest linearization would omit them
//! otherwise. Without this rule, each of hundreds of timed-out writes would double the work.

use std::collections::{HashMap, HashSet};

use super::history::Operation;
use super::model::Model;

/// The per-key work limits. At a limit, the result is [`Outcome::Undecided`].
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The maximum number of calls to [`Model::step`].
    pub steps_max: u64,
    /// The maximum number of memoized pairs of (linearized operations, state), about 150 bytes each.
    pub configurations_max: usize,
}

impl Default for Limits {
    /// Limits the search of one key's history to about ten seconds and a few hundred megabytes.
    fn default() -> Self {
        Self { steps_max: 100_000_000, configurations_max: 4_000_000 }
    }
}

/// The result of the search for a linearization of one key's history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A valid linearization, as indexes into the given slice. Omitted operations have an unknown outcome and had no
    /// effect.
    Linearizable(Vec<usize>),
    /// No valid linearization exists.
    NotLinearizable,
    /// The search reached its limits without a result.
    Undecided,
}

/// A bit set of operations, stored inline in the common case. Trailing zero words are insignificant.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Mask {
    Inline([u64; 2]),
    Heap(Box<[u64]>),
}

/// The memoization key: the linearized operations and the resulting state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Configuration<S> {
    /// The earliest invoked completed operation that is not yet linearized. All completed operations invoked
    /// before it are linearized.
    frontier: u32,
    /// A bit set of the linearized operations. It has the bits of all operations with an unknown outcome,
    /// followed by those of the completed ones. The latter omit the 64-bit words before the one that contains
    /// `frontier`, because all their bits are set.
    done: Mask,
    state: S,
    /// If the last linearized operation has an unknown outcome, the state before it. The next operation must
    /// depend on that operation's effect, or the branch is pruned.
    before_unknown: Option<S>,
}

#[derive(Clone, Copy, Debug)]
enum Cursor {
    /// A position in the list of call and return events, during the first pass over the candidates. That pass
    /// considers only reads that leave the state unchanged.
    Fitting(u32),
    /// A position in the list of call and return events, during the second pass over the candidates. That
    /// pass considers all completed operations.
    Answered(u32),
    /// A position during the last pass over the candidates, which considers the operations with an unknown
    /// outcome. Holds an index into their list, and the earliest response time of the remaining completed
    /// operations. An operation that was invoked after that time cannot be linearized next.
    Unknown(u32, u64),
    /// No more operations remain that could be linearized next.
    End,
}

#[derive(Debug)]
struct Frame<S> {
    state: S,
    before_unknown: Option<S>,
    highest_done: usize,
    chosen: Cursor,
}

/// The call and return events of the completed operations in time order, as a doubly linked list.
#[derive(Debug)]
struct Events {
    /// Per call or return event: its operation, and whether it is the return.
    what: Vec<(u32, bool)>,
    next: Vec<u32>,
    prev: Vec<u32>,
    /// Per operation: the indexes of its call and return events.
    places: Vec<(u32, u32)>,
}

impl Events {
    /// Builds the list from each operation's call and return times.
    fn new(times: &[(u64, u64)]) -> Self {
        let mut order: Vec<(u64, bool, u32)> = Vec::with_capacity(times.len() * 2);
        for (operation, &(call, at)) in (0u32..).zip(times) {
            order.push((call, false, operation));
            order.push((at.max(call), true, operation));
        }
        // At equal times a call sorts before a return, so the two operations overlap.
        order.sort_unstable();
        let mut places = vec![(0, 0); times.len()];
        for (event, &(_, is_return, operation)) in (0u32..).zip(&order) {
            let place = &mut places[operation as usize];
            *(if is_return { &mut place.1 } else { &mut place.0 }) = event;
        }
        // The extra node at the end is the sentinel of the circular list.
        let count = u32::try_from(order.len()).expect("fewer than 2^31 operations on one key");
        Self {
            what: order.into_iter().map(|(_, is_return, operation)| (operation, is_return)).collect(),
            next: (1..=count).chain([0]).collect(),
            prev: [count].into_iter().chain(0..count).collect(),
            places,
        }
    }

    fn sentinel(&self) -> u32 {
        u32::try_from(self.what.len()).expect("checked when built")
    }

    fn first(&self) -> u32 {
        self.next[self.what.len()]
    }

    fn remove(&mut self, operation: u32) {
        let (call, ret) = self.places[operation as usize];
        for event in [call as usize, ret as usize] {
            self.next[self.prev[event] as usize] = self.next[event];
            self.prev[self.next[event] as usize] = self.prev[event];
        }
    }

    /// Puts an operation's call and return events back into the list, which undoes the latest `remove`.
    fn restore(&mut self, operation: u32) {
        let (call, ret) = self.places[operation as usize];
        for event in [ret, call] {
            self.next[self.prev[event as usize] as usize] = event;
            self.prev[self.next[event as usize] as usize] = event;
        }
    }
}

/// Tracks the lowest rank among the operations that are not yet linearized. A rank is an ordering constraint
/// derived from a response (`Model::rank`): lower ranks must be linearized first.
#[derive(Debug)]
struct Ranks {
    /// The rank (`Model::rank`) of each completed operation, if it has one. Lower ranks must be linearized
    /// first.
    ranks: Vec<Option<u64>>,
    /// The completed operations that have a rank (`Model::rank`), lowest first, which is the order in which
    /// they must be linearized.
    order: Vec<u32>,
    /// Per completed operation: its index in `order`, the list sorted by rank.
    places: Vec<usize>,
    done: Vec<bool>,
    /// All operations before this index in `order` are linearized.
    low: usize,
}

impl Ranks {
    fn new(ranks: Vec<Option<u64>>) -> Self {
        let mut order: Vec<u32> =
            (0u32..).zip(&ranks).filter(|(_, rank)| rank.is_some()).map(|(o, _)| o).collect();
        order.sort_by_key(|&operation| ranks[operation as usize]);
        let mut places = vec![0; ranks.len()];
        for (place, &operation) in order.iter().enumerate() {
            places[operation as usize] = place;
        }
        Self { done: vec![false; order.len()], ranks, order, places, low: 0 }
    }

    /// Whether `operation` may be linearized next, because every operation with a lower rank (`Model::rank`)
    /// already is.
    fn allows(&self, operation: u32) -> bool {
        let rank = self.ranks[operation as usize];
        rank.is_none() || self.order.get(self.low).is_none_or(|&low| rank <= self.ranks[low as usize])
    }

    fn remove(&mut self, operation: u32) {
        if self.ranks[operation as usize].is_some() {
            self.done[self.places[operation as usize]] = true;
            while self.done.get(self.low) == Some(&true) {
                self.low += 1;
            }
        }
    }

    fn restore(&mut self, operation: u32) {
        if self.ranks[operation as usize].is_some() {
            let place = self.places[operation as usize];
            self.done[place] = false;
            self.low = self.low.min(place);
        }
    }
}

/// Counts, for each register value, the operations not yet linearized that read it and that write it.
#[derive(Debug, Default)]
struct Values {
    /// Per register value, among the operations not yet linearized: how many responses return it, and how
    /// many operations can write it.
    left: HashMap<u64, (u32, u32)>,
    /// Per operation in the history: the value that the register must hold before it, and the value that it
    /// may write.
    of: Vec<(Option<u64>, Option<u64>)>,
}

impl Values {
    fn new(of: Vec<(Option<u64>, Option<u64>)>, positions: impl Iterator<Item = usize>) -> Self {
        let mut values = Self { left: HashMap::new(), of };
        for position in positions {
            values.restore(position);
        }
        values
    }

    fn remove(&mut self, position: usize) {
        let (needed, provided) = self.of[position];
        if let Some(left) = needed.and_then(|value| self.left.get_mut(&value)) {
            left.0 -= 1;
        }
        if let Some(left) = provided.and_then(|value| self.left.get_mut(&value)) {
            left.1 -= 1;
        }
    }

    fn restore(&mut self, position: usize) {
        let (needed, provided) = self.of[position];
        if let Some(value) = needed {
            self.left.entry(value).or_default().0 += 1;
        }
        if let Some(value) = provided {
            self.left.entry(value).or_default().1 += 1;
        }
    }

    /// Whether the register's `value` may be overwritten: no operation that is not yet linearized has to
    /// observe it, or one can write it again.
    fn may_go(&self, value: u64) -> bool {
        self.left.get(&value).is_none_or(|&(needed, provided)| needed == 0 || provided > 0)
    }
}

struct Search<'a, M: Model> {
    model: &'a M,
    operations: &'a [&'a Operation<M::Input, M::Output>],
    /// Indexes of the completed operations in `operations`, sorted by invocation time.
    answered: Vec<usize>,
    unknown: Vec<usize>,
    events: Events,
    ranks: Ranks,
    values: Values,
    /// A bit set of the completed operations that are linearized.
    answered_done: Vec<u64>,
    unknown_done: Vec<u64>,
    /// The highest index among the completed operations that are linearized.
    highest_done: usize,
    stack: Vec<Frame<M::State>>,
    seen: HashSet<Configuration<M::State>>,
}

/// Searches for a linearization that the model accepts. All operations must be on the same key.
pub fn search<M: Model>(
    model: &M,
    operations: &[&Operation<M::Input, M::Output>],
    limits: &Limits,
) -> Outcome {
    Search::new(model, operations).run(limits)
}

impl<'a, M: Model> Search<'a, M> {
    fn new(model: &'a M, operations: &'a [&'a Operation<M::Input, M::Output>]) -> Self {
        let mut answered: Vec<usize> =
            (0..operations.len()).filter(|&o| operations[o].completion.is_some()).collect();
        answered.sort_by_key(|&o| operations[o].call);
        let mut unknown = relevant_unknown(model, operations);
        unknown.sort_by_key(|&o| operations[o].call);
        let times: Vec<(u64, u64)> = answered
            .iter()
            .filter_map(|&o| operations[o].completion.as_ref().map(|c| (operations[o].call, c.at)))
            .collect();
        let ranks = answered
            .iter()
            .map(|&o| operations[o].output().and_then(|output| model.rank(&operations[o].input, output)))
            .collect();
        let values = operations.iter().map(|operation| {
            let needed = operation.output().and_then(|output| model.needs(&operation.input, output));
            (needed, model.provides(&operation.input))
        });
        let values = Values::new(values.collect(), answered.iter().chain(&unknown).copied());
        Self {
            model,
            operations,
            values,
            events: Events::new(&times),
            ranks: Ranks::new(ranks),
            answered_done: vec![0; answered.len().div_ceil(64)],
            unknown_done: vec![0; unknown.len().div_ceil(64)],
            answered,
            unknown,
            highest_done: 0,
            stack: Vec::new(),
            seen: HashSet::new(),
        }
    }

    fn run(mut self, limits: &Limits) -> Outcome {
        let mut state = self.model.initial();
        let mut before_unknown: Option<M::State> = None;
        let mut cursor = Cursor::Fitting(self.events.first());
        let mut steps = 0;
        loop {
            if self.events.first() == self.events.sentinel() {
                return Outcome::Linearizable(self.order());
            }
            let candidate = self.candidate(cursor);
            if matches!(candidate, Cursor::End) {
                let Some(frame) = self.stack.pop() else { return Outcome::NotLinearizable };
                self.unmark(frame.chosen, frame.highest_done);
                state = frame.state;
                before_unknown = frame.before_unknown;
                // When backtracking over a read that was valid in this state, skip the other candidates. Any
                // valid order stays valid with that read moved here, so the other candidates would fail too.
                cursor = match frame.chosen {
                    Cursor::Fitting(_) => Cursor::End,
                    chosen => self.after(chosen),
                };
                continue;
            }
            if steps == limits.steps_max || self.seen.len() >= limits.configurations_max {
                return Outcome::Undecided;
            }
            steps += 1;
            cursor = self.after(candidate);
            let Some(next) = self.try_step(candidate, &state, before_unknown.as_ref()) else { continue };
            if matches!(candidate, Cursor::Fitting(_)) {
                if next != state {
                    continue;
                }
                cursor = Cursor::End;
            }
            let highest_done = self.highest_done;
            self.mark(candidate);
            let before = self.model.holds(&state);
            let goes = before.filter(|_| self.model.holds(&next) != before);
            let next_before_unknown = matches!(candidate, Cursor::Unknown(..)).then(|| state.clone());
            if goes.is_none_or(|value| self.values.may_go(value))
                && self.remember(&next, next_before_unknown.as_ref())
            {
                self.stack.push(Frame { state, before_unknown, highest_done, chosen: candidate });
                state = next;
                before_unknown = next_before_unknown;
                cursor = Cursor::Fitting(self.events.first());
            } else {
                self.unmark(candidate, highest_done);
            }
        }
    }

    /// The first operation at or after the cursor that is a candidate for being linearized next.
    fn candidate(&self, mut cursor: Cursor) -> Cursor {
        loop {
            match cursor {
                Cursor::Fitting(event) => {
                    let (operation, is_return) = self.events.what[event as usize];
                    if is_return {
                        cursor = Cursor::Answered(self.events.first());
                        continue;
                    }
                    let input = &self.operations[self.answered[operation as usize]].input;
                    if self.model.is_observation(input) && self.ranks.allows(operation) {
                        return cursor;
                    }
                }
                Cursor::Answered(event) => {
                    let (operation, is_return) = self.events.what[event as usize];
                    if is_return {
                        let first = self.operations[self.answered[operation as usize]].completion.as_ref();
                        cursor = Cursor::Unknown(0, first.map_or(u64::MAX, |completion| completion.at));
                        continue;
                    }
                    if self.ranks.allows(operation) {
                        return cursor;
                    }
                }
                Cursor::Unknown(position, limit) => {
                    let index = position as usize;
                    if self.unknown.get(index).is_none_or(|&o| self.operations[o].call > limit) {
                        return Cursor::End;
                    }
                    if self.unknown_done[index / 64] & (1 << (index % 64)) == 0 {
                        return cursor;
                    }
                }
                Cursor::End => return Cursor::End,
            }
            cursor = self.after(cursor);
        }
    }

    fn after(&self, cursor: Cursor) -> Cursor {
        match cursor {
            Cursor::Fitting(event) => Cursor::Fitting(self.events.next[event as usize]),
            Cursor::Answered(event) => Cursor::Answered(self.events.next[event as usize]),
            Cursor::Unknown(position, limit) => Cursor::Unknown(position + 1, limit),
            Cursor::End => Cursor::End,
        }
    }

    /// The index in the history of the operation at the cursor.
    fn position(&self, cursor: Cursor) -> usize {
        match cursor {
            Cursor::Fitting(event) | Cursor::Answered(event) => {
                self.answered[self.events.what[event as usize].0 as usize]
            }
            Cursor::Unknown(position, _) => self.unknown[position as usize],
            Cursor::End => unreachable!("the end is never chosen"),
        }
    }

    fn try_step(
        &self,
        candidate: Cursor,
        state: &M::State,
        before_unknown: Option<&M::State>,
    ) -> Option<M::State> {
        let operation = self.operations[self.position(candidate)];
        let next = self.model.step(state, &operation.input, operation.output())?;
        // Prune this branch if the preceding operation has an unknown outcome and is unnecessary, because the
        // current operation succeeds equally well without it.
        let useless = before_unknown.is_some_and(|before| {
            let without = self.model.step(before, &operation.input, operation.output());
            without.is_some_and(|without| self.model.covers(&without, &next))
        });
        (!useless).then_some(next)
    }

    fn mark(&mut self, chosen: Cursor) {
        self.values.remove(self.position(chosen));
        match chosen {
            Cursor::Fitting(event) | Cursor::Answered(event) => {
                let operation = self.events.what[event as usize].0;
                let index = operation as usize;
                self.answered_done[index / 64] |= 1 << (index % 64);
                self.highest_done = self.highest_done.max(index);
                self.events.remove(operation);
                self.ranks.remove(operation);
            }
            Cursor::Unknown(position, _) => {
                self.unknown_done[position as usize / 64] |= 1 << (position % 64);
            }
            Cursor::End => {}
        }
    }

    /// Marks the operation at `chosen` as not linearized again, which undoes the latest `mark`.
    fn unmark(&mut self, chosen: Cursor, highest_done: usize) {
        self.values.restore(self.position(chosen));
        match chosen {
            Cursor::Fitting(event) | Cursor::Answered(event) => {
                let operation = self.events.what[event as usize].0;
                let index = operation as usize;
                self.answered_done[index / 64] &= !(1 << (index % 64));
                self.highest_done = highest_done;
                self.events.restore(operation);
                self.ranks.restore(operation);
            }
            Cursor::Unknown(position, _) => {
                self.unknown_done[position as usize / 64] &= !(1 << (position % 64));
            }
            Cursor::End => {}
        }
    }

    /// Memoizes the current set of linearized operations and the resulting state. Returns `false` if the
    /// search has visited that pair before.
    fn remember(&mut self, state: &M::State, before_unknown: Option<&M::State>) -> bool {
        let first = self.events.first();
        // The first event is always the call of the earliest operation that is not linearized.
        let frontier =
            if first == self.events.sentinel() { return true } else { self.events.what[first as usize].0 };
        let from = frontier as usize / 64;
        let to = (self.highest_done / 64).max(from);
        let words = self.unknown_done.iter().chain(&self.answered_done[from..=to]).copied();
        let done = if self.unknown_done.len() + to - from < 2 {
            let mut inline = [0; 2];
            for (word, value) in inline.iter_mut().zip(words) {
                *word = value;
            }
            Mask::Inline(inline)
        } else {
            Mask::Heap(words.collect())
        };
        let state = state.clone();
        let before_unknown = before_unknown.cloned();
        self.seen.insert(Configuration { frontier, done, state, before_unknown })
    }

    fn order(&self) -> Vec<usize> {
        self.stack.iter().map(|frame| self.position(frame.chosen)).collect()
    }
}

/// Returns the operations with an unknown outcome whose effect a completed operation could observe, directly
/// or through other such operations.
fn relevant_unknown<M: Model>(model: &M, operations: &[&Operation<M::Input, M::Output>]) -> Vec<usize> {
    let (mut left, mut observers): (Vec<usize>, Vec<usize>) = (0..operations.len())
        .filter(|&o| operations[o].completion.is_some() || !model.is_observation(&operations[o].input))
        .partition(|&o| operations[o].completion.is_none());
    let mut relevant = Vec::new();
    while !left.is_empty() && !observers.is_empty() {
        let (found, rest): (Vec<usize>, Vec<usize>) = left.into_iter().partition(|&unknown| {
            let input = &operations[unknown].input;
            observers.iter().any(|&observer| model.observes(operations[observer], input))
        });
        relevant.extend(&found);
        observers = found;
        left = rest;
    }
    relevant
}
