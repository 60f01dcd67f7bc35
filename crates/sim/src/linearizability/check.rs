//! Partitions a history by key, checks each key and combines the results.

use std::collections::BTreeMap;
use std::fmt;

use super::history::Operation;
use super::model::Model;
use super::search::{Limits, Outcome, search};
use super::shrink::{Window, shrink};

/// A key whose history is not linearizable.
#[derive(Clone, Debug)]
pub struct Violation<K> {
    /// The key whose history is not linearizable.
    pub key: K,
    /// The number of operations on this key in the whole history.
    pub operations: usize,
    /// A minimized counterexample for this key; empty for all but the first few keys that fail.
    pub window: Window,
}

/// The result of the linearizability check of a whole history.
#[derive(Clone, Debug)]
pub enum Verdict<K> {
    /// Every key's history is linearizable.
    Linearizable,
    /// The histories of these keys are not linearizable.
    NotLinearizable(Vec<Violation<K>>),
    /// No violation was found, but the search reached its limits for these keys.
    Undecided(Vec<K>),
}

impl<K> Verdict<K> {
    /// Whether every key's history is linearizable.
    pub fn is_linearizable(&self) -> bool {
        matches!(self, Self::Linearizable)
    }
}

/// The verdict of [`check`], with the size of the history.
#[derive(Clone, Debug)]
pub struct Report<K> {
    /// The number of distinct keys in the history.
    pub keys: usize,
    /// The number of operations in the history.
    pub operations: usize,
    /// The number of operations with an unknown outcome.
    pub unknown: usize,
    /// Whether the history is linearizable.
    pub verdict: Verdict<K>,
}

impl<K: fmt::Debug> fmt::Display for Report<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.verdict {
            Verdict::Linearizable => write!(f, "linearizable")?,
            Verdict::NotLinearizable(violations) => {
                write!(f, "NOT LINEARIZABLE on {} keys", violations.len())?;
            }
            Verdict::Undecided(keys) => write!(f, "undecided on {} keys, e.g. {:?}", keys.len(), keys[0])?,
        }
        write!(
            f,
            " ({} operations on {} keys, {} of them without an answer)",
            self.operations, self.keys, self.unknown
        )?;
        if let Verdict::NotLinearizable(violations) = &self.verdict {
            for violation in violations.iter().filter(|violation| !violation.window.entries.is_empty()) {
                write!(
                    f,
                    "\n\nkey {:?}, {} operations; these have no valid linearization:\n{}",
                    violation.key, violation.operations, violation.window
                )?;
            }
        }
        Ok(())
    }
}

/// The maximum number of failing keys whose history is minimized. The first few suffice for a diagnosis.
const WINDOWS_MAX: usize = 5;

/// A reference to an operation of model `M`.
type OperationOf<'a, M> = &'a Operation<<M as Model>::Input, <M as Model>::Output>;

/// Checks every key of a history. `limits` apply per key.
pub fn check<M: Model>(
    model: &M,
    history: &[Operation<M::Input, M::Output>],
    limits: &Limits,
) -> Report<M::Key> {
    let mut by_key: BTreeMap<M::Key, Vec<OperationOf<'_, M>>> = BTreeMap::new();
    for operation in history {
        by_key.entry(model.key(&operation.input)).or_default().push(operation);
    }
    let keys = by_key.len();
    let mut failing = Vec::new();
    let mut undecided = Vec::new();
    for (key, operations) in by_key {
        match search(model, &operations, limits) {
            Outcome::Linearizable(_) => {}
            Outcome::Undecided => undecided.push(key),
            Outcome::NotLinearizable => failing.push((key, operations)),
        }
    }
    // The shortest histories give the clearest counterexamples.
    failing.sort_by_key(|(_, operations)| operations.len());
    let violations: Vec<_> = failing
        .into_iter()
        .enumerate()
        .map(|(place, (key, operations))| {
            let window =
                if place < WINDOWS_MAX { shrink(model, &operations, limits) } else { Window::default() };
            Violation { key, operations: operations.len(), window }
        })
        .collect();
    let verdict = if !violations.is_empty() {
        Verdict::NotLinearizable(violations)
    } else if !undecided.is_empty() {
        Verdict::Undecided(undecided)
    } else {
        Verdict::Linearizable
    };
    Report {
        keys,
        operations: history.len(),
        unknown: history.iter().filter(|operation| operation.completion.is_none()).count(),
        verdict,
    }
}
