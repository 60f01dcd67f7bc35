//! Commands of a log group, and their replies.

use bytes::{BufMut as _, Bytes, BytesMut};
use pontoon_raft_core::types::{EntryId, LogIndex};
use prost::Message as _;

/// The first byte of an append. `trim_command.rs` has the other commands.
const FORMAT: u8 = 1;

/// One entry to be appended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Append {
    /// The idempotency key; never [`EntryId::NONE`]. Appends with the same id create one entry.
    pub id: EntryId,
    /// The id that the last entry must have; [`EntryId::NONE`] requires an empty log. `None` appends unconditionally.
    pub prerequisite: Option<EntryId>,
    /// The entry's payload.
    pub data: Bytes,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
struct Record {
    #[prost(bytes = "bytes", tag = "1")]
    id: Bytes,
    #[prost(bytes = "bytes", optional, tag = "2")]
    prerequisite: Option<Bytes>,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
    /// Release 0.3 ignores it, which is correct, because its logs forget no ids.
    #[prost(uint64, optional, tag = "4")]
    since: Option<u64>,
    #[prost(uint64, optional, tag = "60")]
    quota_bytes: Option<u64>,
}

/// The conditions of an append besides its prerequisite.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Conditions {
    /// An index that the log had reached before the first attempt. The log rejects the append if it has forgotten the id of a
    /// later entry ([`is_expired`]).
    pub since: Option<u64>,
    /// The size that the log must not exceed. It needs the cluster version 0.5.
    pub quota_bytes: Option<u64>,
}

/// Encodes an append with its conditions.
#[must_use]
pub fn encode_append(append: &Append, Conditions { since, quota_bytes }: Conditions) -> Bytes {
    let bytes = |id: EntryId| Bytes::copy_from_slice(&id.0.to_be_bytes());
    let prerequisite = append.prerequisite.map(bytes);
    let record = Record { id: bytes(append.id), prerequisite, data: append.data.clone(), since, quota_bytes };
    let mut out = BytesMut::with_capacity(1 + record.encoded_len());
    out.put_u8(FORMAT);
    record.encode(&mut out).expect("BytesMut grows");
    out.freeze()
}

impl Append {
    /// Encodes the append as a command for the log's Raft group. The id must not be [`EntryId::NONE`]: the replicas stop at
    /// such a command.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encode_append(self, Conditions::default())
    }

    /// The bytes that the entry counts against its log's quota.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        (size_of::<EntryId>() + self.data.len()) as u64
    }

    /// Returns the append and its conditions, or `None` for any other command.
    pub(super) fn decode(command: &Bytes) -> Option<(Self, Conditions)> {
        if command.first() != Some(&FORMAT) {
            return None;
        }
        let record = Record::decode(command.slice(1..)).ok()?;
        let id = |bytes: &Bytes| Some(EntryId(u128::from_be_bytes(bytes.as_ref().try_into().ok()?)));
        let prerequisite = match &record.prerequisite {
            None => None,
            Some(bytes) => Some(id(bytes)?),
        };
        let append = Self { id: id(&record.id)?, prerequisite, data: record.data };
        (append.id != EntryId::NONE)
            .then_some((append, Conditions { since: record.since, quota_bytes: record.quota_bytes }))
    }
}

/// The result of a successful append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Appended {
    /// The index of the appended entry.
    pub index: LogIndex,
    /// Whether an earlier attempt with the same id had already appended the entry.
    pub repeated: bool,
}

/// The reason why an append was rejected. This attempt has not appended the entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AppendRefused {
    /// The prerequisite is not the log's last entry.
    #[error(
        "bad prerequisite: the log's last entry is {last}; read the log up to that entry, and retry if the \
             append still applies"
    )]
    BadPrerequisite {
        /// The id of the log's actual last entry; [`EntryId::NONE`] if the log is empty.
        last: EntryId,
    },
    /// An entry with this id has another payload.
    #[error("the id belongs to another entry, at index {index}; use a new id for each entry")]
    IdTaken {
        /// The index of the existing entry that has this id.
        index: LogIndex,
    },
    /// A standby has taken the log over.
    #[error("the log is fenced, because another cluster has taken it over; connect to that cluster")]
    Fenced,
    /// A copy is being loaded into the log.
    #[error(
        "the log is being restored, and is unavailable until that finishes; if the restore or promotion was interrupted, \
         run it again"
    )]
    Incoming,
    /// The entry does not fit in the log's quota.
    #[error("the entry does not fit in the log's quota")]
    OverQuota,
    /// A command that the store does not know. Only releases before 0.4 reply so; a replica now stops at such a command.
    #[error("the command needs a newer version; upgrade this store")]
    Unknown,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct Reply {
    #[prost(enumeration = "Outcome", tag = "1")]
    outcome: i32,
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(fixed64, tag = "3")]
    last_high: u64,
    #[prost(fixed64, tag = "4")]
    last_low: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
