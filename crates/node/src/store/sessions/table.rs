//! The session table: the latest command of each recent client, and what is known of the evicted ones.
//!
//! It is encoded as the sessions, each with its client, sequence number, index, and the length and bytes of its reply. The filter of
//! evicted clients has the form of a session with the index `u64::MAX`. The version and the horizon come last.

use std::collections::HashMap;
use std::collections::hash_map::Entry as Slot;

use bytes::{Buf as _, BufMut as _, Bytes, TryGetError};
use pontoon_platform::hash::RandomState;
use pontoon_raft_core::types::LogIndex;

use super::evicted::Evicted;
use crate::store::entry::{
    BAD_PREREQUISITE, CLIENT_FORGOTTEN, Guard, NO_REPLY, REPLY_LOST, RequestId, put_reply,
};

/// The number of clients that a group remembers. Beyond it, the least recently active quarter is evicted. Replicas
/// must agree on this value.
pub(super) const SESSIONS_MAX: usize = 1 << 16;
/// The index of the record that holds [`Table::evicted`].
const EVICTED_RECORD: LogIndex = LogIndex(u64::MAX);
/// The size of the version and the horizon, which follow the sessions if the group has a version. They are shorter than
/// a session.
const TRAILER_BYTES: usize = 12;

/// The part of a replica's table that requests consult without waiting for the apply worker.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::store) struct Summary {
    /// The highest version entry in the group's log.
    pub(in crate::store) version: Option<u32>,
    /// Every evicted session was last used before this index.
    pub(in crate::store) horizon: LogIndex,
    /// The index of the latest [`Entry::Hash`], and the hash of the state at that index. Not replicated.
    pub(in crate::store) hash: (LogIndex, Option<u64>),
    /// Whether the table has a filter of evicted clients, which release 0.4 does not maintain.
    pub(in crate::store) tracks_evictions: bool,
}

#[derive(Debug)]
pub(super) struct Session {
    sequence: u64,
    /// The entry that had this sequence number first.
    index: LogIndex,
    /// The reply, including its last byte; empty if it is unknown. The client's next command reuses the buffer.
    reply: Vec<u8>,
}

#[derive(Debug, Default)]
pub(super) struct Table {
    pub(super) sessions: HashMap<u64, Session, RandomState>,
    pub(super) summary: Summary,
    /// The index of the last command that was no duplicate. It is the highest index of any session.
    last_command: LogIndex,
    /// The clients that were evicted since the group's first command with [`Guard::NotForgotten`].
    evicted: Evicted,
}

impl Table {
    /// Checks a command's guard, and returns the code of the reply if it rejects the command. A duplicate passes, so that it gets
    /// its first reply.
    pub(super) fn check(&mut self, id: RequestId, guard: Guard) -> Result<(), u8> {
        let session = || self.sessions.get(&id.client);
        match guard {
            Guard::None => Ok(()),
            Guard::NotForgotten => {
                let is_forgotten = session().is_none() && self.evicted.may_contain(id.client);
                self.summary.tracks_evictions = true;
                if is_forgotten { Err(CLIENT_FORGOTTEN) } else { Ok(()) }
            }
            Guard::Prerequisite(index) => {
                let is_duplicate = session().is_some_and(|last| id.sequence <= last.sequence);
                if is_duplicate || self.last_command <= index { Ok(()) } else { Err(BAD_PREREQUISITE) }
            }
        }
    }

