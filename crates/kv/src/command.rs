//! The encoding of commands in the Raft log and of their replies: a format byte, a kind byte, then etcd's request
//! message. The entry id is in the log entry, not in the command.
//!
//! A replica stops at a command that it cannot decode, so the services must propose none. It ignores unknown protobuf fields, and
//! rejects the command or does nothing for an unknown enum value, because clients choose those. A change of behaviour therefore
//! needs a new kind or step byte, behind the cluster version.

mod deletions;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use pontoon_proto::etcdserverpb::{
    AlarmRequest, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    TxnRequest,
};
use pontoon_proto::v1::{HandOverRequest, RewindStep};
use prost::Message;

pub(crate) use self::deletions::Deletions;
use crate::auth::{AuthChange, Caller};
use crate::db::{put_varint, take_varint};
use crate::error::EtcdError;
use crate::nesting;

/// The first byte of every command and reply. Any other value comes from a later release.
pub(crate) const FORMAT: u8 = 1;

const KIND_PUT: u8 = 1;
const KIND_DELETE_RANGE: u8 = 2;
const KIND_TXN: u8 = 3;
const KIND_COMPACT: u8 = 4;
const KIND_LEASE_GRANT: u8 = 5;
const KIND_LEASE_REVOKE: u8 = 6;
const KIND_LEASE_EXPIRE: u8 = 7;
/// A wrapper: an idempotency key, followed by a complete command; see `idempotency_key.rs`.
pub(crate) const KIND_IDEMPOTENT: u8 = 8;
/// A wrapper: the auth revision and the name of the authenticated user, followed by a complete command.
const KIND_OF_USER: u8 = 9;
const KIND_ALARM: u8 = 10;
const KIND_QUOTA: u8 = 11;
const KIND_AUTO_COMPACT: u8 = 12;
const KIND_AUTH: u8 = 13;
const KIND_RESTORE: u8 = 14;
/// See `leases/note.rs`.
pub(crate) const KIND_LEASE_NOTE: u8 = 15;
/// A wrapper: the writer's identity and time (`mvcc/author.rs`) with a length prefix, followed by a complete
/// command, which may itself be wrapped in [`KIND_OF_USER`].
const KIND_AUTHORED: u8 = 20;

/// The first byte of [`RestoreStep::Rewind`].
const STEP_REWIND: u8 = 7;
/// The first byte of [`RestoreStep::HandOver`].
const STEP_HAND_OVER: u8 = 9;
/// The first byte of [`RestoreStep::Fence`].
const STEP_FENCE: u8 = 10;
/// The first byte of [`RestoreStep::RaiseTerm`].
const STEP_RAISE_TERM: u8 = 11;
/// The first byte of [`RestoreStep::Raise`] with the id 0, which earlier releases would ignore.
const STEP_RECOVERY_RAISE: u8 = 12;
/// The first byte of [`RestoreStep::PassFloor`].
const STEP_PASS_FLOOR: u8 = 40;

/// The number of revisions that a keyspace skips when a recovery from quorum loss may have lost writes. The lost stores cannot
/// have been that far ahead of a surviving replica.
pub const RECOVERY_RAISE: u64 = 1_000_000_000;

/// Returns the command that follows such a keyspace's forced configuration. Needs the cluster version 0.4.
#[must_use]
pub fn recovery_raise() -> Bytes {
    Command::Restore(RestoreStep::Raise { id: 0, by: RECOVERY_RAISE }).encode()
}

const REPLY_OK: u8 = 0;
const REPLY_ERROR: u8 = 1;

