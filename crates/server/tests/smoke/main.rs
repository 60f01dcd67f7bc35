//! Smoke tests: the command line, the deployment files, and the main features on real stores.
//!
//! Plain `cargo test` runs them, so they must be quick and portable. They need no program except Bash, no root, no git
//! checkout, no `/proc` and no address except 127.0.0.1, and they never skip. Every other test of real stores belongs in
//! `tests/e2e`.

mod advice;
mod archive;
mod autocompact;
mod cli;
mod conformance;
mod crash;
mod deploy;
mod etcd_flags;
mod growth;
mod init;
mod keyspaces;
mod leases;
mod log_level;
mod retries;
mod saved;
