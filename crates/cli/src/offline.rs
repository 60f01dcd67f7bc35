//! Commands that read the data directories of stopped stores.

pub(crate) mod check_cluster;
mod damage;
pub(crate) mod inspect;
pub(crate) mod salvage;