/// A change to a keyspace.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Writes one key.
    Put(PutRequest),
    /// Deletes a key or a range.
    DeleteRange(DeleteRangeRequest),
    /// Evaluates comparisons, then executes one of two lists of operations.
    Txn(TxnRequest),
    /// Compacts the history before a revision.
    Compact(CompactionRequest),
    /// Creates a lease. The proposer has already chosen its id.
    LeaseGrant(LeaseGrantRequest),
    /// Revokes a lease and deletes its keys.
    LeaseRevoke(LeaseRevokeRequest),
    /// Revokes a lease that has expired by the leader's clock. Has no effect if it is committed in another term.
    LeaseExpire {
        /// The lease's id.
        id: i64,
        /// The term of the leader that saw the expiry.
        term: u64,
    },
    /// Activates or deactivates an alarm.
    Alarm(AlarmRequest),
    /// A store has found the keyspace over its quota, or the leader has found it below the quota again.
    Quota {
        /// Whether the keyspace is over its quota.
        over: bool,
        /// The id of the store that proposed this command.
        member: u64,
    },
    /// An automatic compaction. Has no effect if the revision is already compacted.
    AutoCompact {
        /// The revision to compact to.
        revision: i64,
    },
    /// Changes users or roles.
    Auth(AuthChange),
    /// Restores a saved keyspace into a new one, or recovers a live one.
    Restore(RestoreStep),
}

fn encode(kind: u8, message: &impl Message) -> Bytes {
    let mut out = BytesMut::with_capacity(2 + message.encoded_len());
    out.put_u8(FORMAT);
    out.put_u8(kind);
    message.encode_raw(&mut out);
    out.freeze()
}

impl Command {
    /// Encodes a put without taking ownership of the request.
    #[must_use]
    pub fn encode_put(request: &PutRequest) -> Bytes {
        encode(KIND_PUT, request)
    }

    /// Encodes the command for the Raft log.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Put(r) => encode(KIND_PUT, r),
            Self::DeleteRange(r) => encode(KIND_DELETE_RANGE, r),
            Self::Txn(r) => encode(KIND_TXN, r),
            Self::Compact(r) => encode(KIND_COMPACT, r),
            Self::LeaseGrant(r) => encode(KIND_LEASE_GRANT, r),
            Self::LeaseRevoke(r) => encode(KIND_LEASE_REVOKE, r),
            Self::LeaseExpire { id, term } => {
                let mut out = BytesMut::with_capacity(2 + 16);
                out.put_slice(&[FORMAT, KIND_LEASE_EXPIRE]);
                out.put_i64_le(*id);
                out.put_u64_le(*term);
                out.freeze()
            }
            Self::Alarm(r) => encode(KIND_ALARM, r),
            Self::Quota { over, member } => {
                let mut out = BytesMut::with_capacity(2 + 9);
                out.put_slice(&[FORMAT, KIND_QUOTA, u8::from(*over)]);
                out.put_u64_le(*member);
                out.freeze()
            }
            Self::AutoCompact { revision } => {
                let mut out = BytesMut::with_capacity(2 + 8);
                out.put_slice(&[FORMAT, KIND_AUTO_COMPACT]);
                out.put_i64_le(*revision);
                out.freeze()
            }
            Self::Auth(change) => {
                let mut out = BytesMut::from(&[FORMAT, KIND_AUTH][..]);
                change.encode(&mut out);
                out.freeze()
            }
            Self::Restore(step) => {
                let mut out = BytesMut::from(&[FORMAT, KIND_RESTORE][..]);
                step.encode(&mut out);
                out.freeze()
            }
        }
    }

    /// Decodes a command. Keys and values are slices of `bytes`.
    pub(crate) fn decode(bytes: &Bytes) -> Result<Self, EtcdError> {
        let (&[FORMAT, kind], _) = bytes.split_first_chunk::<2>().ok_or(EtcdError::UnknownCommand)? else {
            return Err(EtcdError::UnknownCommand);
        };
        let mut body = bytes.slice(2..);
        let command = match kind {
            KIND_PUT => PutRequest::decode(body).map(Self::Put),
            KIND_DELETE_RANGE => DeleteRangeRequest::decode(body).map(Self::DeleteRange),
            KIND_TXN => {
                return nesting::decode_request(body).map(Self::Txn).map_err(|_| EtcdError::UnknownCommand);
            }
            KIND_COMPACT => CompactionRequest::decode(body).map(Self::Compact),
            KIND_LEASE_GRANT => LeaseGrantRequest::decode(body).map(Self::LeaseGrant),
            KIND_LEASE_REVOKE => LeaseRevokeRequest::decode(body).map(Self::LeaseRevoke),
            KIND_LEASE_EXPIRE if body.len() == 16 => {
                Ok(Self::LeaseExpire { id: body.get_i64_le(), term: body.get_u64_le() })
            }
            KIND_ALARM => AlarmRequest::decode(body).map(Self::Alarm),
            KIND_QUOTA if body.len() == 9 => {
                Ok(Self::Quota { over: body.get_u8() == 1, member: body.get_u64_le() })
            }
            KIND_AUTO_COMPACT if body.len() == 8 => Ok(Self::AutoCompact { revision: body.get_i64_le() }),
            KIND_AUTH => return AuthChange::decode(body).map(Self::Auth),
            KIND_RESTORE => return RestoreStep::decode(body).map(Self::Restore),
            _ => return Err(EtcdError::UnknownCommand),
        };
        command.map_err(|_| EtcdError::UnknownCommand)
    }
}

