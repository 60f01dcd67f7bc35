//! Typed commands, queries and replies, encoded as CBOR.

mod commands;
mod handle;
mod lenient;
mod sample;

use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};

pub use self::commands::TypedCommands;
pub use self::handle::TypedHandle;
use super::error::ClusterError;
use super::memory::MemoryState;
use crate::monitoring::log_digest::LogDigest;

static SKIPPED: LogDigest = LogDigest::new("more commands of Pontoon 0.2.0 were skipped");

/// Replicated state in memory whose commands, queries, replies and snapshots are serialized with serde. It implements
/// [`MemoryState`].
///
/// The encoding is CBOR with field names, so the types can evolve by serde's rules. A store refuses to propose a command
/// that it cannot decode. A replica that cannot decode a committed command stops, and reports the reason through
/// [`Store::failed`](crate::Store::failed). It continues once it runs a build that can decode the command.
///
/// Give the commands and queries `#[serde(deny_unknown_fields)]`, so that a build does not drop a field that it does not know. It
/// still ignores such a field while that is unset: `None`, `false`, zero or empty, also inside `Some`. A new field with any other
/// default needs `skip_serializing_if`. Replies must not have the attribute, because a later build may add fields to them.
///
/// Pontoon 0.2.0 skipped such commands. To reach the same state from its logs, a build whose [`VERSION`](Self::VERSION)
/// is 0 still skips the undecodable commands that 0.2.0 proposed, and logs an error for each.
pub trait TypedState: Default + Serialize + DeserializeOwned + Send + 'static {
    /// A write.
    type Command: Serialize + DeserializeOwned;
    /// A read.
    type Query: Serialize + DeserializeOwned;
    /// The result of a command or a query.
    type Reply: Serialize + DeserializeOwned;

    /// The highest version of commands that this build can apply, like [`MemoryState::VERSION`].
    const VERSION: u32 = 0;

    /// Returns the lowest [version](Self::VERSION) whose builds apply this command correctly. A managed store refuses
    /// the command until that version is finalized. The default is 0.
    fn version_of(command: &Self::Command) -> u32 {
        let _ = command;
        0
    }

    /// Applies a committed command. Must be deterministic, like [`MemoryState::apply`].
    fn execute(&mut self, command: Self::Command) -> Self::Reply;

    /// Answers a query.
    fn read(&self, query: Self::Query) -> Self::Reply;

    /// Returns a hash of the state, like [`MemoryState::state_hash`].
    fn state_hash(&self) -> Option<u64> {
        None
    }
}

/// The size up to which a message is encoded with one allocation, and decoded in a small buffer on the stack.
const SMALL_BYTES: usize = 256;

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ciborium::de::Error<std::io::Error>> {
    if bytes.len() <= SMALL_BYTES {
        // `from_reader` would clear a buffer of 4 KiB.
        ciborium::from_reader_with_buffer(bytes, &mut [0; SMALL_BYTES])
    } else {
        ciborium::from_reader(bytes)
    }
}

/// Decodes a value that a later build may have written.
fn decode_leniently<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ciborium::de::Error<std::io::Error>> {
    decode(bytes).or_else(|error| decode(bytes).ok().and_then(|value| lenient::decode(&value)).ok_or(error))
}

fn encode(value: &impl Serialize) -> Result<Vec<u8>, ClusterError> {
    let mut bytes = Vec::with_capacity(SMALL_BYTES);
    ciborium::into_writer(value, &mut bytes)
        .map_err(|error| ClusterError::refused(format!("cannot encode the value: {error}")))?;
    Ok(bytes)
}

/// Describes a `what` that cannot be decoded as a `T`.
fn undecodable<T>(what: &str, error: ciborium::de::Error<std::io::Error>) -> String {
    let reason = match error {
        ciborium::de::Error::Semantic(_, reason) => reason,
        ciborium::de::Error::Io(_) => "it is truncated".to_owned(),
        other => format!("invalid CBOR: {other}"),
    };
    format!("this build cannot decode the {what} as `{}`: {reason}", std::any::type_name::<T>())
}

impl<S: TypedState> MemoryState for S {
    const VERSION: u32 = <S as TypedState>::VERSION;
    /// The suffix proves that some build has decoded the command. The decoder ignores it, in 0.2.0 too.
    const CHECKED_SUFFIX: &'static [u8] = b"\xffPNTYPE1";

    fn check_command(command: &[u8]) -> Result<u32, Box<dyn std::error::Error + Send + Sync>> {
        commands::check::<S>(command)
    }

    fn apply(&mut self, command: &[u8]) -> Vec<u8> {
        self.try_apply(command).unwrap_or_else(|error| panic!("{error}"))
    }

    fn try_apply(&mut self, command: &[u8]) -> Result<Vec<u8>, Box<dyn std::error::Error + Send + Sync>> {
        let mut reply = Vec::new();
        self.apply_into(command, &mut reply).map(|()| reply)
    }

    fn apply_into(
        &mut self,
        command: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        // Without the suffix, 0.2.0 has proposed the command.
        let is_checked = command.ends_with(Self::CHECKED_SUFFIX);
        let error = match if is_checked { decode_leniently(command) } else { decode(command) } {
            Ok(command) => {
                let start = out.len();
                if ciborium::into_writer(&self.execute(command), &mut *out).is_err() {
                    // An empty reply gives the caller `ClusterError::InvalidReply`.
                    out.truncate(start);
                }
                return Ok(());
            }
            Err(error) => undecodable::<S::Command>("command", error),
        };
        // That release has also skipped the command, unless the types have changed.
        let types_have_changed = <S as TypedState>::VERSION > 0;
        if is_checked || (types_have_changed && decode::<IgnoredAny>(command).is_ok()) {
            return Err(error.into());
        }
        if SKIPPED.should_log() {
            tracing::error!(%error, "skipping a command that Pontoon 0.2.0 proposed, as that release does");
        }
        Ok(())
    }

    fn query(&self, query: &[u8]) -> Vec<u8> {
        self.try_query(query).unwrap_or_default()
    }

    fn try_query(&self, query: &[u8]) -> Result<Vec<u8>, Box<dyn std::error::Error + Send + Sync>> {
        let query = decode_leniently(query).map_err(|error| undecodable::<S::Query>("query", error))?;
        Ok(encode(&self.read(query))?)
    }

    fn sample_query(seed: u64) -> Vec<u8> {
        commands::sample_query::<S>(seed)
    }

    fn state_hash(&self) -> Option<u64> {
        TypedState::state_hash(self)
    }

    fn snapshot(&self) -> Vec<u8> {
        encode(self).expect("the state's `Serialize` implementation must not fail")
    }

    fn restore(snapshot: &[u8]) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        Ok(decode_leniently(snapshot).map_err(|error| undecodable::<Self>("snapshot", error))?)
    }
}
