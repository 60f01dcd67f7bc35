//! The entries that a managed store writes to a group's log, and their replies. The last four bytes of an entry give its
//! kind, and integers are little-endian.
//!
//! | entry | content |
//! |---|---|
//! | a command | the command, the client (8 bytes), the sequence number (8), `PNS1` |
//! | a command of a client that must not have been evicted | as a command, with `PNSO` |
//! | a command with a prerequisite | the command, the prerequisite (8), the client (8), the sequence number (8), `PNSC` |
//! | a batch of commands | each command's length (4) and bytes, the client (8), the sequence number (8), `PNSB` |
//! | a command or batch that can expire | its entry, an index that precedes all its attempts (8), `PNS2` |
//! | the group's version | the version (4), `PNSV` |
//! | a request to hash the state | `PNSH` |
//!
//! A group gets a version entry before its first command, and before the first command of each later version (`versions.rs`).
//! `PNSO` and `PNSC` need the cluster version 0.5. The tags `PNS` with any other digit or capital letter are reserved for later releases.

use bytes::{Buf as _, BufMut as _, Bytes};
use pontoon_raft_core::types::LogIndex;

use crate::state_machine::Committed;

const COMMAND: &[u8; 4] = b"PNS1";
const ONCE: &[u8; 4] = b"PNSO";
const CONDITIONAL: &[u8; 4] = b"PNSC";
const BATCH: &[u8; 4] = b"PNSB";
const EXPIRING: &[u8; 4] = b"PNS2";
const VERSION: &[u8; 4] = b"PNSV";
pub(super) const HASH: &[u8; 4] = b"PNSH";

/// The last byte of the reply to a command.
const REPLIED: u8 = 0;
pub(super) const REPLY_LOST: u8 = 1;
const EXPIRED: u8 = 2;
pub(super) const CLIENT_FORGOTTEN: u8 = 3;
pub(super) const BAD_PREREQUISITE: u8 = 4;

/// The encoded length of an unknown reply.
pub(super) const NO_REPLY: u32 = u32::MAX;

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
        self.attach_guarded(command, suffix, Guard::None)
    }

    /// Like [`attach`](Self::attach), for a command that the replicas apply only if `guard` allows it.
    pub(super) fn attach_guarded(self, command: &[u8], suffix: &[u8], guard: Guard) -> Bytes {
        let (field, tag): (&[u8], _) = match guard {
            Guard::None => (&[], COMMAND),
            Guard::NotForgotten => (&[], ONCE),
            Guard::Prerequisite(index) => (&index.0.to_le_bytes(), CONDITIONAL),
        };
        [command, suffix, field, &self.client.to_le_bytes(), &self.sequence.to_le_bytes(), tag]
            .concat()
            .into()
    }

    /// Returns the entry of a batch with this id.
    pub(super) fn attach_to_batch(self, mut commands: Vec<u8>) -> Bytes {
        commands.put_u64_le(self.client);
        commands.put_u64_le(self.sequence);
        commands.put_slice(BATCH);
        commands.into()
    }
}

/// The condition under which the replicas apply a command that is no duplicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Guard {
    None,
    /// The group has not evicted the client's session.
    NotForgotten,
    /// The group has applied no command after this index.
    Prerequisite(LogIndex),
}

/// Appends a command to a batch, or a reply to a batch's reply. The item consists of `parts`; `None` is an unknown reply.
pub(super) fn put_item(items: &mut Vec<u8>, parts: Option<&[&[u8]]>) {
    let len = parts.map(|parts| parts.iter().map(|part| part.len()).sum::<usize>());
    let len = len.and_then(|len| u32::try_from(len).ok()).unwrap_or(NO_REPLY);
    items.put_u32_le(len);
    parts.filter(|_| len != NO_REPLY).unwrap_or_default().iter().for_each(|part| items.put_slice(part));
}

/// Decodes the output of [`put_item`].
pub(super) struct Items(pub(super) Bytes);