/// One step of restoring a saved keyspace into a new one, or of recovering a live one. Each step is one Raft log entry.
#[derive(Clone, Debug, PartialEq)]
pub enum RestoreStep {
    /// The first step. Only a keyspace that has never been written to accepts it.
    Begin {
        /// The keyspace's revision after the restore.
        revision: i64,
        /// The keyspace's compacted revision after the restore, or -1 if the saved keyspace was never compacted.
        compact_revision: i64,
        /// A random id that distinguishes this restore attempt from concurrent ones.
        attempt: u64,
    },
    /// A chunk of the saved keyspace's records.
    Piece {
        /// The chunk's sequence number, from 0. Repeating a chunk that is already applied has no effect.
        number: u64,
        /// Complete records in the snapshot format of `mvcc/frames.rs`.
        frames: Bytes,
    },
    /// The last step, which makes the keyspace available.
    End {
        /// The total number of chunks that the restore has sent.
        pieces: u64,
    },
    /// Aborts an abandoned restore. All later steps are rejected.
    GiveUp {
        /// The id of the restore attempt to abort.
        attempt: u64,
        /// The number of applied chunks that the caller last observed. If the restore has applied more since,
        /// it is not aborted.
        pieces: u64,
    },
    /// Ends the chunks, and lets the keyspace take [`Self::Follow`].
    GoOn {
        /// The total number of chunks.
        pieces: u64,
    },
    /// Data for an incoming keyspace, as an encoded `pontoon.v1.FollowRequest`.
    Follow(Bytes),
    /// A step of a live keyspace's rewind (`mvcc/rewind.rs`). Needs the cluster version 0.3.
    Rewind(RewindStep),
    /// Raises a live keyspace's revision above those that another cluster has used, and compacts to it. Needs the cluster
    /// version 0.3.
    Raise {
        /// The step has no effect unless this exceeds the id of the keyspace's last raise. The id 0 is that of a recovery
        /// from quorum loss, which always takes effect and needs the cluster version 0.4.
        id: u64,
        /// The number of revisions to skip.
        by: u64,
    },
    /// A step of a live keyspace's move to another cluster (`ownership.rs`). Needs the cluster version 0.3.
    HandOver(HandOverRequest),
    /// Sets or lifts a standby's fence, in any ownership state. Needs the cluster version 0.4.
    Fence {
        /// The fence's id.
        id: u64,
        /// Whether the fence is set.
        is_set: bool,
    },
    /// Raises the amount that is added to the Raft term in responses to at least this. Needs the cluster version 0.4.
    RaiseTerm(u64),
    /// Passes the position of earlier keyspaces with this keyspace's names, once for each floor. Needs the cluster version 0.5.
    PassFloor {
        /// The floor's serial number.
        serial: u64,
        /// The keyspace is raised and compacted to at least this revision; 0 leaves the revisions as they are.
        revision: i64,
        /// As for [`Self::RaiseTerm`].
        term_base: u64,
    },
}

