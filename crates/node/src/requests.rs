//! Client requests in flight on a store: their callers, their memory budgets and their flow-control class.

pub(crate) mod budget;
pub(crate) mod proposals;
pub(crate) mod read_leases;
pub(crate) mod readers;
pub(crate) mod work_class;
