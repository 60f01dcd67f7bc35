//! The peer transport of Pontoon: multiplexed gRPC connections between stores, with send queues, batching and
//! flow control.
//!
//! A [`Transport`] carries the messages of all Raft groups between this store and its peers. It uses a few gRPC
//! connections per peer, regardless of the number of groups. The connections to one peer form a *link*, and each of
//! them is a *lane*: control, log or snapshot. The *host* is the program that uses the transport.
//!
//! Two stores exchange a message:
//!
//! ```
//! use std::sync::Arc;
//!
//! use pontoon_raft_core::{Body, GroupId, Message, StoreId, Term};
//! use pontoon_transport::{Event, Transport, TransportConfig};
//! use tokio::{net::TcpListener, runtime::Handle, sync::mpsc};
//!
//! # #[tokio::main]
//! # async fn main() -> std::io::Result<()> {
//! let start = |store| {
//!     let (inbox, events) = mpsc::unbounded_channel::<Event>();
//!     let no_entries = |_, _, _, _, _| None; // A real host reads the entries of appends from its log.
//!     let config = TransportConfig::new(7, store, store.to_string());
//!     (Transport::start(config, Arc::new(inbox), Arc::new(no_entries), Handle::current()), events)
//! };
//! let (one, two) = (StoreId(1), StoreId(2));
//! let ((first, mut first_events), (second, mut second_events)) = (start(one), start(two));
//! let listeners = [TcpListener::bind("127.0.0.1:0").await?, TcpListener::bind("127.0.0.1:0").await?];
//! first.set_peer(two, listeners[1].local_addr()?.to_string());
//! second.set_peer(one, listeners[0].local_addr()?.to_string());
//! [&first, &second].into_iter().zip(listeners).for_each(|(store, listener)| store.serve(listener));
//!
//! while !matches!(first_events.recv().await, Some(Event::LinkUp(_))) {}
//! let message = Message { from: one.into(), to: two.into(), term: Term(1), doubt: None, body: Body::TimeoutNow };
//! first.send(two, GroupId(42), message.clone()); // Never blocks. Losses are reported, and Raft retransmits.
//! while let Some(event) = second_events.recv().await {
//!     if let Event::Messages(messages, _permit) = event {
//!         assert_eq!(messages, [(GroupId(42), message)]);
//!         break;
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! `examples/two_stores.rs` shows the send queue, batching and backpressure. `examples/compose` adds a Raft core, a
//! log and snapshots.
//!
//! # Guarantees
//! - [`Transport::send`] never blocks and does not guarantee delivery. Each message is exactly one of *sent*,
//!   *cancelled* (a stale append) or *reported* as lost ([`Inbound::unreachable`], once per group and lane
//!   until the lane reconnects or its queue drains). A forwarded proposal that never reached the wire gets
//!   the reply [`ProposalOutcome::NotSent`].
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
//! | `event.rs` | those callbacks as events on a channel |
//! | `send_queue.rs` | one lane's queue and its loss reports; `waiting.rs` schedules groups, and `large.rs` fragments messages |
//! | `heartbeats.rs` | coalesced heartbeats and acknowledgements |
//! | `outbound/` | the dialling side: one lane and its task, name lookups, connecting, and building frames from the queue |
//! | `inbound/` | the accepting side: the listener, the gRPC service, the handshake, reading frames, reassembly, and the receive budget with its credits |
//! | `snapshot/`, `snapshot_io.rs` | snapshot transfer on a separate connection |
//! | `calls.rs` | request and response calls between hosts, on connections of their own |
//! | `tunnel.rs` | connections for the host's gRPC calls |
//! | `link_reports.rs` | round-trip times and repeated failures, which stores exchange |
//! | `shared.rs` | state shared by all tasks of a transport |
//! | `identity.rs` | the data-directory identity in the handshake |
//! | `grpc_framing.rs` | gRPC framing in HTTP/2 bodies |
//! | `wire.rs` | converts between protobuf and core types, and validates all peer input; `wire/outgoing.rs` and `wire/fast_path.rs` are the fast path for appends |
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

// Without the feature, the server's hooks are private and have no caller.
#![cfg_attr(not(feature = "internals"), allow(dead_code, unreachable_pub, unused_imports))]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod api;
mod calls;
mod checked;
mod config;
mod error;
mod event;
mod grpc_framing;
mod heartbeats;
mod identity;
mod inbound;
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod internal;
mod link_reports;
mod outages;
mod outbound;
mod release;
mod send_queue;
mod shared;
mod snapshot;
pub mod snapshot_io;
mod status;
mod tls;
mod transport;
mod tunnel;
mod wire;

pub use api::{
    EntrySource, Inbound, OnDisk, OutboundMessage, ProposalOutcome, ProposalReply, RelayedProposal, Report,
    StateWanted,
};
pub use config::{Limits, TransportConfig};
pub use error::{NotQueued, PeerRejected, QueueFull, Refused, WireError};
pub use event::Event;
pub use identity::{Claim, Identity};
pub use inbound::receive_budget::ReceivePermit;
pub use inbound::service::{PeerService, incoming, server_builder};
pub use snapshot_io::{SNAPSHOT_CHUNK_BYTES_MAX, SnapshotReader, SnapshotSink};
pub use status::{Direction, Lane, LinkErrorKind, LinkStatus, WaitsFor};
pub use transport::Transport;
