//! A keyspace's replicated state other than keys and leases: alarms, users, roles, and the progress of a restore or rewind.
//!
//! It is small and bounded, so all of it is kept in memory, and readers get an immutable copy. In the engine, each item
//! is a record of the table `control`:
//!
//! | key | value |
//! |---|---|
//! | slot, `a`, kind, store | one byte: 1 if the quota raised the alarm, 0 if a client did |
//! | slot, `e` | whether authentication is enabled, the auth revision, the secret for tokens |
//! | slot, `g` | the revision of the last access barrier (`access.rs`) |
//! | slot, `u`, name | `authpb.User` |
//! | slot, `r`, name | `authpb.Role` |
//! | slot, `i` | [`Load`] |
//! | slot, `o` | the last revision of a restored file that contained authors |
//! | slot, `b` | the id of the last raise of the revision |
//! | slot, `m` | [`MoveState`] |
//! | slot, `n` | the serial number of the last floor of a reused name that the keyspace has passed |
//! | slot, `t` | the amount that is added to the Raft term in responses |
//! | slot, `v` | [`RewindState`] |
//! | slot, `w`, number | a staged chunk of a rewind; these records are not kept in memory |

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use pontoon_proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType, alarm_request::AlarmAction};
use pontoon_proto::v1::{MoveState, RewindState};
use prost::Message as _;

use crate::access;
use crate::auth::{AuthChange, AuthRecord, AuthStore};
use crate::db::{Snapshot, Table};
use crate::error::{EtcdError, StoreError};
use crate::mvcc::keys;
use crate::mvcc::records::Revision;
use crate::ownership::{Load, Ownership, Records};

const KIND_ALARM: u8 = b'a';
const KIND_AUTH: u8 = b'e';
const KIND_USER: u8 = b'u';
const KIND_ROLE: u8 = b'r';
const KIND_RESTORE: u8 = b'i';
const KIND_RESTORED_AUTHORS: u8 = b'o';
const KIND_RAISED: u8 = b'b';
const KIND_MOVES: u8 = b'm';
const KIND_PASSED_FLOOR: u8 = b'n';
const KIND_TERM_BASE: u8 = b't';
const KIND_REWIND: u8 = b'v';
/// The kind of the staged chunks. It sorts last, so that [`Control::open`] does not read them.
const KIND_STAGED: u8 = b'w';

/// The most alarms that a keyspace can have. It exceeds the number of alarm types times the members of any real
/// cluster. All replicas must use the same value.
const ALARMS_MAX: usize = 64;

/// The alarm type under which fences are stored (`archive/fence.rs`).
pub(crate) const FENCE_ALARM: i32 = 1000;

const RESTORE_BYTES: usize = 8 + 8 + 4 + 8 + 8 + 8 + 1;

impl Load {
    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(RESTORE_BYTES);
        out.extend_from_slice(&self.pieces.to_le_bytes());
        out.extend_from_slice(&self.last.main.to_le_bytes());
        out.extend_from_slice(&self.last.sub.to_le_bytes());
        out.extend_from_slice(&self.revision.to_le_bytes());
        out.extend_from_slice(&self.compact_revision.to_le_bytes());
        out.extend_from_slice(&self.attempt.to_le_bytes());
        // Earlier releases cannot decode the `follows` bit, so it is set only if all stores of the cluster support it.
        out.push(u8::from(self.given_up) | u8::from(self.follows) << 1);
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (pieces, rest) = bytes.split_first_chunk()?;
        let (main, rest) = rest.split_first_chunk()?;
        let (sub, rest) = rest.split_first_chunk()?;
        let (revision, rest) = rest.split_first_chunk()?;
        let (compact_revision, rest) = rest.split_first_chunk()?;
        let (attempt, flags) = match rest {
            // The restore records of older releases have no attempt id.
            [] => ([0; 8], 0),
            rest => {
                let (attempt, rest) = rest.split_first_chunk()?;
                match rest {
                    [flags @ 0..=3] => (*attempt, *flags),
                    _ => return None,
                }
            }
        };
        Some(Self {
            pieces: u64::from_le_bytes(*pieces),
            last: Revision { main: i64::from_le_bytes(*main), sub: u32::from_le_bytes(*sub) },
            revision: i64::from_le_bytes(*revision),
            compact_revision: i64::from_le_bytes(*compact_revision),
            attempt: u64::from_le_bytes(attempt),
            given_up: flags & 1 != 0,
            follows: flags & 2 != 0,
        })
    }
}

