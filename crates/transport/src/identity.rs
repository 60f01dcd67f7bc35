//! The identity of a process's data directory, exchanged in the handshake.
//!
//! A store id alone does not prove that a process can safely act as that store. An empty, stale or cloned
//! directory has lost votes and acknowledgements. Each handshake therefore carries an [`Identity`], which the
//! application compares with its records ([`Inbound::meet`](crate::Inbound::meet)).
//!
//! The transport guarantees that no Raft message of a process is delivered before
//! [`Inbound::admit`](crate::Inbound::admit) has accepted it, that at most one process per store is connected, and that
//! a second process cannot replace a live one.

use pontoon_proto::peer::v1 as pb;

/// The identity of this process's data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The directory's id, generated at random when it is created; never 0.
    pub lineage: u64,
    /// The number of process starts on this directory, including this one. It must be durable before the transport
    /// starts.
    pub start: u64,
    /// The number of the last write batch that this process found in its log at start-up.
    pub opened_at: u64,
    /// Whether the log's last record was torn at start-up, so that a write reported as durable may be
    /// missing. The store's replicas flag this in their messages, and do not count towards quorums until they
    /// have caught up.
    pub in_doubt: bool,
}

/// The state of a data directory, as a peer process reports it in the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The id of the peer's data directory, and the number of process starts on it.
    pub identity: Identity,
    /// A random id of the process.
    pub incarnation: u64,
    /// The number of the last durable write batch in the process's log.
    pub reached: u64,
}

impl Claim {
    pub(crate) fn from_wire(lineage: Option<pb::Lineage>, incarnation: u64) -> Option<Self> {
        let said = lineage.filter(|l| l.lineage != 0)?;
        let pb::Lineage { lineage, start, opened_at, in_doubt, .. } = said;
        let identity = Identity { lineage, start, opened_at, in_doubt };
        Some(Self { identity, incarnation, reached: said.reached })
    }
}

pub(crate) fn to_wire(identity: Identity, reached: u64) -> pb::Lineage {
    let Identity { lineage, start, opened_at, in_doubt } = identity;
    pb::Lineage { lineage, start, opened_at, reached, in_doubt }
}
