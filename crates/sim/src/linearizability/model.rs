//! The trait of a sequential specification.

use std::fmt::Debug;
use std::hash::Hash;

use super::history::Operation;

/// A sequential specification: the responses that each operation may return in each state, and the resulting state.
pub trait Model {
    /// The request of an operation in the history.
    type Input: Clone;
    /// The response to an operation in the history.
    type Output: Clone;
    /// The state of one key.
    type State: Clone + Eq + Hash + Debug;
    /// The partition key. Operations on different keys are independent.
    type Key: Clone + Ord + Debug;

    /// The key that an operation accesses.
    fn key(&self, input: &Self::Input) -> Self::Key;

    /// The state of every key before the first operation.
    fn initial(&self) -> Self::State;

    /// The state after the operation, or `None` if it cannot give this output in this state.
    ///
    /// If `output` is `None`, the outcome is unknown, and the result is the state that follows if the operation took
    /// effect.
    fn step(
        &self,
        state: &Self::State,
        input: &Self::Input,
        output: Option<&Self::Output>,
    ) -> Option<Self::State>;

    /// An ordering constraint derived from the output: in every order that `step` accepts, an operation with a lower
    /// rank precedes one with a higher rank.
    ///
    /// This only prunes the search. An operation without a rank may appear anywhere.
    fn rank(&self, _input: &Self::Input, _output: &Self::Output) -> Option<u64> {
        None
    }

    /// Whether every continuation that is valid from `special` is also valid from `general`.
    ///
    /// This only prunes the search. Equality is always correct.
    fn covers(&self, general: &Self::State, special: &Self::State) -> bool {
        general == special
    }

    /// For single-register models, the value that the register must have held when the operation took effect.
    ///
    /// Together with [`provides`](Self::provides) and [`holds`](Self::holds), this prunes the search: a value is not
    /// overwritten while a remaining operation needs it and no remaining operation can write it again.
    fn needs(&self, _input: &Self::Input, _output: &Self::Output) -> Option<u64> {
        None
    }

    /// For single-register models, the value that the operation may write.
    fn provides(&self, _input: &Self::Input) -> Option<u64> {
        None
    }

    /// For single-register models, the value that the register holds in this state.
    fn holds(&self, _state: &Self::State) -> Option<u64> {
        None
    }

    /// Whether the operation is read-only: it can only narrow the set of possible states, so all later responses remain
    /// valid without it.
    fn is_observation(&self, input: &Self::Input) -> bool;

    /// Whether, in some state, applying `input` just before `operation` affects the output of `operation` or the state
    /// after it.
    ///
    /// This only prunes the search. `true` is always correct.
    fn observes(&self, _operation: &Operation<Self::Input, Self::Output>, _input: &Self::Input) -> bool {
        true
    }

    /// A weaker replacement for the operation, with an unknown outcome: every valid linearization of a history must
    /// remain valid after the replacement. `None` if the operation changed nothing and can be dropped.
    ///
    /// Used to minimize a counterexample.
    fn forget(
        &self,
        operation: &Operation<Self::Input, Self::Output>,
    ) -> Option<Operation<Self::Input, Self::Output>>;

    /// Describes the operation on one line, for reports.
    fn describe(&self, input: &Self::Input, output: Option<&Self::Output>) -> String;
}
