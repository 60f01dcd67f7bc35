//! Implements `Eq` and `Hash` for the generated message types that have these traits in released versions.
//! prost derives neither trait for a message with a repeated message field.

use std::hash::{Hash, Hasher};

use prost::Message as _;

use crate::v1::{KeyspaceDescription, NewKeyspace};

impl Eq for NewKeyspace {}

impl Hash for NewKeyspace {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.encode_to_vec().hash(state);
    }
}

impl Eq for KeyspaceDescription {}

impl Hash for KeyspaceDescription {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.encode_to_vec().hash(state);
    }
}
