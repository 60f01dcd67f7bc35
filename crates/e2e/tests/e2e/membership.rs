//! Stores that join, leave, restart or are lost, and the placement of replicas on them.

mod connections;
mod fence;
mod identity;
mod maintenance;
mod members;
mod permits;
mod placement;
mod recover;
pub(crate) mod zones;
