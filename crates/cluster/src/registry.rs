//! Proposes registry changes to the meta group.

pub use pontoon_node::mover::change_registry;
