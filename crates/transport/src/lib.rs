//! Store links: lanes, send queues, batching and receive budgets between two Pontoon stores.
//!
//! A [`Transport`] carries the messages of all Raft groups between this store and its peers. It uses a few gRPC
//! connections per peer, regardless of the number of groups. The connections to one peer form a *link*, and each of
//! them is a *lane*: control, log or snapshot. The *host* is the program that uses the transport.
//!
//! ```
//! use std::sync::Arc;
//!
//! use pontoon_raft_core::message::Message;
//! use pontoon_raft_core::types::{GroupId, StoreId};
//! use pontoon_transport::*;
//! use tokio::net::TcpListener;
//!
//! /// Store 1 of cluster 7. `host` receives incoming messages, and `log` supplies the entries to send.
//! async fn start(host: Arc<dyn Inbound>, log: Arc<dyn EntrySource>) -> std::io::Result<Transport> {
//!     let config = TransportConfig::new(7, StoreId(1), "n1");
//!     let transport = Transport::start(config, host, log, tokio::runtime::Handle::current());
//!     let listener = TcpListener::bind("127.0.0.1:2380").await?;
//!     let server = server_builder().add_service(transport.peer_service());
//!     tokio::spawn(server.serve_with_incoming(incoming(listener)));
//!     // Dial store 2, and accept its connections.
//!     transport.set_peer(StoreId(2), "127.0.0.1:22380".to_owned());
//!     Ok(transport)
//! }
//!
//! /// Never blocks. Lost messages are reported to the host, and Raft retransmits them.
//! fn send(transport: &Transport, message: Message) {
//!     transport.send(message.to.store, GroupId(42), message);
//! }
//! ```
//!
//! # Guarantees
//! - [`Transport::send`] never blocks and does not guarantee delivery. Each message is exactly one of *sent*,
//!   *cancelled* (a stale append) or *reported* as lost ([`Inbound::unreachable`], once per group, lane and loss
//!   epoch). A forwarded proposal that never reached the wire gets the reply [`ProposalOutcome::NotSent`].
//! - A group's messages on one lane arrive in order, unless the stream breaks. Groups are served round-robin with a
//!   byte quantum, and messages too large for a frame are fragmented. A group with heavy traffic or huge messages
//!   therefore delays another group by at most one quantum.
//! - All resources are bounded: send queues (in messages and bytes), frames, unprocessed received data, concurrent
//!   snapshots, and streams without a handshake. A receiver grants credits to its senders, so their total stays within
//!   its budget without drops. These bounds also hold for a slow, dead, half-open or malicious peer.
//! - Log and snapshot traffic cannot delay the control lane, because each lane has its own connection.
//! - A dead connection is detected by a socket error or by a keep-alive probe on that connection. The probe is sent
//!   after an election timer plus one second of silence, and times out after the same period.
//! - Peer input is validated before the host sees it. Authenticating the peer is left to TLS.
//! - No message is sent to or delivered from a peer process before the host has accepted its data-directory identity
//!   ([`Inbound::meet`], and [`Inbound::admit`] before its first Raft message). A permanent rejection shuts down the
//!   rejected process's transport.
//! - While one process of a store is connected and alive, a second process with the same store id is rejected. The
//!   rejection becomes permanent once the first process answers a probe sent after the second one appeared.
//!
//! # Path of a message
//! ```text
//!  send()          queue per store and lane          frame, built on               socket
//!  [Transport] --> [SendQueue: descriptors] -- demand --> [FrameStream] -- tonic --> control | log
//!                   ^ full, down: reported      reads entries from EntrySource         |
//!  [lane task: reconnect machine, probes, reports] <-- replies: acks, pongs -----------+
//!                                                                                      v
//!  [Inbound::receive] <-- receive budget <-- [validation] <-- counts checked <-- [acceptor, hello]
//! ```
//! On an idle link, a message directly wakes the task that writes the stream; no other task is involved.
//!
//! # Code map
//! | file | responsibility |
//! |---|---|
//! | `transport.rs` | the public handle: peers, sending, status and run-time settings |
//! | `api.rs` | the traits that the host implements, and the non-Raft messages |
//! | `send_queue.rs` | one lane's queue and its loss reports; `waiting.rs` schedules groups, and `large.rs` fragments messages |
//! | `beats.rs` | coalesced heartbeats and acknowledgements |
//! | `batch.rs` | builds frames from the queue; `reads.rs` prefetches entries from disk |
//! | `lane.rs`, `lane_task.rs` | one outbound lane, and the task that dials, probes and reports for it |
//! | `dial.rs`, `io.rs` | connecting: a new channel over a socket that can be force-closed |
//! | `service.rs`, `welcome.rs`, `acceptor.rs` | the gRPC service, the handshake, and the table of inbound streams |
//! | `shared.rs` | state shared by all tasks of a transport |
//! | `receive.rs`, `receive_budget.rs` | reads inbound streams within a memory budget |
//! | `assembly.rs` | reassembles fragmented messages |
//! | `credit_book.rs` | grants send credits, so that all peers together stay within the budget |
//! | `identity.rs` | the data-directory identity in a hello |
//! | `frames.rs` | gRPC framing in HTTP/2 bodies |
//! | `wire.rs` | converts between protobuf and core types, and validates all peer input; `wire/outgoing.rs` and `wire/quick.rs` are the fast path for appends |
//! | `snapshot_send.rs`, `snapshot_receive.rs`, `staging.rs`, `snapshot_io.rs` | snapshot transfer on a separate connection |
//!
//! # Concurrency
//! A send queue has many producers and one consumer, the stream. One lock protects it and is never held across an
//! await. Every state change of a message happens under that lock: queued, in the frame being built, in flight, or
//! lost.
//!
//! A stream identifies itself by its epoch. A stream that has ended, even in the middle of a frame, receives nothing
//! more, and can only return its messages to be reported as lost. So no interleaving leaves a message both sent and
//! reported, or neither. The receive budget uses atomic counters, and each reservation is released exactly once, by its
//! permit.
//!
//! # Non-goals
//! The transport does not interpret messages (except to coalesce heartbeats), retransmit them, or take part in
//! elections. The host decides which entries may be sent (`pontoon-flow`); this crate only limits what fits on the
//! link.