impl RestoreStep {
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Begin { revision, compact_revision, attempt } => {
                out.put_u8(1);
                out.put_i64_le(*revision);
                out.put_i64_le(*compact_revision);
                out.put_u64_le(*attempt);
            }
            Self::Piece { number, frames } => {
                out.put_u8(2);
                out.put_u64_le(*number);
                out.put_slice(frames);
            }
            Self::End { pieces } => {
                out.put_u8(3);
                out.put_u64_le(*pieces);
            }
            Self::GiveUp { attempt, pieces } => {
                out.put_u8(4);
                out.put_u64_le(*attempt);
                out.put_u64_le(*pieces);
            }
            Self::GoOn { pieces } => {
                out.put_u8(5);
                out.put_u64_le(*pieces);
            }
            Self::Follow(changes) => {
                out.put_u8(6);
                out.put_slice(changes);
            }
            Self::Rewind(step) => {
                out.put_u8(STEP_REWIND);
                step.encode_raw(out);
            }
            Self::Raise { id: 0, by } => {
                out.put_u8(STEP_RECOVERY_RAISE);
                out.put_u64_le(*by);
            }
            Self::Raise { id, by } => {
                out.put_u8(8);
                out.put_u64_le(*id);
                out.put_u64_le(*by);
            }
            Self::HandOver(step) => {
                out.put_u8(STEP_HAND_OVER);
                step.encode_raw(out);
            }
            Self::Fence { id, is_set } => {
                out.put_u8(STEP_FENCE);
                out.put_u64_le(*id);
                out.put_u8(u8::from(*is_set));
            }
            Self::PassFloor { serial, revision, term_base } => {
                out.put_u8(STEP_PASS_FLOOR);
                out.put_u64_le(*serial);
                out.put_i64_le(*revision);
                out.put_u64_le(*term_base);
            }
            Self::RaiseTerm(base) => {
                out.put_u8(STEP_RAISE_TERM);
                out.put_u64_le(*base);
            }
        }
    }

    pub(crate) fn decode(mut bytes: Bytes) -> Result<Self, EtcdError> {
        if bytes.first() == Some(&6) {
            return Ok(Self::Follow(bytes.slice(1..)));
        }
        if bytes.first() == Some(&STEP_REWIND) {
            return RewindStep::decode(bytes.slice(1..))
                .map(Self::Rewind)
                .map_err(|_| EtcdError::UnknownCommand);
        }
        if bytes.len() < 9 {
            return Err(EtcdError::UnknownCommand);
        }
        match bytes.get_u8() {
            // A `Begin` step has 24 bytes, or 16 if an older release wrote it without the attempt id.
            1 if matches!(bytes.len(), 16 | 24) => {
                let (revision, compact_revision) = (bytes.get_i64_le(), bytes.get_i64_le());
                let attempt = if bytes.is_empty() { 0 } else { bytes.get_u64_le() };
                Ok(Self::Begin { revision, compact_revision, attempt })
            }
            2 => Ok(Self::Piece { number: bytes.get_u64_le(), frames: bytes }),
            3 if bytes.len() == 8 => Ok(Self::End { pieces: bytes.get_u64_le() }),
            4 if bytes.len() == 16 => {
                Ok(Self::GiveUp { attempt: bytes.get_u64_le(), pieces: bytes.get_u64_le() })
            }
            5 if bytes.len() == 8 => Ok(Self::GoOn { pieces: bytes.get_u64_le() }),
            STEP_HAND_OVER => {
                HandOverRequest::decode(bytes).map(Self::HandOver).map_err(|_| EtcdError::UnknownCommand)
            }
            STEP_FENCE if bytes.len() == 9 => {
                Ok(Self::Fence { id: bytes.get_u64_le(), is_set: bytes.get_u8() == 1 })
            }
            STEP_RAISE_TERM if bytes.len() == 8 => Ok(Self::RaiseTerm(bytes.get_u64_le())),
            STEP_PASS_FLOOR if bytes.len() == 24 => Ok(Self::PassFloor {
                serial: bytes.get_u64_le(),
                revision: bytes.get_i64_le(),
                term_base: bytes.get_u64_le(),
            }),
            STEP_RECOVERY_RAISE if bytes.len() == 8 => Ok(Self::Raise { id: 0, by: bytes.get_u64_le() }),
            8 if bytes.len() == 16 => Ok(Self::Raise { id: bytes.get_u64_le(), by: bytes.get_u64_le() }),
            _ => Err(EtcdError::UnknownCommand),
        }
    }
}