/// The origin of an alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AlarmOrigin {
    /// A client raised the alarm, and a client has to deactivate it.
    ByClient,
    /// The keyspace exceeded its quota. The alarm clears automatically when the keyspace has shrunk.
    ByQuota,
}

/// A change to a stored alarm, user, role or restore record: its key without the keyspace's prefix, and its
/// new value, or `None` to remove it.
pub(crate) type Write = (Vec<u8>, Option<Vec<u8>>);

/// A keyspace's alarms, users, roles and restore progress as of one log entry.
#[derive(Clone, Debug, Default)]
pub(crate) struct Control {
    /// The active alarms and their origins, keyed by alarm type and store id.
    alarms: BTreeMap<(i32, u64), AlarmOrigin>,
    pub(crate) auth: AuthStore,
    access_revision: u64,
    restore: Option<Load>,
    restored_authors: i64,
    raised: u64,
    term_base: u64,
    passed_floor: u64,
    moves: MoveState,
    rewind: RewindState,
}

/// Returns the key of a rewind's staged chunk in the state with the key prefix `slot`.
pub(crate) fn staged_key(slot: u64, chunk: u64) -> Vec<u8> {
    [&keys::slot_prefix(slot)[..], &[KIND_STAGED], &chunk.to_be_bytes()].concat()
}

/// Reads the revision of the last access barrier of a log, which has no other record in this table.
pub(crate) fn stored_access_revision(reader: &Snapshot, slot: u64) -> Result<u64, StoreError> {
    Ok(Control::open(reader, slot)?.access_revision())
}

fn alarm_key((alarm, member): (i32, u64)) -> Vec<u8> {
    let mut key = vec![KIND_ALARM];
    key.extend_from_slice(&alarm.to_be_bytes());
    key.extend_from_slice(&member.to_be_bytes());
    key
}

fn auth_key(record: &AuthRecord) -> Vec<u8> {
    let (kind, name) = match record {
        AuthRecord::State => (KIND_AUTH, ""),
        AuthRecord::User(name) => (KIND_USER, name.as_str()),
        AuthRecord::Role(name) => (KIND_ROLE, name.as_str()),
    };
    let mut key = vec![kind];
    key.extend_from_slice(name.as_bytes());
    key
}

impl Control {
    /// The empty state, shared by all keyspaces without alarms or users.
    pub(crate) fn none() -> Arc<Self> {
        static NONE: LazyLock<Arc<Control>> = LazyLock::new(Arc::default);
        Arc::clone(&NONE)
    }

    /// Reads the control records of the state with the key prefix `slot`.
    pub(crate) fn open(reader: &Snapshot, slot: u64) -> Result<Arc<Self>, StoreError> {
        let mut control = Self::none();
        for item in reader.range(Table::Control, keys::slot_prefix(slot).to_vec()..staged_key(slot, 0)) {
            let (key, value) = item?;
            Arc::make_mut(&mut control).load(keys::after_slot(&key), &value)?;
        }
        Ok(control)
    }

    /// Whether there is no alarm, and no unfinished restore or rewind.
    pub(crate) fn is_idle(&self) -> bool {
        self.alarms.is_empty() && self.restore().is_none() && self.rewind.attempt == 0
    }

    /// Decodes one record into the state.
    pub(crate) fn load(&mut self, suffix: &[u8], value: &[u8]) -> Result<(), StoreError> {
        let damaged = || StoreError::damaged("control: a record of an unknown kind or length");
        let (&kind, name) = suffix.split_first().ok_or_else(damaged)?;
        let text = || std::str::from_utf8(name).map(str::to_owned).map_err(|_| damaged());
        match kind {
            KIND_ALARM => {
                let (alarm, member) = name.split_first_chunk().ok_or_else(damaged)?;
                let member = u64::from_be_bytes(member.try_into().map_err(|_| damaged())?);
                let raised = match value {
                    [0] => AlarmOrigin::ByClient,
                    [1] => AlarmOrigin::ByQuota,
                    _ => return Err(damaged()),
                };
                self.alarms.insert((i32::from_be_bytes(*alarm), member), raised);
            }
            KIND_AUTH if name.is_empty() => self.auth.load(&AuthRecord::State, value)?,
            access::RECORD if name.is_empty() => {
                self.access_revision = u64::from_le_bytes(value.try_into().map_err(|_| damaged())?);
            }
            KIND_USER => self.auth.load(&AuthRecord::User(text()?), value)?,
            KIND_ROLE => self.auth.load(&AuthRecord::Role(text()?), value)?,
            KIND_RESTORE if name.is_empty() => {
                self.restore = Some(Load::decode(value).ok_or_else(damaged)?);
            }
            KIND_RESTORED_AUTHORS if name.is_empty() => {
                self.restored_authors = i64::from_le_bytes(value.try_into().map_err(|_| damaged())?);
            }
            KIND_RAISED if name.is_empty() => {
                self.raised = u64::from_le_bytes(value.try_into().map_err(|_| damaged())?);
            }
            KIND_TERM_BASE if name.is_empty() => {
                self.term_base = u64::from_le_bytes(value.try_into().map_err(|_| damaged())?);
            }
            KIND_PASSED_FLOOR if name.is_empty() => {
                self.passed_floor = u64::from_le_bytes(value.try_into().map_err(|_| damaged())?);
            }
            KIND_MOVES if name.is_empty() => self.moves = MoveState::decode(value).map_err(|_| damaged())?,
            KIND_REWIND if name.is_empty() => {
                self.rewind = RewindState::decode(value).map_err(|_| damaged())?;
            }
            KIND_STAGED if name.len() == 8 => {}
            _ => return Err(damaged()),
        }
        Ok(())
    }

