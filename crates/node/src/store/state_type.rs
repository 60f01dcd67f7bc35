//! The types of state that the groups of a managed cluster hold.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use pontoon_raft_core::types::{GroupId, LogIndex};

use super::blocking::blocking;
use super::error::ClusterError;
use super::memory::{MemoryMachine, MemoryState};
use crate::state_machine::{MachineError, StateMachine};

type Answer = BoxFuture<'static, Result<Option<Vec<u8>>, ClusterError>>;
/// Answers a query from a state that must include the given index. Returns `None` if the state was discarded since.
pub(super) type Query = Box<dyn Fn(LogIndex, Bytes) -> Answer + Send + Sync>;
type Open =
    dyn Fn(GroupId, &str, &Path) -> Result<(Box<dyn StateMachine>, Query), MachineError> + Send + Sync;
type CheckCommand = fn(&[u8]) -> Result<u32, Box<dyn std::error::Error + Send + Sync>>;

/// The type of a group's state, for [`StoreBuilder::manage_groups`](crate::StoreBuilder::manage_groups).
pub struct StateType {
    pub(super) open: Box<Open>,
    /// See [`MemoryState::VERSION`].
    pub(super) version: u32,
    pub(super) check_command: CheckCommand,
    pub(super) checked_suffix: &'static [u8],
    /// Whether several commands may share a log index. An application's own state machine sees the indexes.
    pub(super) takes_batches: bool,
    /// Whether the state machine may report a batch as [long-running](StateMachine::is_long_running).
    pub(super) may_run_long: bool,
    pub(super) sample_query: fn(u64) -> Vec<u8>,
}

/// The application's state types, by the prefix of their groups' names.
pub(super) type StateTypes = BTreeMap<String, Arc<StateType>>;

/// Returns the entry with the longest prefix of `name`.
pub(super) fn longest_prefix<'a, T>(
    entries: &'a BTreeMap<String, T>,
    name: &str,
) -> Option<(&'a str, &'a T)> {
    entries.iter().rfind(|(prefix, _)| name.starts_with(*prefix)).map(|(prefix, it)| (prefix.as_str(), it))
}

/// Returns the highest version of each state type that this build supports.
pub(super) fn supported_versions(state_types: &StateTypes) -> BTreeMap<String, u32> {
    state_types.iter().map(|(prefix, it)| (prefix.clone(), it.version)).collect()
}

/// Names a state type in a message.
pub(super) fn describe_type(prefix: &str) -> String {
    match prefix {
        "" => "the default state type".to_owned(),
        _ => format!("the state type of the prefix {prefix:?}"),
    }
}

/// Fails if a group's version is higher than the one that this build supports.
pub(super) fn check_version(version: u32, supported: u32) -> Result<(), String> {
    if version <= supported {
        return Ok(());
    }
    Err(format!(
        "the group has version {version}, and this build supports only {supported}; start a newer build"
    ))
}

impl fmt::Debug for StateType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateType").field("version", &self.version).finish_non_exhaustive()
    }
}

impl StateType {
    /// Returns the type of groups that hold an `S` each.
    #[must_use]
    pub fn in_memory<S: MemoryState>() -> Self {
        let open: Box<Open> = Box::new(|group, _, dir| {
            let machine = MemoryMachine::<S>::open(dir.to_owned(), group)
                .map_err(|error| MachineError::new(error.to_string()))?;
            let shared = machine.state();
            let query = move |index, query: Bytes| -> Answer {
                let shared = Arc::clone(&shared);
                Box::pin(async move {
                    let applied = &shared.read().await.applied;
                    let answer = (applied.index >= index).then(|| applied.state.try_query(&query));
                    answer
                        .transpose()
                        .map_err(|error| ClusterError::UnknownQuery { reason: error.to_string() })
                })
            };
            Ok((Box::new(machine), Box::new(query)))
        });
        Self {
            open,
            version: S::VERSION,
            check_command: S::check_command,
            checked_suffix: S::CHECKED_SUFFIX,
            takes_batches: true,
            may_run_long: false,
            sample_query: S::sample_query,
        }
    }

    /// Returns the type of groups whose state machines have their own storage.
    ///
    /// `open` gets a group's id and name, and an existing directory for its replica, which the store deletes with the
    /// replica. It returns the state machine, and a function that answers [queries](crate::GroupHandle::query) from its
    /// latest state. Both functions may block. The second returns [`MachineError::unknown_query`] for a query that only another
    /// build can answer.
    pub fn on_disk<M, Q>(
        open: impl Fn(GroupId, &str, &Path) -> Result<(M, Q), MachineError> + Send + Sync + 'static,
    ) -> Self
    where
        M: StateMachine,
        Q: Fn(&[u8]) -> Result<Vec<u8>, MachineError> + Send + Sync + 'static,
    {
        let open: Box<Open> = Box::new(move |group, name, dir| {
            let (machine, answer) = open(group, name, dir)?;
            let answer = Arc::new(answer);
            let query = move |_, query: Bytes| -> Answer {
                let answer = Arc::clone(&answer);
                Box::pin(blocking(move || {
                    answer(&query).map(Some).map_err(|error| match error.is_unknown_query() {
                        true => ClusterError::UnknownQuery { reason: error.what },
                        false => ClusterError::refused(error.to_string()),
                    })
                }))
            };
            Ok((Box::new(machine), Box::new(query)))
        });
        Self {
            open,
            version: 0,
            check_command: |_| Ok(0),
            checked_suffix: &[],
            takes_batches: false,
            may_run_long: true,
            sample_query: |_| Vec::new(),
        }
    }

    /// Lets the small concurrent commands of a busy group share a log entry, as those of a [`MemoryState`] do. The state machine
    /// then gets consecutive [`Committed`](crate::Committed) with the same index and id, always in one call of `apply`.
    #[must_use]
    pub fn batched(self) -> Self {
        Self { takes_batches: true, ..self }
    }

    /// Sets the equivalents of [`MemoryState::VERSION`] and [`MemoryState::check_command`], for state on disk.
    #[must_use]
    pub fn versioned(self, version: u32, check_command: CheckCommand) -> Self {
        Self { version, check_command, ..self }
    }
}
