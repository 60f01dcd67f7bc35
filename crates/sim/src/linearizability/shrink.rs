//! Minimizes a non-linearizable history to a small counterexample, called a *window*.
//!
//! A history is *weakened* by dropping reads and by giving writes an unknown outcome ([`Model::forget`]). Every
//! linearization of the original is also valid for the weakened history, so a weakened history that still fails proves
//! the violation. The window consists of the operations that remain when no further weakening fails.

use std::fmt;

use super::history::Operation;
use super::model::Model;
use super::search::{Limits, Outcome, search};

/// One operation of a minimized linearizability counterexample ([`Window`]).
#[derive(Clone, Debug)]
pub struct WindowEntry {
    /// The client's id.
    pub client: u32,
    /// The invocation time.
    pub call: u64,
    /// The response time; `None` if there was no response or it is irrelevant to the violation.
    pub at: Option<u64>,
    /// A description of the request and the response.
    pub text: String,
    /// Whether the operation had a response that is irrelevant to the violation.
    pub weakened: bool,
}

/// A small set of operations that has no valid linearization, sorted by invocation time.
#[derive(Clone, Debug, Default)]
pub struct Window {
    /// The operations of the counterexample.
    pub entries: Vec<WindowEntry>,
}

impl fmt::Display for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let origin = self.entries.iter().map(|entry| entry.call).min().unwrap_or(0);
        let ms = |time: u64| format!("{:.3}", (time - origin) as f64 / 1e6);
        write!(f, "{:>12} {:>12}  client  operation (times in ms)", "call", "answer")?;
        for entry in &self.entries {
            let at = entry.at.map_or_else(|| "-".to_owned(), ms);
            let note = match (entry.at, entry.weakened) {
                (Some(_), _) => "",
                (None, true) => "  (when it took effect does not matter)",
                (None, false) => "  (no answer)",
            };
            write!(f, "\n{:>12} {at:>12}  {:>6}  {}{note}", ms(entry.call), entry.client, entry.text)?;
        }
        Ok(())
    }
}

/// The maximum number of linearizability searches in the last phase of minimizing a counterexample. Stopping
/// early is acceptable, because a counterexample only has to be readable, not minimal.
const TRIES_MAX: usize = 1_000;

/// The step limit of each search while minimizing a counterexample. A search that reaches it counts as
/// linearizable, which may leave the counterexample larger than necessary, but still valid.
const STEPS_MAX: u64 = 2_000_000;
const CONFIGURATIONS_MAX: usize = 100_000;

type OperationOf<M> = Operation<<M as Model>::Input, <M as Model>::Output>;

/// A partly minimized history. Dropped operations become `None`, so indexes stay stable.
type Draft<M> = Vec<Option<OperationOf<M>>>;

/// Minimizes a non-linearizable history of one key to a small part that fails on its own.
pub fn shrink<M: Model>(
    model: &M,
    operations: &[&Operation<M::Input, M::Output>],
    limits: &Limits,
) -> Window {
    let limits = &Limits {
        steps_max: limits.steps_max.min(STEPS_MAX),
        configurations_max: limits.configurations_max.min(CONFIGURATIONS_MAX),
    };
    let fails = |draft: &Draft<M>| {
        search(model, &draft.iter().flatten().collect::<Vec<_>>(), limits) == Outcome::NotLinearizable
    };
    let mut all: Vec<OperationOf<M>> = operations.iter().map(|&operation| operation.clone()).collect();
    all.sort_by_key(|operation| operation.call);

    // Find the earliest time at which the history stops being linearizable.
    let mut times: Vec<u64> = all.iter().filter_map(|o| o.completion.as_ref().map(|c| c.at)).collect();
    times.sort_unstable();
    let end = first(times.len(), |index| fails(&until::<M>(&all, times[index])));
    let draft = until::<M>(&all, times.get(end).copied().unwrap_or(u64::MAX));

    // Weaken as long a prefix of the history as possible while it stays non-linearizable. Weakening drops the
    // reads and makes the outcomes of the writes unknown.
    let forget = |draft: &Draft<M>, positions: &[usize]| {
        let mut draft = draft.clone();
        for &position in positions {
            draft[position] = draft[position].as_ref().and_then(|operation| model.forget(operation));
        }
        draft
    };
    let positions: Vec<usize> = (0..draft.len()).collect();
    let strict = first(draft.len(), |count| !fails(&forget(&draft, &positions[..=count])));
    let mut current = forget(&draft, &positions[..strict]);

    // Try to drop the remaining reads and forget the remaining writes' outcomes too, in chunks of halving
    // size, as in delta debugging.
    let mut kept = positions[strict..].to_vec();
    let mut size = kept.len();
    let mut tries = 0;
    while size > 0 && tries < TRIES_MAX {
        let pieces: Vec<Vec<usize>> = kept.chunks(size).map(<[usize]>::to_vec).collect();
        kept.clear();
        for piece in pieces {
            tries += 1;
            let tried = forget(&current, &piece);
            if fails(&tried) {
                current = tried;
            } else {
                kept.extend(piece);
            }
        }
        size /= 2;
    }
    window(model, &all, &current)
}

/// Binary search: the first index below `count` for which the monotonic predicate `yes` holds, or `count`.
fn first(count: usize, yes: impl Fn(usize) -> bool) -> usize {
    let (mut low, mut high) = (0, count);
    while low < high {
        let middle = low + (high - low) / 2;
        if yes(middle) { high = middle } else { low = middle + 1 }
    }
    low
}

/// The history as of `time`: later calls are dropped, and later responses become unknown outcomes.
fn until<M: Model>(operations: &[OperationOf<M>], time: u64) -> Draft<M> {
    let known = |operation: &OperationOf<M>| {
        let mut operation = operation.clone();
        operation.completion = operation.completion.filter(|completion| completion.at <= time);
        operation
    };
    operations.iter().map(|operation| (operation.call <= time).then(|| known(operation))).collect()
}

/// Builds the counterexample from the completed operations of the minimized history `draft`, and the
/// operations with an unknown outcome that they could have observed.
fn window<M: Model>(model: &M, original: &[OperationOf<M>], draft: &Draft<M>) -> Window {
    let answered: Vec<_> =
        draft.iter().flatten().filter(|operation| operation.completion.is_some()).collect();
    let shown = |operation: &OperationOf<M>| {
        operation.completion.is_some()
            || answered.iter().any(|observer| model.observes(observer, &operation.input))
    };
    let entries = original
        .iter()
        .zip(draft)
        .filter_map(|(original, left)| Some((original, left.as_ref().filter(|left| shown(left))?)))
        .map(|(original, left)| WindowEntry {
            client: left.client,
            call: left.call,
            at: left.completion.as_ref().map(|completion| completion.at),
            text: model.describe(&original.input, original.output()),
            weakened: left.completion.is_none() && original.completion.is_some(),
        })
        .collect();
    Window { entries }
}