    /// The revision of the last access barrier; 0 if there was none.
    pub(crate) fn access_revision(&self) -> u64 {
        self.access_revision
    }

    pub(crate) fn set_access_revision(&mut self, revision: u64) -> Write {
        self.access_revision = revision;
        (vec![access::RECORD], Some(revision.to_le_bytes().to_vec()))
    }

    /// Whether an alarm of this type is active, whatever its origin.
    pub(crate) fn has_alarm(&self, alarm: AlarmType) -> bool {
        let kind = i32::from(alarm);
        self.alarms.range((kind, 0)..=(kind, u64::MAX)).next().is_some()
    }

    /// The ids of the fences that stop the keyspace, oldest first.
    pub(crate) fn fences(&self) -> impl DoubleEndedIterator<Item = u64> {
        self.alarms.range((FENCE_ALARM, 0)..=(FENCE_ALARM, u64::MAX)).map(|((_, id), _)| *id)
    }

    /// Whether the keyspace has a NOSPACE alarm that its quota raised. Such an alarm clears automatically.
    pub(crate) fn is_over_quota(&self) -> bool {
        let nospace = i32::from(AlarmType::Nospace);
        self.alarms.iter().any(|((kind, _), raised)| *kind == nospace && *raised == AlarmOrigin::ByQuota)
    }

    /// The alarms of one type, or all alarms if `kind` is `AlarmType::None`.
    pub(crate) fn alarms(&self, kind: i32) -> Vec<AlarmMember> {
        let all = kind == i32::from(AlarmType::None);
        let alarms = self.alarms.keys().filter(|(alarm, _)| all || *alarm == kind);
        alarms.map(|&(alarm, member_id)| AlarmMember { member_id, alarm }).collect()
    }

    /// The restore in progress, if any.
    pub(crate) fn restore(&self) -> Option<Load> {
        self.restore
    }

    /// The ownership state. `is_announced` says that the keyspace is blank, and that the registry announces a load.
    pub(crate) fn ownership(&self, is_announced: bool) -> Ownership {
        Ownership::new(self.restore, is_announced, self.fences().next().is_some(), self.moves)
    }

    /// The stored form of the ownership state.
    pub(crate) fn records(&self) -> Records {
        Records { load: self.restore, fences: self.fences().collect(), moves: self.moves }
    }

    /// Replaces the ownership state, and returns the records that differ.
    pub(crate) fn set_records(&mut self, records: Records) -> Vec<Write> {
        let (before, Records { load, fences, moves }, mut writes) = (self.records(), records, Vec::new());
        if before.load != load {
            writes.push((vec![KIND_RESTORE], load.map(|load| load.encode())));
        }
        if before.moves != moves {
            writes.push((vec![KIND_MOVES], Some(moves.encode_to_vec())));
        }
        (self.restore, self.moves) = (load, moves);
        for id in before.fences.difference(&fences) {
            self.alarms.remove(&(FENCE_ALARM, *id));
            writes.push((alarm_key((FENCE_ALARM, *id)), None));
        }
        for id in fences.difference(&before.fences) {
            self.alarms.insert((FENCE_ALARM, *id), AlarmOrigin::ByClient);
            writes.push((alarm_key((FENCE_ALARM, *id)), Some(vec![0])));
        }
        writes
    }