impl Iterator for Items {
    type Item = Option<Bytes>;

    fn next(&mut self) -> Option<Option<Bytes>> {
        match self.0.try_get_u32_le().ok()? {
            NO_REPLY => Some(None),
            len => (len as usize <= self.0.len()).then(|| Some(self.0.split_to(len as usize))),
        }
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

/// Splits the entry of a command or a batch, without the index at which it expires.
fn split_command(entry: &[u8]) -> Option<(&[u8], RequestId, Guard)> {
    let tag = entry.last_chunk()?;
    let (start, id) = split::<16>(entry, tag)?;
    let (command, guard) = match tag {
        COMMAND | BATCH => (start, Guard::None),
        ONCE => (start, Guard::NotForgotten),
        CONDITIONAL => {
            let (command, index) = start.split_last_chunk()?;
            (command, Guard::Prerequisite(LogIndex(u64::from_le_bytes(*index))))
        }
        _ => return None,
    };
    let mut id = &id[..];
    Some((command, RequestId { client: id.get_u64_le(), sequence: id.get_u64_le() }, guard))
}

/// A decoded entry.
pub(super) enum Entry {
    Command {
        id: RequestId,
        since: Option<LogIndex>,
        guard: Guard,
        command: Bytes,
        /// Whether `command` holds several commands, as [`Items`].
        is_batch: bool,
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
        let identified = expiring.map_or(&bytes[..], |(start, _)| start);
        if let Some((command, id, guard)) = split_command(identified) {
            let since = expiring.map(|(_, since)| LogIndex(u64::from_le_bytes(*since)));
            let (command, is_batch) = (bytes.slice(..command.len()), identified.ends_with(BATCH));
            return Self::Command { id, since, guard, command, is_batch };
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

    /// Returns whether the command of a [`Plain`](Self::Plain) entry has the tag of a later release's entry.
    pub(super) fn has_reserved_tag(command: &[u8]) -> bool {
        matches!(command, [.., b'P', b'N', b'S', b'0'..=b'9' | b'A'..=b'Z'])
    }

    /// Returns the application's commands; `None` stands for an entry without one.
    pub(super) fn into_commands(self) -> Vec<Option<Bytes>> {
        match self {
            Self::Command { command, is_batch: true, .. } => Items(command).collect(),
            Self::Command { command, .. } => vec![Some(command)],
            Self::Plain(command) => vec![command],
            Self::Version(_) | Self::Hash => vec![None],
        }
    }
}

/// Encodes the reply to an entry from those to its commands, and omits each that exceeds `bytes_max`. The reply to a single command
/// is then empty.
pub(super) fn put_reply(out: &mut Vec<u8>, replies: &[Bytes], is_batch: bool, bytes_max: usize) {
    let fits = |reply: &&Bytes| reply.len() <= bytes_max;
    let lengths = if is_batch { replies.len() * size_of::<u32>() } else { 0 };
    out.reserve_exact(replies.iter().filter(fits).map(Bytes::len).sum::<usize>() + lengths + 1);
    for reply in replies {
        match (is_batch, fits(&reply)) {
            (true, fits) => put_item(out, fits.then_some(&[&reply[..]])),
            (false, true) => out.put_slice(reply),
            (false, false) => return,
        }
    }
    out.push(REPLIED);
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
    /// [`Guard::NotForgotten`] does not hold.
    ClientForgotten,
    /// [`Guard::Prerequisite`] does not hold.
    BadPrerequisite,
}

impl Reply {
    pub(super) fn of(mut reply: Bytes) -> Self {
        match reply.last() {
            Some(&REPLIED) => Self::Applied(reply.slice(..reply.len() - 1)),
            Some(&EXPIRED) => Self::Expired(LogIndex(reply.try_get_u64_le().unwrap_or(0))),
            Some(&CLIENT_FORGOTTEN) => Self::ClientForgotten,
            Some(&BAD_PREREQUISITE) => Self::BadPrerequisite,
            _ => Self::Lost,
        }
    }
}
