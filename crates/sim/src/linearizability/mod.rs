//! A linearizability checker for histories of client operations.
//!
//! A *history* is a list of operations, each with a client, a request, an invocation time and usually a timed response.
//! An operation without a response has an *unknown outcome*: it may have taken effect at any time after its invocation,
//! or never. A history is linearizable (Herlihy and Wing 1990) if its operations have an order that (1) a sequential
//! [`Model`] accepts with exactly these responses, and (2) respects real time: an operation that completed before
//! another was invoked comes first.
//!
//! The algorithm is that of Wing and Gong with Lowe's memoization ("Testing for linearizability", 2017): a depth-first
//! search that never revisits a pair of (linearized operations, state). A history over many keys is linearizable if and
//! only if each key's history is (P-compositionality), so [`check`] checks one key at a time.
//!
//! | module | contents |
//! |---|---|
//! | `history` | operations and their outcomes |
//! | `model` | the trait for sequential specifications |
//! | `search` | the search over the operations of one key |
//! | `check` | partitioning by key, and the verdict |
//! | `shrink` | minimization of a failing history to a small counterexample (a *window*) |
//! | `report` | HTML rendering of counterexamples |
//! | `kv` | the model of an etcd key |
//! | `revisions` | additional rules for etcd's revisions, across all keys |
//!
//! Multi-key transactions are not supported, because partitioning by key would be unsound for them.

mod check;
mod history;
mod kv;
mod model;
mod report;
mod revisions;
mod search;
mod shrink;

pub use check::{Report, Verdict, Violation, check};
pub use history::{Completion, Operation};
pub use kv::{Action, Compare, KvInput, KvModel, KvOperation, KvOutput, Revisions, Seen};
pub use model::Model;
pub use report::html;
pub use revisions::{RevisionViolation, check_revisions};
pub use search::{Limits, Outcome, search};
pub use shrink::{Window, WindowEntry, shrink};
