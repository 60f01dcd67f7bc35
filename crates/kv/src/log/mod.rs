//! Plain replicated logs: groups that store their entries in commit order.
//!
//! An entry has an index, which is its index in the group's Raft log, so there are gaps at new terms and membership
//! changes. It also has an id that its writer chose. The log keeps both forever, and checks them at apply time, when
//! the order of all appends is final:
//!
//! - An existing id is not appended again; the response has its index. A writer can therefore retry with the same id,
//!   at any store and any time.
//! - An append with a *prerequisite* is rejected unless the log's last entry has that id. A chain of appends that each
//!   name the previous one has no gaps and no foreign entries, so its writer can pipeline them.
//!
//! The Raft core supports prerequisites too, and could reject an append earlier. It is not used for that: its last
//! command may be a duplicate, or an append that will be rejected, and neither changes the visible log.
//!
//! Entries are stored in a slot of the store's engine: `history` has entries by index, and `index` has indexes by id.

mod command;
mod machine;
mod records;
mod snapshot_records;
mod state;

pub use command::{Append, AppendRefused, Appended, BadLogReply, decode_reply};
pub use machine::LogMachine;
pub use records::LogEntry;
pub(crate) use records::decode_entry;
pub use state::{LogFigures, LogState};

/// The largest entry in bytes, equal to etcd's limit on a request.
pub const ENTRY_BYTES_MAX: usize = 3 << 19;