enum Outcome {
    Unknown = 0,
    Appended = 1,
    Repeated = 2,
    BadPrerequisite = 3,
    IdTaken = 4,
    Expired = 5,
    Fenced = 60,
    Incoming = 61,
    OverQuota = 62,
}

pub(super) fn expired_reply() -> Bytes {
    Reply { outcome: Outcome::Expired as i32, ..Reply::default() }.encode_to_vec().into()
}

/// Whether a reply says that the log may have forgotten an earlier attempt of the append ([`Conditions::since`]).
#[must_use]
pub fn is_expired(reply: &Bytes) -> bool {
    Reply::decode(reply.clone()).is_ok_and(|reply| reply.outcome() == Outcome::Expired)
}

pub(super) fn encode_reply(result: &Result<Appended, AppendRefused>) -> Bytes {
    let reply = |outcome: Outcome, index: LogIndex, last: EntryId| Reply {
        outcome: outcome as i32,
        index: index.0,
        last_high: (last.0 >> 64) as u64,
        last_low: last.0 as u64,
    };
    let none = EntryId::NONE;
    let reply = match *result {
        Ok(Appended { index, repeated: false }) => reply(Outcome::Appended, index, none),
        Ok(Appended { index, repeated: true }) => reply(Outcome::Repeated, index, none),
        Err(AppendRefused::BadPrerequisite { last }) => reply(Outcome::BadPrerequisite, LogIndex::ZERO, last),
        Err(AppendRefused::IdTaken { index }) => reply(Outcome::IdTaken, index, none),
        Err(AppendRefused::Fenced) => reply(Outcome::Fenced, LogIndex::ZERO, none),
        Err(AppendRefused::Incoming) => reply(Outcome::Incoming, LogIndex::ZERO, none),
        Err(AppendRefused::OverQuota) => reply(Outcome::OverQuota, LogIndex::ZERO, none),
        Err(AppendRefused::Unknown) => reply(Outcome::Unknown, LogIndex::ZERO, none),
    };
    reply.encode_to_vec().into()
}

/// A reply that does not decode. This is a bug, because it comes from this process's own state machine.
#[derive(Debug, thiserror::Error)]
#[error("the log's reply cannot be decoded: {0}")]
pub struct BadLogReply(#[from] prost::DecodeError);

/// Decodes the log state machine's reply to an [`Append`] command. The inner `Result` says whether the entry
/// was appended or rejected.
///
/// # Errors
/// `reply` is not a validly encoded reply.
pub fn decode_reply(reply: &Bytes) -> Result<Result<Appended, AppendRefused>, BadLogReply> {
    let reply = Reply::decode(reply.clone())?;
    let index = LogIndex(reply.index);
    let last = EntryId((u128::from(reply.last_high) << 64) | u128::from(reply.last_low));
    Ok(match reply.outcome() {
        Outcome::Appended => Ok(Appended { index, repeated: false }),
        Outcome::Repeated => Ok(Appended { index, repeated: true }),
        Outcome::BadPrerequisite => Err(AppendRefused::BadPrerequisite { last }),
        Outcome::IdTaken => Err(AppendRefused::IdTaken { index }),
        Outcome::Fenced => Err(AppendRefused::Fenced),
        Outcome::Incoming => Err(AppendRefused::Incoming),
        Outcome::OverQuota => Err(AppendRefused::OverQuota),
        Outcome::Unknown | Outcome::Expired => Err(AppendRefused::Unknown),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_and_replies_round_trip() {
        for prerequisite in [None, Some(EntryId::NONE), Some(EntryId(u128::MAX))] {
            let append = Append { id: EntryId(7), prerequisite, data: "x".into() };
            let bytes = append.encode();
            assert_eq!(Append::decode(&bytes), Some((append, Conditions::default())));
            for cut in 0..bytes.len() {
                assert_ne!(
                    Append::decode(&bytes.slice(..cut)).map(|(a, _)| a.data),
                    Some("x".into()),
                    "cut at {cut}"
                );
            }
        }
        let nameless = Append { id: EntryId::NONE, prerequisite: None, data: Bytes::new() };
        assert_eq!(Append::decode(&nameless.encode()), None);
        assert_eq!(Append::decode(&Bytes::from_static(b"\x02...")), None);
        for result in [
            Ok(Appended { index: LogIndex(9), repeated: false }),
            Ok(Appended { index: LogIndex(9), repeated: true }),
            Err(AppendRefused::BadPrerequisite { last: EntryId(u128::MAX - 5) }),
            Err(AppendRefused::IdTaken { index: LogIndex(3) }),
            Err(AppendRefused::Fenced),
            Err(AppendRefused::Incoming),
            Err(AppendRefused::OverQuota),
            Err(AppendRefused::Unknown),
        ] {
            assert_eq!(decode_reply(&encode_reply(&result)).expect("decodes"), result);
        }
    }
}