/// Prepends the authenticated user to a command. An anonymous caller's command is returned unchanged.
pub(crate) fn of_caller(caller: &Caller, command: Bytes) -> Bytes {
    let Caller::User { name, revision } = caller else { return command };
    let mut out = BytesMut::with_capacity(2 + 10 + name.len() + command.len());
    out.put_slice(&[FORMAT, KIND_OF_USER]);
    out.put_u64_le(*revision);
    // The length always fits in 16 bits, because user names are limited to far less than 64 KiB.
    out.put_u16_le(u16::try_from(name.len()).unwrap_or(u16::MAX));
    out.put_slice(name.as_bytes());
    out.put_slice(&command);
    out.freeze()
}

/// Splits a command into its authenticated user, if [`of_caller`] prepended one, and the command itself.
fn split_caller(command: &Bytes) -> Result<(Caller, Bytes), EtcdError> {
    let [FORMAT, KIND_OF_USER, rest @ ..] = &command[..] else {
        return Ok((Caller::Anonymous, command.clone()));
    };
    let caller = || {
        let (revision, rest) = rest.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let name = rest.get(..usize::from(u16::from_le_bytes(*length)))?;
        let name = std::str::from_utf8(name).ok()?;
        Some((name, u64::from_le_bytes(*revision)))
    };
    let (name, revision) = caller().ok_or(EtcdError::UnknownCommand)?;
    let caller = Caller::User { name: name.into(), revision };
    Ok((caller, command.slice(2 + 10 + name.len()..)))
}

/// Prepends the encoded identity and time of a write (its author) to a command.
pub(crate) fn with_author(author: &[u8], command: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(4 + author.len() + command.len());
    out.extend_from_slice(&[FORMAT, KIND_AUTHORED]);
    put_varint(&mut out, author.len() as u64);
    out.extend_from_slice(author);
    out.extend_from_slice(command);
    out.into()
}

/// Decodes a log entry's command, whose idempotency key is already stripped. Returns the writer's recorded
/// identity and time (empty if there is none), the authenticated user, and the command itself.
pub(crate) fn decode_wrapped(command: &Bytes) -> Result<(Bytes, Caller, Command), EtcdError> {
    let (author, (caller, command)) = match &command[..] {
        [FORMAT, KIND_AUTHORED, rest @ ..] => {
            let mut rest = rest;
            let len = take_varint(&mut rest).and_then(|len| usize::try_from(len).ok());
            let (author, inner) =
                len.and_then(|len| rest.split_at_checked(len)).ok_or(EtcdError::UnknownCommand)?;
            (command.slice_ref(author), split_caller(&command.slice_ref(inner))?)
        }
        _ => (Bytes::new(), split_caller(command)?),
    };
    Ok((author, caller, Command::decode(&command)?))
}

/// Appends a reply to `buffer` and splits it off.
pub(crate) fn encode_reply(buffer: &mut BytesMut, result: &Result<impl Message, EtcdError>) -> Bytes {
    match result {
        Ok(message) => {
            buffer.reserve(2 + message.encoded_len());
            buffer.put_u8(FORMAT);
            buffer.put_u8(REPLY_OK);
            message.encode_raw(buffer);
        }
        Err(e) => {
            buffer.put_u8(FORMAT);
            buffer.put_u8(REPLY_ERROR);
            buffer.put_u8(e.number());
        }
    }
    buffer.split().freeze()
}

/// Decodes a reply into the response or the request's error. Only `revision` is set in the response's header.
///
/// # Errors
/// The outer error: the bytes are not a reply in this format.
pub fn decode_reply<M: Message + Default>(mut reply: Bytes) -> Result<Result<M, EtcdError>, BadReply> {
    match *reply {
        [FORMAT, REPLY_OK, ..] => {
            let body = reply.split_off(2);
            M::decode(body).map(Ok).map_err(|_| BadReply)
        }
        [FORMAT, REPLY_ERROR, number] => EtcdError::from_number(number).map(Err).ok_or(BadReply),
        _ => Err(BadReply),
    }
}

/// A reply that cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the state machine's reply does not decode; the command was executed")]
pub struct BadReply;

#[cfg(test)]
mod tests {
    use pontoon_proto::etcdserverpb::{PutResponse, ResponseHeader};

    use super::*;

