//! Items that only Pontoon's other crates need. They are not offered to users, and may change in any release.

pub use crate::erasure::ErasureStatus;
pub use crate::log_store::{last_sync_micros, open_approved};
pub use crate::records::dry_run::{DryRun, dry_run};