    /// Records a command, and returns `false` if it is a duplicate.
    pub(super) fn admit(&mut self, id: RequestId, index: LogIndex) -> bool {
        match self.sessions.entry(id.client) {
            Slot::Occupied(last) if id.sequence <= last.get().sequence => return false,
            Slot::Occupied(last) => {
                let last = last.into_mut();
                (last.sequence, last.index) = (id.sequence, index);
                last.reply.clear();
            }
            Slot::Vacant(new) => _ = new.insert(Session { sequence: id.sequence, index, reply: Vec::new() }),
        }
        self.last_command = index;
        if self.sessions.len() > SESSIONS_MAX {
            let mut indexes: Vec<_> = self.sessions.values().map(|session| session.index).collect();
            let (_, oldest_kept, _) = indexes.select_nth_unstable(SESSIONS_MAX / 4);
            for (client, _) in self.sessions.extract_if(|_, session| session.index < *oldest_kept) {
                if self.summary.tracks_evictions {
                    self.evicted.insert(client);
                }
            }
            self.summary.horizon = *oldest_kept;
        }
        true
    }

    /// Sets the horizon from the sessions alone, because a table without a version does not record it. The result is
    /// the same on every replica, and never too low.
    pub(super) fn derive_horizon(&mut self) {
        let may_have_evicted = self.sessions.len() > SESSIONS_MAX - SESSIONS_MAX / 4;
        let oldest = self.sessions.values().map(|session| session.index).min();
        self.summary.horizon = oldest.filter(|_| may_have_evicted).unwrap_or_default();
    }

    /// Keeps the replies of an entry that was just executed, if it is the client's latest. Omits those above `bytes_max`.
    pub(super) fn record(&mut self, id: RequestId, replies: &[Bytes], is_batch: bool, bytes_max: usize) {
        if let Some(session) = self.sessions.get_mut(&id.client).filter(|it| it.sequence == id.sequence) {
            put_reply(&mut session.reply, replies, is_batch, bytes_max);
        }
    }

    /// Returns the reply to a duplicate, including its last byte.
    pub(super) fn recorded(&self, id: RequestId) -> Bytes {
        let session =
            self.sessions.get(&id.client).filter(|it| it.sequence == id.sequence && !it.reply.is_empty());
        Bytes::copy_from_slice(session.map_or(&[REPLY_LOST], |session| &session.reply))
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let (mut out, mut sessions) = (Vec::new(), Vec::from_iter(&self.sessions));
        sessions.sort_unstable_by_key(|(client, _)| **client);
        let mut put = |client: u64, sequence: u64, index: LogIndex, reply: &[u8]| {
            out.put_u64_le(client);
            out.put_u64_le(sequence);
            out.put_u64_le(index.0);
            out.put_u32_le(if reply.is_empty() { NO_REPLY } else { reply.len() as u32 });
            out.put_slice(reply);
        };
        for (client, session) in sessions {
            put(*client, session.sequence, session.index, &session.reply);
        }
        if self.summary.tracks_evictions {
            put(0, 0, EVICTED_RECORD, &self.evicted.0);
        }
        if let Some(version) = self.summary.version {
            out.put_u32_le(version);
            out.put_u64_le(self.summary.horizon.0);
        }
        out
    }

    pub(super) fn decode(mut bytes: &[u8]) -> Result<Self, TryGetError> {
        let mut table = Self::default();
        while !bytes.is_empty() && bytes.len() != TRAILER_BYTES {
            let (client, sequence) = (bytes.try_get_u64_le()?, bytes.try_get_u64_le()?);
            let (index, len) = (LogIndex(bytes.try_get_u64_le()?), bytes.try_get_u32_le()?);
            let requested = if len == NO_REPLY { 0 } else { len as usize };
            let available = bytes.len();
            let reply = bytes.split_off(..requested).ok_or(TryGetError { requested, available })?.to_vec();
            if index == EVICTED_RECORD {
                (table.evicted, table.summary.tracks_evictions) = (Evicted(reply), true);
            } else {
                table.last_command = table.last_command.max(index);
                table.sessions.insert(client, Session { sequence, index, reply });
            }
        }
        if bytes.is_empty() {
            table.derive_horizon();
        } else {
            (table.summary.version, table.summary.horizon) =
                (Some(bytes.get_u32_le()), LogIndex(bytes.get_u64_le()));
        }
        Ok(table)
    }
}
