//! The entries that a managed store writes to a group's log, and their replies. The last four bytes of an entry give its
//! kind, and integers are little-endian.
//!
//! | entry | content |
//! |---|---|
//! | a command | the command, the client (8 bytes), the sequence number (8), `PNS1` |
//! | a command that can expire | a command's entry, an index that precedes all its attempts (8), `PNS2` |
//! | the group's version | the version (4), `PNSV` |
//! | a request to hash the state | `PNSH` |
//!
//! Pontoon 0.2.0 knows only the first kind. The others are written only after every store has confirmed that it knows
//! them (`versions.rs`).

use bytes::{Buf as _, Bytes};
use pontoon_raft_core::types::LogIndex;

use crate::state_machine::Committed;

const COMMAND: &[u8; 4] = b"PNS1";
const EXPIRING: &[u8; 4] = b"PNS2";
const VERSION: &[u8; 4] = b"PNSV";
pub(super) const HASH: &[u8; 4] = b"PNSH";

/// The last byte of the reply to a command.
pub(super) const REPLIED: u8 = 0;
pub(super) const REPLY_LOST: u8 = 1;
const EXPIRED: u8 = 2;

/// Identifies a command across retries, for [`GroupHandle::propose_once`](crate::GroupHandle::propose_once).
///
/// A client has one command in flight per group, and gives each a higher sequence number than the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RequestId {
    /// The client's unique id, for example a random number.
    pub client: u64,
    /// The command's number among those of the client.
    pub sequence: u64,
}

impl RequestId {
    /// Returns the entry of a command with this id. The state machine gets `command` followed by `suffix`.
    pub(super) fn attach(self, command: &[u8], suffix: &[u8]) -> Bytes {
        [command, suffix, &self.client.to_le_bytes(), &self.sequence.to_le_bytes(), COMMAND].concat().into()
    }
}

/// Makes a command's entry expire when sessions from after `since` are evicted.
pub(super) fn expiring_entry(entry: &[u8], since: LogIndex) -> Bytes {
    [entry, &since.0.to_le_bytes(), EXPIRING].concat().into()
}

pub(super) fn version_entry(version: u32) -> Bytes {
    [version.to_le_bytes(), *VERSION].concat().into()
}

/// Splits an entry that ends with `N` bytes of fields and `tag` into its start and those fields.
fn split<'a, const N: usize>(entry: &'a [u8], tag: &[u8; 4]) -> Option<(&'a [u8], &'a [u8; N])> {
    entry.strip_suffix(tag)?.split_last_chunk()
}

/// A decoded entry.
pub(super) enum Entry {
    Command {
        id: RequestId,
        since: Option<LogIndex>,
        command: Bytes,
    },
    Version(u32),
    Hash,
    /// An entry without a command, or one that was proposed through [`Node`](crate::Node).
    Plain(Option<Bytes>),
}

impl Entry {
    pub(super) fn of(entry: &Committed) -> Self {
        let Some(bytes) = &entry.command else { return Self::Plain(None) };
        let expiring = split(bytes, EXPIRING);
        if let Some((command, id)) = split::<16>(expiring.map_or(bytes, |(start, _)| start), COMMAND) {
            let mut id = &id[..];
            let id = RequestId { client: id.get_u64_le(), sequence: id.get_u64_le() };
            let since = expiring.map(|(_, since)| LogIndex(u64::from_le_bytes(*since)));
            return Self::Command { id, since, command: bytes.slice(..command.len()) };
        }
        match split(bytes, VERSION) {
            Some(([], version)) => Self::Version(u32::from_le_bytes(*version)),
            _ if bytes[..] == *HASH => Self::Hash,
            _ => Self::Plain(Some(bytes.clone())),
        }
    }

    /// Returns whether the entry is the store's own, rather than the application's.
    pub(super) fn is_control(entry: &Committed) -> bool {
        entry.command.as_ref().is_some_and(|bytes| bytes.ends_with(VERSION) || bytes.ends_with(HASH))
    }

    /// Returns the application's command, if the entry has one.
    pub(super) fn into_command(self) -> Option<Bytes> {
        match self {
            Self::Command { command, .. } => Some(command),
            Self::Plain(command) => command,
            Self::Version(_) | Self::Hash => None,
        }
    }
}

/// Returns the reply to an expired command. `index` is a committed index, with which a new command would not expire.
pub(super) fn expired_reply(index: LogIndex) -> Bytes {
    [&index.0.to_le_bytes()[..], &[EXPIRED]].concat().into()
}

/// The decoded reply to a command.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reply {
    /// The state machine's reply to the first attempt.
    Applied(Bytes),
    /// The command is a duplicate, and its first reply is no longer known.
    Lost,
    /// See [`expired_reply`].
    Expired(LogIndex),
}

impl Reply {
    pub(super) fn of(mut reply: Bytes) -> Self {
        match reply.last() {
            Some(&REPLIED) => Self::Applied(reply.slice(..reply.len() - 1)),
            Some(&EXPIRED) => Self::Expired(LogIndex(reply.try_get_u64_le().unwrap_or(0))),
            _ => Self::Lost,
        }
    }
}
