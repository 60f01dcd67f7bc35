//! Calls to stores: connections, logins and failover, and the calls that several commands share.

pub(crate) mod connect;
pub(crate) mod health;
pub(crate) mod login;
pub(crate) mod pending;
pub(crate) mod temp_keyspaces;
pub(crate) mod work_report;
