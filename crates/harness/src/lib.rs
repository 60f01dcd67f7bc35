//! Clusters of real stores, and the helpers that the smoke tests and the end-to-end tests share.
//!
//! A helper panics if its operation fails, unless it returns a `Result` or an exit code.

mod cluster;
mod files;
mod program;

pub use pontoon_launcher::{Process, Signal, free_ports};

pub use self::cluster::{
    Cluster, Elsewhere, KEEP_HISTORY, Open, PATIENCE, Remote, Task, addressed, retry, signal_named,
};
pub use self::files::repository;
pub use self::program::program;
