//! Commands that read the data directories of stopped stores.

pub(crate) mod check_cluster;
pub(crate) mod inspect;
