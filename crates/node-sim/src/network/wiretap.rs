//! Detects commands that are sent twice on one connection.

use std::collections::BTreeSet;

use crate::checker::{WriteId, ids_in};

/// The commands that were seen on the network. It misses a command whose id is split across two writes to a socket.
#[derive(Debug, Default)]
pub(crate) struct Wiretap {
    sent: BTreeSet<(u64, WriteId)>,
    /// The first write whose command was retransmitted.
    pub(crate) retransmitted: Option<WriteId>,
}

impl Wiretap {
    pub(super) fn inspect(&mut self, connection: u64, bytes: &[u8]) {
        for id in ids_in(bytes) {
            if !self.sent.insert((connection, id)) {
                self.retransmitted.get_or_insert(id);
            }
        }
    }
}
