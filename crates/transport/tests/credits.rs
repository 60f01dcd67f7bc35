//! Tests of credit-based flow control with many senders and one slow receiver: unprocessed data stays within
//! the receive budget, nothing is dropped, and every sender makes progress.

use crate::common;

use std::sync::atomic::Ordering;

use common::*;
use pontoon_raft_core::types::{GroupId, StoreId};
use pontoon_transport::{Direction, Lane, WaitsFor};

on_both_servers!(
    all_senders_together_stay_within_the_receive_budget,
    a_message_larger_than_the_budget_arrives,
    a_new_stream_has_credits_of_its_own
);

const SENDERS: u64 = 8;
const APPENDS: u64 = 100;
const ENTRY_BYTES: usize = 16 << 10;
const BUDGET: u64 = 1 << 20;
/// The part of the receive budget that is granted as flow-control credit. A quarter is reserved for other
/// traffic.
const CREDITS: u64 = BUDGET - BUDGET / 4;

/// Starts a store whose received messages count as unprocessed until the test releases them.
fn slow_store(server: Server, message_bytes_max: usize) -> Store {
    let mut config = config(0xb);
    config.limits.receive_bytes_max = BUDGET;
    config.limits.message_bytes_max = message_bytes_max;
    let store = Store::with(server, config);
    store.host.hold_permits.store(true, Ordering::Relaxed);
    store
}

fn sender(server: Server, id: u64, to: &Store, message_bytes_max: usize) -> Store {
    let mut config = config(id);
    config.limits.message_bytes_max = message_bytes_max;
    let store = Store::with(server, config);
    store.knows(to);
    to.knows(&store);
    store
}

fn held(store: &Store) -> u64 {
    store.host.with(|log| log.permits.iter().map(pontoon_transport::ReceivePermit::bytes).sum())
}

/// Sends `appends` appends of one entry each.
fn send(store: &Store, to: StoreId, from_index: u64, appends: u64) {
    let appends = (from_index..from_index + appends).map(|i| (GroupId(1), append(store.id, to, i, i + 1)));
    store.transport.send_all(to, appends);
}

fn all_senders_together_stay_within_the_receive_budget(server: Server) {
    let slow = slow_store(server, 16 << 20);
    let senders: Vec<Store> = (1..=SENDERS).map(|id| sender(server, id, &slow, 16 << 20)).collect();
    for sender in &senders {
        sender.wait_up(slow.id);
        slow.wait_up(sender.id);
        sender.host.set_entries(GroupId(1), APPENDS, ENTRY_BYTES);
    }
    for sender in &senders {
        send(sender, slow.id, 0, APPENDS);
    }
    let one = (ENTRY_BYTES + 200) as u64;
    let received = || slow.host.with(|log| log.received.len() as u64);
    let of = |id: StoreId| slow.host.with(|log| log.received.iter().filter(|(from, ..)| *from == id).count());
    let all = || senders.iter().map(|sender| of(sender.id)).collect::<Vec<_>>();
    eventually("all want more than they may send", || {
        senders.iter().all(|sender| {
            let link = sender.link(slow.id, Lane::Log, Direction::Outbound).unwrap();
            link.waits_for == Some(WaitsFor::Credit)
        })
    });
    let begun = all();
    let (mut most, mut halfway) = (0, Vec::new());
    eventually("everything arrives", || {
        let now = held(&slow);
        most = most.max(now);
        assert!(now <= CREDITS + one, "{now} bytes are received and not processed");
        if halfway.is_empty() && received() >= SENDERS * APPENDS / 2 {
            halfway = all();
        }
        // The receiver processes a few messages.
        let done: Vec<_> = slow.host.with(|log| {
            let n = log.permits.len().min(2);
            log.permits.drain(..n).collect()
        });
        drop(done);
        received() == SENDERS * APPENDS
    });
    assert!(most > CREDITS / 2, "the budget is used: {most}");
    // Each sender's share of the credit depends on its speed, so check only that every sender makes progress.
    // Fairness is tested in `pontoon_flow`.
    assert!(halfway.iter().zip(&begun).all(|(now, then)| now > then), "{begun:?}, and then {halfway:?}");
    for sender in &senders {
        let inbound = slow.link(sender.id, Lane::Log, Direction::Inbound).unwrap();
        assert_eq!((inbound.dropped, inbound.refused_frames), (0, 0));
        assert!(sender.host.with(|log| log.unreachable.is_empty()));
        let outbound = sender.link(slow.id, Lane::Log, Direction::Outbound).unwrap();
        assert!(outbound.credit_bytes.is_some());
    }
    slow.host.with(|log| log.permits.clear());
    assert_eq!(held(&slow), 0);
}

