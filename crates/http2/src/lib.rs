//! An HTTP/2 server (RFC 9113), optimized for many small gRPC calls.
//!
//! ```
//! use std::sync::Arc;
//!
//! use pontoon_http2::{Answer, Call, Handler, Request, Rules};
//!
//! struct Echo;
//!
//! impl Handler for Echo {
//!     type Head = ();
//!
//!     fn head(&self, _: http::Request<()>) {}
//!
//!     fn call(&self, _: &Arc<()>, request: Request, answer: Answer) -> Call {
//!         Call::Apart(Box::pin(answer.send(http::Response::new(request.body))))
//!     }
//! }
//!
//! async fn echo(socket: tokio::net::TcpStream) -> Result<(), pontoon_http2::Ended> {
//!     pontoon_http2::serve(socket, Echo, Rules::default(), std::future::pending()).await
//! }
//! ```
//!
//! # Why not a library
//! A general-purpose server builds a header map, a body and a task for each request, and three more for its response. That costs
//! more than a get. Here a connection parses each distinct set of headers once, runs small calls itself, and writes their
//! responses as bytes.
//!
//! etcd's clients also need three things that hyper has no setting for: a URL as `:authority`, gRPC's rule for pings, and any number
//! of responses that are sent before their requests are complete.
//!
//! # Resource limits
//! | the client sends | limit |
//! |---|---|
//! | requests | [`Rules::streams_max`] at a time; a reset cancels the request's handler |
//! | headers | 16 KiB decoded, 64 KiB as frames |
//! | bodies that no handler reads yet | 2 MiB per request, the connection's [`Budget`] in total, and 8 KiB for each small request |
//! | anything, and does not read | one chunk per response, and 1 MiB of other frames; then the server stops reading |
//! | pings | see `pings.rs` |
//!
//! # Map
//! | file | job |
//! |---|---|
//! | `connection.rs` | the task of a connection: socket, timers, small calls |
//! | `stream.rs` | a handler's view of a stream: the request body and the response sender |
//! | `session.rs`, `session/` | the protocol, without I/O: frames in, frames out, windows |
//! | `budget.rs` | the limit on a connection's buffers |
//! | `head.rs` | builds a request from header fields |
//! | `client.rs`, `client/` | a client for forwarded calls |
//! | `frame.rs`, `hpack.rs`, `hpack/` | frame encoding and header compression |

mod budget;
mod client;
mod connection;
mod frame;
mod head;
mod hpack;
mod pings;
mod rules;
mod session;
mod stream;

pub use budget::{Budget, FixedBudget};
pub use client::{Allowance, CallError, Client, EncodedHead, NARROW_WINDOW_BYTES, Reply, WIDE_WINDOW_BYTES};
pub use connection::{Call, Ended, Handler, Request, serve};
pub use frame::PREFACE;
pub use rules::Rules;
pub use stream::{Answer, BrokenOff, Incoming, KeepPace};
