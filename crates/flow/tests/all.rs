//! The crate's integration tests, in one binary, because each additional binary would be compiled and linked separately.

mod elastic;
mod force;
mod large_entries;
mod quorum;
mod simulation;
