//! The safety invariants, checked at every applied entry and every response.
//!
//! The checker records the one sequence of entries that each group applies. That sequence is the order of a group's
//! operations, so linearizability needs no search: an operation must not be ordered before one that had completed
//! when it began.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use pontoon_node::{Committed, EntryId, GroupId, LogIndex, ProposeError, ReplicaId, Term};
use xxhash_rust::xxh3::xxh3_64;

use crate::world::{World, lock};

/// The number of a client's write, unique within a run. Commands and replies carry it as a prefix.
pub(crate) type WriteId = u64;

/// The upper half of an encoded write id, by which [`ids_in`] recognizes it.
const ID_TAG: u64 = 0xd1f3_9a5c << 32;

fn decode_id(encoded: u64) -> Option<WriteId> {
    (encoded >> 32 == ID_TAG >> 32).then_some(encoded ^ ID_TAG)
}

/// Returns the ids of the commands that start anywhere in `bytes`.
pub(crate) fn ids_in(bytes: &[u8]) -> impl Iterator<Item = WriteId> {
    bytes.windows(size_of::<WriteId>()).filter_map(|mut window| decode_id(window.get_u64_le()))
}

pub(crate) fn with_id(id: WriteId, body: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(size_of::<WriteId>() + body.len());
    bytes.put_u64_le(ID_TAG | id);
    bytes.put_slice(body);
    bytes.freeze()
}

/// Splits a command or a reply into the write id that prefixes it, and the application's bytes.
pub(crate) fn split_id(bytes: &Bytes) -> Option<(WriteId, Bytes)> {
    let mut body = bytes.clone();
    body.try_get_u64_le().ok().and_then(decode_id).map(|id| (id, body))
}

#[derive(Debug)]
pub(crate) struct Checker {
    world: Arc<World>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    groups: BTreeMap<GroupId, History>,
    /// All writes, indexed by their id.
    writes: Vec<Write>,
}

#[derive(Debug, Default)]
struct History {
    entries: BTreeMap<LogIndex, Entry>,
    digests: BTreeMap<LogIndex, u64>,
    /// The highest index that a completed write or read has observed.
    observed: LogIndex,
}

/// An applied entry, with hashes of its command and reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    term: Term,
    id: EntryId,
    command: Option<u64>,
    reply: u64,
}

#[derive(Debug)]
struct Write {
    group: GroupId,
    /// The hash of the proposed command.
    command: u64,
    /// The highest log index that a completed read or write had observed when this write began.
    after: LogIndex,
    applied_at: Option<LogIndex>,
    /// The error that told the client that the write was not executed.
    rejected: Option<ProposeError>,
}

