//! The crate's integration tests. They share one binary, because each additional binary costs compile and link time.

mod explore;
mod linearizability;
mod linearizability_properties;
mod mutations;
mod raft_seeds;