    #[test]
    fn commands_and_replies_round_trip() {
        let put = Command::Put(PutRequest { key: "k".into(), value: "v".into(), ..Default::default() });
        assert_eq!(Command::decode(&put.encode()), Ok(put));
        let compact = Command::Compact(CompactionRequest { revision: 7, physical: true });
        assert_eq!(Command::decode(&compact.encode()), Ok(compact));
        let expire = Command::LeaseExpire { id: -7, term: 3 };
        assert_eq!(Command::decode(&expire.encode()), Ok(expire));
        let secret = [7; crate::auth::SECRET_BYTES];
        for command in [
            Command::Alarm(AlarmRequest { action: 1, member_id: 7, alarm: 1 }),
            Command::Quota { over: true, member: 9 },
            Command::AutoCompact { revision: 5 },
            Command::Auth(AuthChange::Enable { secret }),
            Command::Auth(AuthChange::Disable),
            Command::Restore(RestoreStep::Begin { revision: 9, compact_revision: -1, attempt: 7 }),
            Command::Restore(RestoreStep::Piece { number: 1, frames: "frames".into() }),
            Command::Restore(RestoreStep::End { pieces: 2 }),
            Command::Restore(RestoreStep::GiveUp { attempt: 7, pieces: 1 }),
            Command::Restore(RestoreStep::GoOn { pieces: 2 }),
            Command::Restore(RestoreStep::Follow("changes".into())),
            Command::Restore(RestoreStep::Rewind(RewindStep { attempt: 7, ..Default::default() })),
            Command::Restore(RestoreStep::Raise { id: 7, by: 9 }),
            Command::Restore(RestoreStep::Fence { id: 7, is_set: true }),
            Command::Restore(RestoreStep::RaiseTerm(7)),
            Command::Restore(RestoreStep::PassFloor { serial: 7, revision: 8, term_base: 9 }),
            Command::Restore(RestoreStep::Raise { id: 0, by: 9 }),
            Command::Restore(RestoreStep::HandOver(HandOverRequest { id: 1 << 63, ..Default::default() })),
        ] {
            assert_eq!(Command::decode(&command.encode()), Ok(command));
        }
        for bad in [
            &b""[..],
            &[1],
            &[2, 1],
            &[1, 99],
            &[1, 1, 255],
            &[1, 7],
            &[1, 7, 0],
            &[1, 13],
            &[1, 13, 1],
            &[1, 14, 9],
        ] {
            assert_eq!(Command::decode(&Bytes::copy_from_slice(bad)), Err(EtcdError::UnknownCommand));
        }

        let mut buffer = BytesMut::new();
        let header = Some(ResponseHeader { revision: 9, ..Default::default() });
        let ok = PutResponse { header, prev_kv: None };
        let reply = encode_reply(&mut buffer, &Ok(ok.clone()));
        assert_eq!(decode_reply::<PutResponse>(reply), Ok(Ok(ok)));
        let reply = encode_reply(&mut buffer, &Err::<PutResponse, _>(EtcdError::Compacted));
        assert_eq!(decode_reply::<PutResponse>(reply), Ok(Err(EtcdError::Compacted)));
        assert_eq!(decode_reply::<PutResponse>(Bytes::new()), Err(BadReply));
    }

    #[test]
    fn the_caller_round_trips_with_a_command() {
        let command = Command::Compact(CompactionRequest { revision: 7, physical: true }).encode();
        let user = Caller::User { name: "alice".into(), revision: 5 };
        let stamped = of_caller(&user, command.clone());
        assert_eq!(split_caller(&stamped), Ok((user, command.clone())));
        assert_eq!(of_caller(&Caller::Anonymous, command.clone()), command);
        assert_eq!(split_caller(&command), Ok((Caller::Anonymous, command.clone())));
        for length in 2..17 {
            assert!(split_caller(&stamped.slice(..length)).is_err(), "{length}");
        }
    }

    #[test]
    fn error_numbers_are_unique() {
        for n in 0..=255 {
            if let Some(e) = EtcdError::from_number(n) {
                assert_eq!(e.number(), n);
            }
        }
        assert_eq!(EtcdError::from_number(17), Some(EtcdError::LeaseTtlTooLarge));
    }
}
