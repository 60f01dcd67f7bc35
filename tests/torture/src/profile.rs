//! The client profile: a model of kube-apiserver on grpc-go, for the benchmarks, the soak test, the drill and the diagnosis test.
//!
//! A real API server has a machine of its own, but these clients share one with the stores. They are therefore built on `h2`,
//! which takes about half the CPU time of tonic.
//!
//! | module | models |
//! |---|---|
//! | `transport` | one HTTP/2 connection of grpc-go: the dial, pings, and the messages of a call |
//! | `client` | one etcd client: a connection to each endpoint, back-off, round-robin and retries |
//! | `informer` | the watch cache of one resource |
//! | `api_server` | the clients and the periodic calls of an idle control plane |
//! | `calibration`, `meter` | the test that compares the model's counts with those of a real control plane |

mod api_server;
pub(crate) mod calibration;
mod client;
mod informer;
mod meter;
mod stats;
mod transport;

pub(crate) use api_server::{ApiServer, Profile, enable_authentication};
pub(crate) use client::{COMPACT, Client, PUT, RANGE, TXN, WATCH};
pub(crate) use stats::Stats;
pub(crate) use transport::{Resolver, Target, tls_config};
