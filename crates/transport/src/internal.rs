//! Items for Pontoon's own crates. They are not offered to users, and may change in any release.

use std::sync::Arc;
use std::time::Duration;

use pontoon_raft_core::types::StoreId;
use tokio::time::Instant;

use crate::outbound::lane::lock;
use crate::status::LinkErrorKind;
use crate::transport::Transport;

pub use crate::api::ReplicaCheck;
pub use crate::inbound::reassembly::pass_gate;
pub use crate::link_reports::LinkReport;
pub use crate::link_reports::LinkTrouble;
pub use crate::outages::{Outage, Outages};
pub use crate::release::{check_release, require_release};
pub use crate::tunnel::TUNNEL_FIRST_BYTE;
pub use crate::tunnel::dial_tunnel;

/// The state of the control connection to a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Contact {
    /// The connection is up, and no probe is overdue.
    #[default]
    Responsive,
    /// A probe is overdue, or the connection is down. The peer may be running behind a partition.
    Silent,
    /// The peer's machine refuses connections, so its process is not running.
    Stopped,
}

/// Returns the state of the control connection to `store`. A probe is overdue after half of its timeout, which is a second with
/// the default election timeout.
#[must_use]
pub fn contact(transport: &Transport, store: StoreId) -> Contact {
    let Some(peer) = transport.shared.peer(store) else { return Contact::Silent };
    let link = lock(&peer.control.published);
    let is_overdue = link.unanswered_since.is_some_and(|since| since.elapsed() > link.probe_interval / 2);
    match &link.last_error {
        _ if link.connected && !is_overdue => Contact::Responsive,
        Some((LinkErrorKind::Refused, _)) if !link.connected => Contact::Stopped,
        _ => Contact::Silent,
    }
}

/// Returns whether a probe of `store` has been unanswered for its whole timeout. The connection may stay open for as long again.
#[must_use]
pub fn has_timed_out(transport: &Transport, store: StoreId) -> bool {
    transport.shared.peer(store).is_some_and(|peer| {
        let link = lock(&peer.control.published);
        link.unanswered_since.is_some_and(|since| since.elapsed() > link.probe_interval)
    })
}

/// Probes `store` now, unless a probe is in flight. That tests its [`contact`], and reports this store's disk to it.
pub fn probe(transport: &Transport, store: StoreId) {
    if let Some(peer) = transport.shared.peer(store) {
        peer.control.request_probe();
    }
}

/// Returns the longest wait for its disk that the peer `store` has reported in the last seconds.
#[must_use]
pub fn disk_wait(transport: &Transport, store: StoreId) -> Duration {
    transport.shared.reports.disk_wait(store, Instant::now())
}

/// Returns whether the disk or the links of `store`, which may be this one, have failed repeatedly or lose many packets.
#[must_use]
pub fn is_unsteady(transport: &Transport, store: StoreId) -> bool {
    let shared = &transport.shared;
    shared.reports.is_unsteady((store != shared.config.store).then_some(store))
}

/// Sets the report that this store's probes carry. Returns whether it has changed.
#[must_use]
pub fn set_outages(transport: &Transport, outages: Outages) -> bool {
    transport.shared.reports.set_outages(outages)
}

/// Returns the latest report of `store`, which may be this one, on its replicas.
#[must_use]
pub fn outages(transport: &Transport, store: StoreId) -> Option<Arc<Outages>> {
    let shared = &transport.shared;
    shared.reports.outages((store != shared.config.store).then_some(store))
}

/// Returns a counter of the changes of all stores' [`outages`].
#[must_use]
pub fn outage_changes(transport: &Transport) -> u64 {
    transport.shared.reports.outage_changes()
}

/// Returns whether a probe of `store` is still unanswered after `wait`.
#[must_use]
pub fn is_unanswered(transport: &Transport, store: StoreId, wait: Duration) -> bool {
    transport.shared.peer(store).is_some_and(|peer| {
        lock(&peer.control.published).unanswered_since.is_some_and(|since| since.elapsed() > wait)
    })
}

/// Returns whether a probe of `store` was lost in the last seconds, or has probably waited for a retransmission.
#[must_use]
pub fn has_late_probes(transport: &Transport, store: StoreId) -> bool {
    transport.shared.reports.has_late_probes(store)
}

/// Returns the measurements of the link to `store`.
#[must_use]
pub fn trouble(transport: &Transport, store: StoreId) -> LinkTrouble {
    let Some(peer) = transport.shared.peer(store) else { return LinkTrouble::default() };
    let [(is_control_up, control_since, control_closed), (is_log_up, log_since, log_closed)] =
        [&peer.control, &peer.log].map(|lane| {
            let link = lock(&lane.published);
            (link.connected, link.since, link.disconnections)
        });
    let queue = peer.log.queue.status();
    LinkTrouble {
        disconnections: control_closed + log_closed,
        log_down_for: if is_control_up && !is_log_up {
            control_since.max(log_since).elapsed()
        } else {
            Duration::ZERO
        },
        delivered_bytes: queue.delivered_bytes,
        waiting_bytes: queue.bytes + queue.in_flight_bytes,
        ..transport.shared.reports.trouble(store)
    }
}

/// Returns the stores that this one dials, in no particular order.
#[must_use]
pub fn peers(transport: &Transport) -> Vec<StoreId> {
    transport.shared.peers.read().unwrap_or_else(std::sync::PoisonError::into_inner).keys().copied().collect()
}

/// Returns whether the control connection to `store` is up. An inbound connection says nothing: it stays open while the peer's
/// process is suspended, and until the kernel times out if the peer's machine is gone.
#[must_use]
pub fn is_connected(transport: &Transport, store: StoreId) -> bool {
    transport.shared.peer(store).is_some_and(|peer| lock(&peer.control.published).connected)
}

/// Request and response calls between hosts, with opaque payloads.
pub mod calls {
    pub use crate::calls::*;
}