    /// The amount that is added to the Raft term in responses.
    pub(crate) fn term_base(&self) -> u64 {
        self.term_base
    }

    pub(crate) fn set_term_base(&mut self, term_base: u64) -> Write {
        self.term_base = term_base;
        (vec![KIND_TERM_BASE], Some(term_base.to_le_bytes().to_vec()))
    }

    /// The serial number of the last floor that the keyspace has passed; 0 if there was none.
    pub(crate) fn passed_floor(&self) -> u64 {
        self.passed_floor
    }

    pub(crate) fn set_passed_floor(&mut self, serial: u64) -> Write {
        self.passed_floor = serial;
        (vec![KIND_PASSED_FLOOR], Some(serial.to_le_bytes().to_vec()))
    }

    /// The last revision that was restored from a file with recorded authors (who made each write); 0 if there
    /// is none. Whoever supplied the file could have forged the authors up to this revision.
    pub(crate) fn restored_authors(&self) -> i64 {
        self.restored_authors
    }

    pub(crate) fn set_restored_authors(&mut self, revision: i64) -> Write {
        self.restored_authors = revision;
        (vec![KIND_RESTORED_AUTHORS], Some(revision.to_le_bytes().to_vec()))
    }

    /// The id of the last raise of the revision; 0 if there was none.
    pub(crate) fn raised(&self) -> u64 {
        self.raised
    }

    pub(crate) fn set_raised(&mut self, id: u64) -> Write {
        self.raised = id;
        (vec![KIND_RAISED], Some(id.to_le_bytes().to_vec()))
    }

    pub(crate) fn moves(&self) -> MoveState {
        self.moves
    }

    pub(crate) fn rewind(&self) -> &RewindState {
        &self.rewind
    }

    pub(crate) fn set_rewind(&mut self, rewind: RewindState) -> Write {
        self.rewind = rewind;
        (vec![KIND_REWIND], Some(self.rewind.encode_to_vec()))
    }

    /// Activates or deactivates an alarm, and returns the affected alarm as etcd does.
    pub(crate) fn change_alarm(
        &mut self,
        r: &AlarmRequest,
    ) -> Result<(Option<AlarmMember>, Vec<Write>), EtcdError> {
        let key = (r.alarm, r.member_id);
        let member = AlarmMember { member_id: r.member_id, alarm: r.alarm };
        match AlarmAction::try_from(r.action) {
            Ok(AlarmAction::Activate) => {
                if self.alarms.contains_key(&key) {
                    return Ok((Some(member), Vec::new()));
                }
                if self.alarms.len() >= ALARMS_MAX {
                    return Err(EtcdError::TooManyAlarms);
                }
                self.alarms.insert(key, AlarmOrigin::ByClient);
                Ok((Some(member), vec![(alarm_key(key), Some(vec![0]))]))
            }
            Ok(AlarmAction::Deactivate) => match self.alarms.remove(&key) {
                Some(_) => Ok((Some(member), vec![(alarm_key(key), None)])),
                None => Ok((None, Vec::new())),
            },
            _ => Ok((None, Vec::new())),
        }
    }

    /// Raises or clears the NOSPACE alarm for an exceeded quota, and returns the records to write.
    pub(crate) fn change_quota(&mut self, over: bool, member: u64) -> Vec<Write> {
        let nospace = i32::from(AlarmType::Nospace);
        if over {
            if self.has_alarm(AlarmType::Nospace) || self.alarms.len() >= ALARMS_MAX {
                return Vec::new();
            }
            self.alarms.insert((nospace, member), AlarmOrigin::ByQuota);
            return vec![(alarm_key((nospace, member)), Some(vec![1]))];
        }
        let gone = |(&(kind, member), raised): (&(i32, u64), &AlarmOrigin)| {
            (kind == nospace && *raised == AlarmOrigin::ByQuota).then_some((kind, member))
        };
        let gone: Vec<_> = self.alarms.iter().filter_map(gone).collect();
        gone.into_iter()
            .map(|key| {
                self.alarms.remove(&key);
                (alarm_key(key), None)
            })
            .collect()
    }

    /// Changes users or roles.
    pub(crate) fn change_auth(&mut self, change: &AuthChange) -> Result<Vec<Write>, EtcdError> {
        let touched = self.auth.change(change)?;
        Ok(touched.iter().map(|record| (auth_key(record), self.auth.encode(record))).collect())
    }
}

