//! Starts, signals and stops the server processes.
//!
//! A cluster is a list of [`Server`]s, each a Pontoon store or an etcd member on loopback. The caller supplies the program and
//! the flags that are specific to its test.

mod ports;
mod process;
mod server;

pub use rustix::process::Signal;

pub use self::ports::free_ports;
pub use self::process::Process;
pub use self::server::{Server, initial_cluster};
