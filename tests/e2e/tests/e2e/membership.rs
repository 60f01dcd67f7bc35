//! Stores that join, leave, restart or are lost, and the placement of replicas on them.

mod completion;
mod connections;
mod continuity;
mod fence;
mod identity;
mod maintenance;
mod members;
mod permits;
mod placement;
mod recover;
mod recover_online;
mod releases;
mod removal;
pub(crate) mod zones;
