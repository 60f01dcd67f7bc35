//! The messages that a shard sends at the end of one event-loop iteration.

use pontoon_raft_core::message::{AppendReply, Body, Message};
use pontoon_raft_core::types::{GroupId, StoreId};
use pontoon_transport::{OutboundMessage, Report};

/// The outgoing messages of one event-loop iteration, grouped by destination so that each send queue is
/// locked once. There are few stores, so a list suffices.
#[derive(Default)]
pub(crate) struct Outgoing {
    pub(crate) by_store: Vec<(StoreId, Vec<OutboundMessage>)>,
    pub(crate) reports: Vec<Report>,
}

impl Outgoing {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_store.is_empty()
    }

    pub(crate) fn push(&mut self, group: GroupId, message: Message) {
        let store = message.to.store;
        match self.by_store.iter_mut().find(|(to, _)| *to == store) {
            Some((_, parcels)) => parcels.push((group, message).into()),
            None => self.by_store.push((store, vec![(group, message).into()])),
        }
    }

    /// Adds a follower's flow-control report. If an append response for the same index is outgoing, which is
    /// the common case, the report is piggybacked on it.
    pub(crate) fn report(&mut self, report: Report) {
        let Report { group, to, admitted, .. } = report;
        let upto = admitted.upto;
        let says_it = |parcel: &&mut OutboundMessage| {
            let accepted = Body::AppendReply(AppendReply::Accepted { match_index: upto.regular });
            parcel.message.term == admitted.term && parcel.message.body == accepted
        };
        let parcels = self.by_store.iter_mut().find(|(store, _)| *store == to.store);
        let of_group = parcels.into_iter().flat_map(|(_, all)| all.iter_mut().rev());
        let mut of_group = of_group.take_while(|parcel| parcel.group == group);
        match of_group.find(says_it) {
            Some(parcel) if upto.regular == upto.elastic => parcel.admits = true,
            _ => self.reports.push(report),
        }
    }
}
