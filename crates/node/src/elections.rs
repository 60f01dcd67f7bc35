//! Control over who leads: transfers away from a failing disk, and a store's first elections after a start.

pub(crate) mod first_elections;
pub(crate) mod leader_transfer;
