//! Clusters of real stores, and the helpers that the smoke tests, the end-to-end tests and `pontoon-torture` share.
//!
//! A helper panics if its operation fails, unless it returns a `Result` or an exit code.

mod admin;
mod background;
mod case;
mod cli;
mod cluster;
mod codec;
mod etcd;
pub mod etcdctl;
mod failpoints;
mod files;
pub mod fleet;
mod http1;
mod keys;
mod launcher;
mod load;
mod metrics;
mod program;
mod proxy;
mod requests;
mod stage;
mod wait;

pub use pontoon_testing::{Random, noise};

pub use self::admin::{in_touch, json, pontoon, pontoon_at, problem, states, until_repaired, voters};
pub use self::background::{Background, three_ports};
pub use self::case::Case;
pub use self::cli::{Cli, text};
pub use self::cluster::{Cluster, Elsewhere, KEEP_HISTORY, Open, Remote, Task, signal_named};
pub use self::codec::{DynamicCodec, method_path};
pub use self::etcd::Etcd;
pub use self::failpoints::{ALLOWED, arm, died, failure_test};
pub use self::files::{copy_directory, files, golden_directory, repository};
pub use self::http1::{Answer, Connection, page};
pub use self::keys::{KeyClient, hash, latest_hash, put_numbered};
pub use self::launcher::{Process, Server, Signal, free_ports, initial_cluster};
pub use self::load::{Load, all_there, on_every_store};
pub use self::metrics::metric;
pub use self::program::program;
pub use self::proxy::Proxy;
pub use self::requests::{addressed, get_request, once, put_request, with_token};
pub use self::stage::{Stage, catalogued, shipped};
pub use self::wait::{PATIENCE, retry, until};
