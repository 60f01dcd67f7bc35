//! Command-line plumbing: layered configuration, passwords, and the help, completions and reference that are generated
//! from the command definitions.

pub(crate) mod completions;
pub(crate) mod config;
pub(crate) mod help;
pub(crate) mod password;
pub(crate) mod reference;
pub(crate) mod removed;