mod acceptor;
mod api;
mod assembly;
mod batch;
mod beats;
mod checked;
mod config;
mod credit_book;
mod deprecated;
mod dial;
mod error;
mod frames;
mod identity;
mod io;
mod lane;
mod lane_task;
mod log_limit;
mod receive;
mod receive_budget;
mod send_queue;
mod service;
mod shared;
pub mod snapshot_io;
mod snapshot_receive;
mod snapshot_resume;
mod snapshot_send;
mod staging;
mod status;
mod tls;
mod transport;
mod welcome;
mod wire;

pub use api::{
    EntrySource, FEATURE_ACKNOWLEDGEMENTS, FEATURE_AUTHORS, FEATURE_COALESCED_HEARTBEATS,
    FEATURE_CREDENTIALS, FEATURE_CREDITS, FEATURE_DEEP_TXNS, FEATURE_FOLLOWS, FEATURE_FRAGMENTS,
    FEATURE_LIMITS, FEATURE_MOVES, FEATURE_OPERATORS, FEATURE_PLACEMENT, FEATURE_REPORTS,
    FEATURE_RETIRED_GROUPS, FEATURE_STATES, FEATURE_VOTE_SUPPRESSION, FEATURES, Inbound, OnDisk,
    OutboundMessage, ProposalOutcome, ProposalReply, RelayedProposal, Report, StateWanted,
};
#[doc(hidden)]
pub use assembly::pass_gate;
pub use config::{Limits, TransportConfig};
pub use deprecated::*;
pub use error::{NotQueued, PeerRejected, QueueFull, Refused, WireError};
pub use identity::{Claim, Identity};
pub use receive_budget::ReceivePermit;
pub use service::{PeerService, incoming, server_builder};
pub use snapshot_io::{SNAPSHOT_CHUNK_BYTES_MAX, SnapshotReader, SnapshotSink};
pub use status::{Direction, Lane, LinkErrorKind, LinkStatus, WaitsFor};
pub use transport::Transport;
