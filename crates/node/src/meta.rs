//! The meta group (group 0): the registry of stores and groups, replicated like everything else.
//!
//! The registry is the crate `pontoon-registry`. This module adds its state machine.

mod changes;
mod checkpoint;
pub(crate) mod machine;

pub use machine::RegistryMachine;
pub(crate) use pontoon_registry::*;
