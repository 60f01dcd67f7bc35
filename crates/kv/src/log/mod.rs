//! Plain replicated logs: groups that store their entries in commit order.
//!
//! An entry has an index, which is its index in the group's Raft log plus an offset (`control.rs`), so there are gaps at new
//! terms and membership changes. It also has an id that its writer chose. The log checks ids at apply time, when
//! the order of all appends is final:
//!
//! - An existing id is not appended again; the response has its index. A writer can therefore retry with the same id,
//!   at any store. The log also remembers the ids of its 65,536 most recently trimmed entries.
//! - An append with a *prerequisite* is rejected unless the log's last entry has that id. A chain of appends that each
//!   name the previous one has no gaps and no foreign entries, so its writer can pipeline them.
//!
//! The Raft core supports prerequisites too, and could reject an append earlier. It is not used for that: its last
//! command may be a duplicate, or an append that will be rejected, and neither changes the visible log.
//!
//! A *trim* removes the entries up to an index, and may store the user's snapshot in their place (`machine/trim.rs`).
//! `records.rs` describes how a log is stored in a slot of the store's engine.

mod command;
mod control;
mod machine;
mod pinned;
mod records;
mod snapshot_records;
mod state;
mod trim_command;

pub use command::{Append, AppendRefused, Appended, BadLogReply, decode_reply};
pub use machine::LogMachine;
pub use pinned::LogFigures;
pub(crate) use pinned::salvage_snapshot;
pub use records::LogEntry;
pub(crate) use records::decode_entry;
pub use state::LogState;

/// The items that `crate::internal::log` exports.
pub(crate) mod internal {
    pub use super::command::{Conditions, encode_append, is_expired};
    pub use super::control::{Control, SavedControl, load_command, recovery_raise};
    pub use super::pinned::{PinnedLog, TrimPoint};
    pub use super::records::fingerprint;
    pub use super::state::{pin, position};
    pub use super::trim_command::{
        ID_RECORD_BYTES, REMEMBERED_IDS, Remember, SNAPSHOT_BYTES_MAX, Trim, TrimOutcome, TrimReply,
    };
}

/// The largest entry in bytes, equal to etcd's limit on a request.
pub const ENTRY_BYTES_MAX: usize = 3 << 19;