/// Entries larger than any flow-control window arrive one at a time, and do not block small messages forever.
fn a_message_larger_than_the_budget_arrives(server: Server) {
    let slow = slow_store(server, 4 << 20);
    let (large, small) = (sender(server, 1, &slow, 4 << 20), sender(server, 2, &slow, 4 << 20));
    for sender in [&large, &small] {
        sender.wait_up(slow.id);
        slow.wait_up(sender.id);
    }
    large.host.set_entries(GroupId(1), 4, 3 << 20);
    small.host.set_entries(GroupId(1), 40, 100 << 10);
    send(&large, slow.id, 0, 4);
    send(&small, slow.id, 0, 40);
    eventually("everything arrives", || {
        let now = held(&slow);
        assert!(now <= CREDITS + (3 << 20) + 200, "{now} bytes are received and not processed");
        slow.host.with(|log| log.permits.drain(..).for_each(drop));
        slow.host.with(|log| log.received.len()) == 44
    });
    for sender in [&large, &small] {
        assert_eq!(slow.link(sender.id, Lane::Log, Direction::Inbound).unwrap().dropped, 0);
    }
}

/// A new stream gets its own flow-control credit. Bytes received on the previous stream still count against
/// the receive budget until they are processed.
fn a_new_stream_has_credits_of_its_own(server: Server) {
    let slow = slow_store(server, 16 << 20);
    let proxy = Proxy::to(slow.address);
    let sender = Store::start(server, 1);
    slow.knows(&sender);
    sender.transport.set_peer(slow.id, proxy.address.to_string());
    sender.wait_up(slow.id);
    slow.wait_up(sender.id);
    sender.host.set_entries(GroupId(1), 1000, ENTRY_BYTES);
    send(&sender, slow.id, 0, 200);
    let starves = || {
        let link = sender.link(slow.id, Lane::Log, Direction::Outbound).unwrap();
        link.connected
            && link.credit_bytes.is_some_and(|left| left < ENTRY_BYTES as u64)
            && link.queued_messages > 0
    };
    eventually("no credit is left", starves);
    // Changing the address breaks the connections, and their messages are reported as lost.
    sender.transport.set_peer(slow.id, slow.address.to_string());
    eventually("a new stream", || {
        sender.link(slow.id, Lane::Log, Direction::Outbound).unwrap().successes >= 2
    });
    eventually("the loss is reported", || sender.host.with(|log| !log.unreachable.is_empty()));
    sender.wait_up(slow.id);
    send(&sender, slow.id, 200, 400);
    // The bytes received on the old stream are unprocessed, so they still use most of the receiver's
    // flow-control credit.
    assert!(held(&slow) <= CREDITS + (ENTRY_BYTES as u64 + 200));
    eventually("all of it", || {
        slow.host.with(|log| log.permits.drain(..).for_each(drop));
        let new = |log: &mut Log| {
            let new =
                log.received.iter().filter(|r| entries_of(&r.2).first().is_some_and(|e| e.index.0 > 200));
            new.count()
        };
        slow.host.with(new) == 400
    });
}
