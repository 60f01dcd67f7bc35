//! Items that only Pontoon's other crates need. They are not offered to users, and may change in any release.

pub use crate::meta::machine::stored_registry;
