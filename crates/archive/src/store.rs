//! The tasks that a store runs.
//!
//! - `continuous`: the uploader, its checks of the bucket, and pruning.
//! - `standby`: follows another cluster's continuous backup.
//! - `startup`: the status of an uploader or a standby that has not found its history yet.

pub(crate) mod continuous;
pub(crate) mod standby;
mod startup;
