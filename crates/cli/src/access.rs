//! Commands for access control: operators, their tokens, and the audit log.

pub(crate) mod audit;
pub(crate) mod operator;
