//! The steps that a store takes before it serves requests.
//!
//! | file | job |
//! |---|---|
//! | `startup/data_dir.rs` | initialises and opens a data directory, and marks that of a removed store |
//! | `startup/identity.rs` | derives the cluster and store ids from `--initial-cluster` |
//! | `startup/lost_log.rs` | quarantines a directory whose log has lost data, and joins as a new store |
//! | `startup/losses.rs` | decides whether a store's files hold all its acknowledged writes |
//! | `startup/stopped.rs` | reads the directory of a stopped store as a start would |
//! | `startup/privacy.rs` | restricts file permissions to the owner |
//! | `startup/states.rs` | opens state-machine data, and fetches lost data from other stores |
//! | `startup/retry.rs` | retries start-up steps whose resources are not ready yet |

pub mod data_dir;
pub mod identity;
pub(crate) mod losses;
pub mod lost_log;
pub mod privacy;
pub(crate) mod retry;
pub mod states;
pub(crate) mod stopped;