type Verdict = Result<(), (&'static str, String)>;

impl Write {
    fn check_rejection(&self, id: WriteId) -> Verdict {
        match (&self.rejected, self.applied_at) {
            (Some(error), Some(index)) => Err((
                "a rejected write is not executed",
                format!("write {id} failed with \"{error}\", but is entry {index}"),
            )),
            _ => Ok(()),
        }
    }
}

impl Checker {
    pub(crate) fn new(world: Arc<World>) -> Arc<Self> {
        Arc::new(Self { world, state: Mutex::default() })
    }

    fn check(&self, group: GroupId, check: impl FnOnce(&mut History, &mut [Write]) -> Verdict) {
        let State { groups, writes } = &mut *lock(&self.state);
        if let Err((property, detail)) = check(groups.entry(group).or_default(), writes) {
            self.world.violate(property, format!("group {group}: {detail}"));
        }
    }

    /// Returns the highest log index that a completed read or write has observed. For linearizability, an
    /// operation that begins now must observe at least this index.
    pub(crate) fn observed(&self, group: GroupId) -> LogIndex {
        lock(&self.state).groups.get(&group).map_or(LogIndex::ZERO, |history| history.observed)
    }

    /// Returns the last index that any replica has applied.
    pub(crate) fn last_applied(&self, group: GroupId) -> LogIndex {
        let state = lock(&self.state);
        let last = state.groups.get(&group).and_then(|history| history.entries.last_key_value());
        last.map_or(LogIndex::ZERO, |(index, _)| *index)
    }

    /// Records the start of a write, and returns its id and the command to propose.
    pub(crate) fn begin_write(&self, group: GroupId, body: &[u8]) -> (WriteId, Bytes) {
        let after = self.observed(group);
        let writes = &mut lock(&self.state).writes;
        let id = writes.len() as WriteId;
        let command = with_id(id, body);
        writes.push(Write { group, command: xxh3_64(&command), after, applied_at: None, rejected: None });
        (id, command)
    }

    /// Returns whether any replica has applied the write.
    pub(crate) fn is_applied(&self, id: WriteId) -> bool {
        lock(&self.state).writes[id as usize].applied_at.is_some()
    }

    /// Checks the response to a write.
    pub(crate) fn end_write(&self, group: GroupId, id: WriteId, response: &Result<Bytes, ProposeError>) {
        self.check(group, |history, writes| {
            let write = &mut writes[id as usize];
            let reply = match response {
                Ok(reply) => reply,
                Err(ProposeError::TimedOut | ProposeError::Stopped { .. }) => return Ok(()),
                Err(error) => {
                    write.rejected = Some(error.clone());
                    return write.check_rejection(id);
                }
            };
            let Some(index) = write.applied_at else {
                return Err((
                    "an acknowledged write is applied",
                    format!("no replica has applied write {id}"),
                ));
            };
            if history.entries[&index].reply != xxh3_64(reply) {
                let other = split_id(reply).map(|(id, _)| id);
                return Err((
                    "a reply belongs to its proposal",
                    format!("write {id} got the reply of {other:?}"),
                ));
            }
            history.observed = history.observed.max(index);
            Ok(())
        });
    }

    /// Checks that a read, which saw the state at `index`, is linearizable. `after` is the highest index that
    /// a completed operation had observed when the read began.
    pub(crate) fn end_read(&self, group: GroupId, replica: ReplicaId, after: LogIndex, index: LogIndex) {
        self.check(group, |history, _| {
            if index < after {
                let detail =
                    format!("{replica} served a read at index {index} after a client had seen {after}");
                return Err(("linearizability", detail));
            }
            history.observed = history.observed.max(index);
            Ok(())
        });
    }

    /// Checks that a replica whose state was at index `previous` may apply `committed` with this `reply`. The
    /// loss of an acknowledged write is detected here, when a different entry is applied at its index.
    pub(crate) fn applied(
        &self,
        group: GroupId,
        replica: ReplicaId,
        previous: LogIndex,
        committed: &Committed,
        reply: &[u8],
    ) {
        self.check(group, |history, writes| {
            let Committed { index, term, id, ref command, .. } = *committed;
            if index != previous.next() {
                return Err((
                    "entries are applied in order",
                    format!("{replica} applied {index} after {previous}"),
                ));
            }
            let entry = Entry { term, id, command: command.as_deref().map(xxh3_64), reply: xxh3_64(reply) };
            let first = *history.entries.entry(index).or_insert(entry);
            if first != entry {
                let is_same_entry = Entry { reply: entry.reply, ..first } == entry;
                let property = if is_same_entry {
                    "replicas return the same replies"
                } else {
                    "replicas apply the same entries"
                };
                return Err((
                    property,
                    format!("entry {index} is {entry:?} on {replica}, but was {first:?}"),
                ));
            }
            let Some(command) = command else { return Ok(()) };
            let proposed = split_id(command).and_then(|(id, _)| Some((id, writes.get_mut(id as usize)?)));
            let Some((id, write)) =
                proposed.filter(|(_, w)| w.group == group && Some(w.command) == entry.command)
            else {
                return Err(("only proposed commands are applied", format!("entry {index} on {replica}")));
            };
            let applied_at = *write.applied_at.get_or_insert(index);
            if applied_at != index {
                return Err((
                    "at most once execution",
                    format!("write {id} is entry {applied_at} and {index}"),
                ));
            }
            if index <= write.after {
                let detail =
                    format!("write {id} is entry {index}, but began after a client had seen {}", write.after);
                return Err(("linearizability", detail));
            }
            write.check_rejection(id)
        });
    }

    /// Checks a replica's state at `index`, after a batch, a restart or a snapshot.
    pub(crate) fn state(&self, group: GroupId, replica: ReplicaId, index: LogIndex, digest: u64) {
        self.check(group, |history, _| {
            if *history.digests.entry(index).or_insert(digest) != digest {
                let detail = format!("the state of {replica} at index {index} differs from an earlier one");
                return Err(("replicas have the same state", detail));
            }
            Ok(())
        });
    }
}
