//! Typed commands for a state machine with its own storage.

use std::path::Path;

use bytes::Bytes;
use pontoon_raft_core::types::GroupId;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{TypedState, decode, decode_leniently, encode, sample, undecodable};
use crate::state_machine::{Committed, MachineError, StateMachine};
use crate::store::state_type::StateType;

/// The types of a group's commands, queries and replies. Every [`TypedState`] has them. Implement this trait for a
/// [`StateMachine`] with its own storage, and open that with [`StateType::typed_on_disk`].
///
/// The encoding and the rules for changing the types are those of `TypedState`, so callers need no change when a state moves to disk.
pub trait TypedCommands {
    /// A write.
    type Command: Serialize + DeserializeOwned;
    /// A read.
    type Query: Serialize + DeserializeOwned;
    /// The result of a command or a query.
    type Reply: Serialize + DeserializeOwned;

    /// Like [`TypedState::VERSION`].
    const VERSION: u32 = 0;

    /// Like [`TypedState::version_of`].
    fn version_of(command: &Self::Command) -> u32 {
        let _ = command;
        0
    }

    /// Decodes the commands of `batch`, passes each to `execute`, and returns the replies as [`StateMachine::apply`] must. Call it
    /// there, inside the transaction that also records the index of the batch's last entry.
    ///
    /// # Errors
    /// `execute` has failed, or this build cannot decode a command. Abort the transaction and return the error. The replica then
    /// stops, and continues with this batch when it is opened again.
    fn execute_all(
        batch: &[Committed],
        mut execute: impl FnMut(Self::Command) -> Result<Self::Reply, MachineError>,
    ) -> Result<Vec<Bytes>, MachineError> {
        let reply = |entry: &Committed| {
            let Some(command) = &entry.command else { return Ok(Bytes::new()) };
            let command = decode_leniently(command).map_err(|error| {
                let reason = undecodable::<Self::Command>("command", error);
                MachineError::with_source(format!("cannot apply entry {}", entry.index), reason)
            })?;
            // An empty reply gives the caller `ClusterError::InvalidReply`.
            Ok(encode(&execute(command)?).unwrap_or_default().into())
        };
        batch.iter().map(reply).collect()
    }
}

impl<S: TypedState> TypedCommands for S {
    type Command = <S as TypedState>::Command;
    type Query = <S as TypedState>::Query;
    type Reply = <S as TypedState>::Reply;

    const VERSION: u32 = <S as TypedState>::VERSION;

    fn version_of(command: &<S as TypedState>::Command) -> u32 {
        <S as TypedState>::version_of(command)
    }
}

/// Implements [`MemoryState::check_command`](crate::MemoryState::check_command).
pub(super) fn check<C: TypedCommands>(
    command: &[u8],
) -> Result<u32, Box<dyn std::error::Error + Send + Sync>> {
    Ok(C::version_of(&decode(command).map_err(|error| undecodable::<C::Command>("command", error))?))
}

/// Implements [`MemoryState::sample_query`](crate::MemoryState::sample_query).
pub(super) fn sample_query<C: TypedCommands>(seed: u64) -> Vec<u8> {
    sample::sample::<C::Query>(seed).and_then(|query| encode(&query).ok()).unwrap_or_default()
}

impl StateType {
    /// Like [`on_disk`](Self::on_disk), for a state machine with typed commands, whose `apply` calls
    /// [`TypedCommands::execute_all`]. Its commands are checked, versioned and [batched](Self::batched) like those of a
    /// [`TypedState`], and a query that this build cannot decode goes to the other replicas.
    pub fn typed_on_disk<M, Q>(
        open: impl Fn(GroupId, &str, &Path) -> Result<(M, Q), MachineError> + Send + Sync + 'static,
    ) -> Self
    where
        M: StateMachine + TypedCommands,
        Q: Fn(M::Query) -> Result<M::Reply, MachineError> + Send + Sync + 'static,
    {
        let untyped = Self::on_disk(move |group, name, dir| {
            let (machine, read) = open(group, name, dir)?;
            let answer = move |query: &[u8]| {
                let query = decode_leniently(query)
                    .map_err(|error| MachineError::unknown_query(undecodable::<M::Query>("query", error)))?;
                encode(&read(query)?).map_err(|error| MachineError::new(error.to_string()))
            };
            Ok((machine, answer))
        });
        Self { sample_query: sample_query::<M>, ..untyped.versioned(M::VERSION, check::<M>).batched() }
    }
}