/// Returns all records of users and roles: their keys without the keyspace's prefix, and their values.
pub(crate) fn auth_records(auth: &AuthStore) -> Vec<(Vec<u8>, Vec<u8>)> {
    let users = auth.users().into_iter().map(AuthRecord::User);
    let roles = auth.roles().into_iter().map(AuthRecord::Role);
    let records = std::iter::once(AuthRecord::State).chain(users).chain(roles);
    records.filter_map(|record| Some((auth_key(&record), auth.encode(&record)?))).collect()
}

/// Whether a restore copies this record. Alarms are not copied, because they refer to the stores of the source.
pub(crate) fn is_restored(suffix: &[u8]) -> bool {
    matches!(suffix.first(), Some(&(KIND_AUTH | KIND_USER | KIND_ROLE)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(action: AlarmAction, alarm: AlarmType, member_id: u64) -> AlarmRequest {
        AlarmRequest { action: action.into(), member_id, alarm: alarm.into() }
    }

    #[test]
    fn alarms_are_raised_once_and_can_be_disarmed() {
        let mut control = Control::default();
        let raise = request(AlarmAction::Activate, AlarmType::Nospace, 7);
        let member = Some(AlarmMember { member_id: 7, alarm: AlarmType::Nospace.into() });
        let (raised, writes) = control.change_alarm(&raise).unwrap();
        assert_eq!((raised, writes.len()), (member, 1));
        assert_eq!(control.change_alarm(&raise).unwrap(), (member, vec![]));
        assert!(control.has_alarm(AlarmType::Nospace) && !control.has_alarm(AlarmType::Corrupt));
        assert_eq!(control.alarms(0).len(), 1);
        assert_eq!(control.alarms(AlarmType::Corrupt.into()), []);
        // A client's alarm does not clear automatically.
        assert_eq!(control.change_quota(true, 8), vec![]);
        assert!(!control.is_over_quota());
        assert_eq!(control.change_quota(false, 8), vec![]);
        let lower = request(AlarmAction::Deactivate, AlarmType::Nospace, 7);
        let (lowered, writes) = control.change_alarm(&lower).unwrap();
        assert_eq!((lowered, writes), (member, vec![(alarm_key((1, 7)), None)]));
        assert_eq!(control.change_alarm(&lower).unwrap(), (None, vec![]));
    }

    #[test]
    fn the_quota_alarm_clears_automatically() {
        let mut control = Control::default();
        let writes = control.change_quota(true, 8);
        assert_eq!(writes, vec![(alarm_key((1, 8)), Some(vec![1]))]);
        assert!(control.is_over_quota());
        let mut again = Control::default();
        again.load(&writes[0].0, &[1]).unwrap();
        assert!(again.is_over_quota());
        assert_eq!(control.change_quota(false, 9), vec![(alarm_key((1, 8)), None)]);
        assert!(!control.has_alarm(AlarmType::Nospace));
    }

    #[test]
    fn alarms_are_bounded() {
        let mut control = Control::default();
        for member in 0..ALARMS_MAX as u64 {
            control.change_alarm(&request(AlarmAction::Activate, AlarmType::Corrupt, member)).unwrap();
        }
        let more = request(AlarmAction::Activate, AlarmType::Corrupt, 99);
        assert_eq!(control.change_alarm(&more), Err(EtcdError::TooManyAlarms));
    }

    #[test]
    fn damaged_records_are_rejected() {
        let mut control = Control::default();
        let last = Revision { main: 4, sub: 5 };
        let restore = Load {
            pieces: 3,
            last,
            revision: 9,
            compact_revision: -1,
            attempt: 7,
            given_up: true,
            follows: true,
        };
        let (key, value) =
            control.set_records(Records { load: Some(restore), ..Records::default() }).remove(0);
        let value = value.unwrap();
        let mut again = Control::default();
        again.load(&key, &value).unwrap();
        assert_eq!(again.restore(), Some(restore));
        // The record still loads in the format of older releases, which has no attempt id.
        again.load(&key, &value[..36]).unwrap();
        assert_eq!(again.restore(), Some(Load { attempt: 0, given_up: false, follows: false, ..restore }));
        for length in (0..value.len()).filter(|length| *length != 36) {
            assert!(again.load(&key, &value[..length]).is_err(), "{length} bytes");
        }
        for (key, value) in [
            (&b""[..], &b""[..]),
            (b"x", b""),
            (b"a1", b"\x01"),
            (b"i", b"short"),
            (b"e", b""),
            (b"u\xff", b""),
        ] {
            assert!(control.load(key, value).is_err(), "{key:?}");
        }
    }
}
