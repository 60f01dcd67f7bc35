//! A leader-aware Rust client for Pontoon's keyspaces (the etcd v3 API) and its admin API.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use pontoon_client::{Client, Config, Outcome};
//!
//! let client = Client::new(Config::new(["10.0.0.1:2379", "10.0.0.2:2379", "10.0.0.3:2379"]))?;
//! let tenant = client.keyspace("tenant-a")?;
//! if let Err(error) = tenant.put("greeting", "hello").await {
//!     match error.outcome() {
//!         Outcome::NotExecuted => {} // no effect; safe to retry
//!         Outcome::Executed => {}    // applied once, but the response was lost
//!         Outcome::Unknown => {}     // read the key before retrying
//!         Outcome::Refused => return Err(error.into()),
//!     }
//! }
//! let value = tenant.get("greeting").await?.map(|kv| kv.value);
//! # let _ = value;
//! # Ok(())
//! # }
//! ```
//!
//! # Guarantees
//! - The client has one list of *remotes* (store addresses). A *session* is connected to one of them at a
//!   time, over several HTTP/2 connections that calls use round-robin. With
//!   [`leader_only`](Config::leader_only), the session connects to the store that leads the keyspace.
//! - One `pontoon-reconnect` state machine per session decides when to connect, probe and disconnect. Each
//!   attempt opens new connections; a broken connection is never re-established implicitly.
//! - Leaving a healthy store that is not the leader causes no back-off. After a working session, each remote
//!   is tried once without delay, starting with the reported leader. If none is suitable, a back-off of 1 s
//!   to 8 s applies.
//! - Unresponsive stores are detected. Every connection of a session must receive data regularly, and any
//!   byte counts. Otherwise the client probes the store, and disconnects if there is no response.
//! - Every call has a deadline, and is retried as long as that is safe. Reads are always retried. So are
//!   keyspace writes, because they carry an idempotency key (see below). [`CallError::outcome`] reports the
//!   known effect of a failed call.
//! - Dropping a call's future does not affect other calls. See [`Keyspace`] for the effect on a write.
//!
//! # Path of a call
//! ```text
//! Keyspace::put -> Caller::call --wait for--> Link <--published-- Session <--driven-- reconnect::Driver
//!                     |  one attempt: a channel of the link, deadline, keyspace, write's name  |
//!                     |  verdict: answered | refused | not executed: again | unknown           v
//!                     +--"not leader"----------------------------------------------> graceful reconnect
//! ```
//!
//! # Idempotent writes
//! If a response is lost, the client cannot know whether the write was executed. Each keyspace write
//! therefore carries an *idempotency key* (metadata `pontoon-eid`, called its *name* in the code), which is
//! the same in all attempts. The keyspace keeps the idempotency keys and responses of recent writes in its
//! replicated state. A retry of an executed write has no effect and gets the original response.
//!
//! At least the last 131,072 such writes are kept, or fewer if their responses exceed 16 MiB in total. That
//! covers a few seconds at the highest write rates and days at low ones. An idempotency key that may have
//! been evicted is rejected, never executed twice; the call then ends with an unknown outcome.
//!
//! Idempotency keys start with a log position, which the client requests once before its first write to a
//! keyspace. If the server reports none (etcd), writes have no idempotency key, and the first unknown outcome
//! ends the call.
//!
//! # Finding a call in a store's log
//! Each call has a trace id, which is the same in all attempts. It appears as `trace=` in the store's log
//! lines about the call and in the client's `debug` lines about failed attempts. [`CallError`] has it too
//! ([`request_id`](CallError::request_id)).
//!
//! # Source layout
//! | File | Contents |
//! |---|---|
//! | `client.rs` | [`Client`]: creates and shares sessions |
//! | `keyspace.rs`, `admin.rs` | the KV and admin calls |
//! | `call.rs` | the retry loop: attempts, error classification, deadline |
//! | `idempotency.rs` | idempotency keys |
//! | `trace.rs` | trace ids |
//! | `session.rs` | the connections to one store; leader checks |
//! | `liveness.rs` | connection liveness |
//! | `log.rs` | appending to, reading and trimming replicated logs |
//! | `remotes.rs` | choice of the next store |
//! | `config.rs`, `error.rs` | configuration and errors |
//!
//! # Non-goals
//! The client does not cache, balance load between stores, or discover new remotes from the cluster. It has
//! no watches or leases; use any etcd client for those. A leader-only client opens connections per keyspace,
//! so it is unsuitable for thousands of keyspaces.

mod admin;
mod call;
mod client;
mod config;
mod error;
mod idempotency;
#[doc(hidden)]
pub mod internal;
mod keyspace;
mod liveness;
mod log;
mod remotes;
mod session;
mod trace;

pub use admin::Admin;
pub use client::Client;
pub use config::Config;
pub use error::{CallError, ConfigError, Outcome};
pub use keyspace::Keyspace;
pub use log::{Log, LogPage, LogSnapshot};
pub use session::SessionStatus;

pub use pontoon_proto as proto;
pub use pontoon_reconnect::Stats;
pub use pontoon_reconnect::driver::Jitter;
