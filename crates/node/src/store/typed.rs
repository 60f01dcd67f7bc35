//! Typed commands, queries and replies, encoded as CBOR.

use std::fmt;
use std::marker::PhantomData;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::error::ClusterError;
use super::handle::GroupHandle;
use super::memory::MemoryState;
use super::sessions::RequestId;

/// Replicated state in memory whose commands, queries, replies and snapshots are serialized with serde. It implements
/// [`MemoryState`].
///
/// The encoding is CBOR with field names, so the types can evolve by serde's rules. A replica skips a command that it
/// cannot decode: upgrade all stores before proposing a new kind of command.
pub trait TypedState: Default + Serialize + DeserializeOwned + Send + 'static {
    /// A write.
    type Command: Serialize + DeserializeOwned;
    /// A read.
    type Query: Serialize + DeserializeOwned;
    /// The result of a command or a query.
    type Reply: Serialize + DeserializeOwned;

    /// Applies a committed command. Must be deterministic, like [`MemoryState::apply`].
    fn execute(&mut self, command: Self::Command) -> Self::Reply;

    /// Answers a query.
    fn read(&self, query: Self::Query) -> Self::Reply;
}

/// The size up to which a message is encoded and decoded in a buffer on the stack.
const SMALL_BYTES: usize = 256;

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ciborium::de::Error<std::io::Error>> {
    if bytes.len() <= SMALL_BYTES {
        // `from_reader` would clear a buffer of 4 KiB.
        ciborium::from_reader_with_buffer(bytes, &mut [0; SMALL_BYTES])
    } else {
        ciborium::from_reader(bytes)
    }
}

fn encode(value: &impl Serialize) -> Result<Vec<u8>, ClusterError> {
    // A vector without spare capacity becomes `Bytes` without a second allocation.
    let mut small = [0; SMALL_BYTES];
    let mut rest = &mut small[..];
    if ciborium::into_writer(value, &mut rest).is_ok() {
        let len = SMALL_BYTES - rest.len();
        return Ok(small[..len].to_vec());
    }
    let mut bytes = Vec::with_capacity(2 * SMALL_BYTES);
    ciborium::into_writer(value, &mut bytes)
        .map_err(|error| ClusterError::refused(format!("cannot encode the request: {error}")))?;
    Ok(bytes)
}

/// Decodes a request, and encodes the reply of `handle`. Returns no bytes if either fails.
fn serve<T: DeserializeOwned, R: Serialize>(request: &[u8], handle: impl FnOnce(T) -> R) -> Vec<u8> {
    decode(request).ok().and_then(|request| encode(&handle(request)).ok()).unwrap_or_default()
}

impl<S: TypedState> MemoryState for S {
    fn apply(&mut self, command: &[u8]) -> Vec<u8> {
        serve(command, |command| self.execute(command))
    }

    fn query(&self, query: &[u8]) -> Vec<u8> {
        serve(query, |query| self.read(query))
    }

    fn snapshot(&self) -> Vec<u8> {
        encode(self).expect("the state's `Serialize` implementation must not fail")
    }

    fn restore(snapshot: &[u8]) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        Ok(ciborium::from_reader(snapshot)?)
    }
}

/// A [`GroupHandle`] for a [`TypedState`]. Created by [`GroupHandle::typed`]; cheap to clone.
pub struct TypedHandle<S> {
    group: GroupHandle,
    state: PhantomData<fn() -> S>,
}

impl GroupHandle {
    /// Returns a handle that encodes the requests and decodes the replies of `S`.
    #[must_use]
    pub fn typed<S: TypedState>(self) -> TypedHandle<S> {
        TypedHandle { group: self, state: PhantomData }
    }
}

impl<S: TypedState> TypedHandle<S> {
    /// Calls [`GroupHandle::propose`].
    ///
    /// # Errors
    /// As that method, and [`ClusterError::InvalidReply`].
    pub async fn propose(&self, command: S::Command) -> Result<S::Reply, ClusterError> {
        let command = encode(&command)?;
        Self::decode(&self.group.propose(command).await?)
    }

    /// Calls [`GroupHandle::propose_once`].
    ///
    /// # Errors
    /// As [`propose`](Self::propose).
    pub async fn propose_once(&self, id: RequestId, command: S::Command) -> Result<S::Reply, ClusterError> {
        let command = encode(&command)?;
        Self::decode(&self.group.propose_once(id, command).await?)
    }

    /// Calls [`GroupHandle::query`].
    ///
    /// # Errors
    /// As that method, and [`ClusterError::InvalidReply`].
    pub async fn query(&self, query: S::Query) -> Result<S::Reply, ClusterError> {
        let query = encode(&query)?;
        Self::decode(&self.group.query(query).await?)
    }

    fn decode(reply: &[u8]) -> Result<S::Reply, ClusterError> {
        decode(reply).map_err(|error| ClusterError::InvalidReply { reason: error.to_string() })
    }
}

impl<S> Clone for TypedHandle<S> {
    fn clone(&self) -> Self {
        Self { group: self.group.clone(), state: PhantomData }
    }
}

impl<S> fmt::Debug for TypedHandle<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.group.fmt(f)
    }
}
