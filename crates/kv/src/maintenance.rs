//! Background tasks that propose commands on a keyspace's leader: lease expiry, automatic compaction, and clearing the
//! quota alarm.

pub(crate) mod autocompact;
pub(crate) mod lease_expiry;
pub(crate) mod task;
