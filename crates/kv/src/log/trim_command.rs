//! The commands that trim a log, and their reply. They need the cluster version 0.4.

use bytes::Bytes;
use pontoon_raft_core::types::EntryId;
use prost::Message;

const TRIM: u8 = b'T';
const REMEMBER: u8 = b'R';

/// The largest snapshot of a log, in bytes.
pub const SNAPSHOT_BYTES_MAX: u64 = 1 << 30;
/// The number of most recently trimmed entries whose ids a log remembers. All replicas must use the same value.
pub const REMEMBERED_IDS: usize = 1 << 16;
/// The most ids in one [`Remember`] command.
pub(crate) const IDS_PER_COMMAND: usize = 1 << 14;
/// The length of an id with its fingerprint.
pub const ID_RECORD_BYTES: usize = 16 + 8;

/// Removes the entries up to an index, or uploads a chunk of the snapshot that will replace them.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Trim {
    /// The last index to remove.
    #[prost(uint64, tag = "1")]
    pub through: u64,
    /// The snapshot, or its next chunk. It must end within [`SNAPSHOT_BYTES_MAX`].
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub snapshot: Option<Bytes>,
    /// The id of an upload in several chunks, or 0.
    #[prost(fixed64, tag = "3")]
    pub upload: u64,
    /// The chunk's offset in the snapshot.
    #[prost(uint64, tag = "4")]
    pub offset: u64,
    /// Whether more chunks follow, so that the log is not trimmed yet.
    #[prost(bool, tag = "5")]
    pub more: bool,
}

/// Gives a log without entries the ids of entries that were trimmed before it was backed up.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Remember {
    /// The id that the log's last entry must have.
    #[prost(bytes = "bytes", tag = "1")]
    pub prerequisite: Bytes,
    /// Records of [`ID_RECORD_BYTES`], oldest first.
    #[prost(bytes = "bytes", tag = "2")]
    pub ids: Bytes,
}

pub(super) fn encode(kind: u8, command: &impl Message) -> Bytes {
    let mut out = Vec::with_capacity(1 + command.encoded_len());
    out.push(kind);
    command.encode(&mut out).expect("a Vec grows");
    out.into()
}

pub(super) fn decode<M: Message + Default>(kind: u8, command: &Bytes) -> Option<M> {
    (command.first() == Some(&kind)).then(|| M::decode(command.slice(1..)).ok())?
}

impl Trim {
    /// Encodes the command for the log's Raft group.
    #[must_use]
    pub fn command(&self) -> Bytes {
        encode(TRIM, self)
    }

    pub(super) fn of(command: &Bytes) -> Option<Self> {
        decode(TRIM, command)
    }

    /// Whether `command` completes a trim, and so frees space.
    pub(super) fn frees_space(command: &Bytes) -> bool {
        Self::of(command).is_some_and(|trim| !trim.more)
    }
}

impl Remember {
    /// Encodes the command for the log's Raft group. Returns `None` if a length is wrong or an id is zero.
    #[must_use]
    pub fn command(&self) -> Option<Bytes> {
        self.is_valid().then(|| encode(REMEMBER, self))
    }

    pub(super) fn of(command: &Bytes) -> Option<Self> {
        decode(REMEMBER, command).filter(Self::is_valid)
    }

    fn is_valid(&self) -> bool {
        self.prerequisite.len() == 16
            && self.ids.len().is_multiple_of(ID_RECORD_BYTES)
            && (1..=IDS_PER_COMMAND).contains(&(self.ids.len() / ID_RECORD_BYTES))
            && self.records().all(|(id, _)| id != EntryId::NONE)
    }

    /// The ids with their fingerprints.
    pub(super) fn records(&self) -> impl Iterator<Item = (EntryId, &[u8])> {
        let records =
            self.ids.as_chunks::<ID_RECORD_BYTES>().0.iter().filter_map(|it| it.split_first_chunk());
        records.map(|(id, fingerprint)| (EntryId(u128::from_be_bytes(*id)), fingerprint))
    }
}

/// The result of any command but an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum TrimOutcome {
    /// The command has taken effect, now or earlier.
    Done = 0,
    /// The index is beyond the last entry, or no entry precedes the snapshot.
    NoSuchEntry = 1,
    /// The log is trimmed further, or has another snapshot at that entry.
    TooLate = 2,
    /// The chunk does not continue the current upload.
    Interrupted = 3,
    /// The log has entries, the prerequisite does not hold, or the step does not continue the log's load.
    Occupied = 4,
    /// The log is fenced, or is being loaded.
    NotServed = 60,
    /// An entry that is lost may have had the index.
    Lost = 61,
    /// A step of a load is malformed.
    Invalid = 62,
}

/// The reply to any command but an append, with the log's state after it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct TrimReply {
    /// The result.
    #[prost(enumeration = "TrimOutcome", tag = "1")]
    pub outcome: i32,
    /// The index of the last trimmed entry.
    #[prost(uint64, tag = "2")]
    pub trimmed: u64,
    /// The id of the last trimmed entry.
    #[prost(bytes = "bytes", tag = "3")]
    pub trimmed_id: Bytes,
    /// The number of entries that the command removed.
    #[prost(uint64, tag = "4")]
    pub removed: u64,
    /// The size of the snapshot, if there is one.
    #[prost(uint64, optional, tag = "5")]
    pub snapshot_bytes: Option<u64>,
    /// The index of the last entry.
    #[prost(uint64, tag = "6")]
    pub last: u64,
}
