use std::task::Waker;

use bytes::Bytes;
use pontoon_raft_core::message::{Body, Heartbeat, Message};
use pontoon_raft_core::relay::RelayNumber;
use pontoon_raft_core::types::{EntryId, LogIndex, ReplicaId, Term};

use super::waiting::TAKE_ITEMS_MAX;
use super::*;
use crate::api::RelayedProposal;

fn queue(messages: usize, bytes: usize) -> SendQueue {
    let limits = QueueLimits { messages: messages.into(), bytes: bytes.into() };
    SendQueue::new(Arc::new(limits), Arc::default())
}

fn raft(group: u64) -> Item {
    let body = Body::Heartbeat(Heartbeat { leader_commit: LogIndex(0), round: 0, quiesce: false });
    let id = ReplicaId::default();
    Item::Raft(GroupId(group), Message { from: id, to: id, term: Term(1), doubt: None, body })
}

fn proposal(id: u128, bytes: usize) -> Item {
    let data = Bytes::from(vec![0; bytes]);
    Item::Proposal(RelayedProposal {
        group: GroupId(0),
        term: Term(1),
        id: EntryId(id),
        at: RelayNumber { number: 3, floor: 1 },
        asks: false,
        prerequisite: None,
        class: pontoon_flow::Class::Regular,
        data,
    })
}

fn take(queue: &SendQueue, epoch: u64) -> Option<usize> {
    match queue.poll_frame_input(epoch, &Context::from_waker(Waker::noop()), true) {
        Poll::Ready(Some(FrameInput::Items(Content { batch, .. }))) => {
            // Tell the queue that all items fit in the frame.
            queue.sent(epoch, [].into_iter(), &mut Sent::default(), false);
            Some(batch.items.len())
        }
        Poll::Ready(Some(FrameInput::Hello(_))) => Some(0),
        _ => None,
    }
}

fn open(queue: &SendQueue) -> u64 {
    let epoch = queue.begin(pb::Hello::default());
    assert_eq!(take(queue, epoch), Some(0), "the hello comes first");
    assert_eq!(take(queue, epoch), None, "and nothing else before it is answered");
    queue.opened(0, None);
    epoch
}

fn groups(queue: &SendQueue) -> Vec<u64> {
    queue.events().unreachable.into_iter().map(|g| g.0).collect()
}

#[test]
fn limits_hold_and_each_loss_is_reported_once_per_epoch() {
    let queue = queue(3, 10_000);
    let epoch = open(&queue);
    assert_eq!(queue.push([raft(1), raft(2), raft(3)]), Ok(()));
    assert_eq!(queue.push([raft(4), raft(4), raft(5)]), Err(NotQueued::Messages { max: 3 }));
    assert_eq!(groups(&queue), [4, 5]);
    assert!(queue.push([raft(4)]).is_err());
    assert!(groups(&queue).is_empty(), "already reported");
    // Once the queue has drained, losses are reported again.
    assert_eq!(take(&queue, epoch), Some(3));
    assert_eq!(queue.push([raft(1), raft(1), raft(1), raft(4)]), Err(NotQueued::Messages { max: 3 }));
    assert_eq!(groups(&queue), [4]);
    // The frame builder takes all queued items, but only one fits in the frame.
    let Poll::Ready(Some(FrameInput::Items(Content { batch: Batch { items, .. }, .. }))) =
        queue.poll_frame_input(epoch, &Context::from_waker(Waker::noop()), true)
    else {
        panic!("three items wait");
    };
    queue.sent(epoch, items.into_iter().skip(1), &mut Sent::default(), true);
    assert_eq!(queue.push([raft(1), raft(4)]), Err(NotQueued::Messages { max: 3 }));
    assert!(groups(&queue).is_empty(), "the queue has not drained");
    assert_eq!(take(&queue, epoch), Some(3));
    // The byte limit applies, except that an empty queue accepts any size.
    assert_eq!(queue.push([proposal(1, 20_000)]), Ok(()));
    assert!(matches!(queue.push([proposal(2, 1)]), Err(NotQueued::Bytes { max: 10_000, .. })));
    assert!(queue.events().not_sent.is_empty(), "the caller already got the error");
    assert_eq!(queue.status().messages, 1);
}

#[test]
fn a_broken_stream_reports_queued_and_in_flight_messages() {
    let queue = queue(100, 10_000);
    let epoch = open(&queue);
    let sent = |group: u64| {
        let mut sent = Sent { messages: 1, appends: vec![GroupId(group)], ..Sent::default() };
        queue.sent(epoch, [].into_iter(), &mut sent, true);
    };
    // The handshake was frame 1, so this append is frame 2.
    sent(1);
    queue.acknowledged(2);
    sent(2);
    sent(3);
    queue.push([raft(4), proposal(9, 10), raft(4), raft(2)]).unwrap();
    queue.close();
    let events = queue.events();
    let mut groups: Vec<u64> = events.unreachable.iter().map(|g| g.0).collect();
    groups.sort_unstable();
    assert_eq!(groups, [2, 3, 4], "1 has arrived");
    assert_eq!(events.not_sent, [(GroupId(0), EntryId(9), Term(1), 3)]);
    assert_eq!((queue.status().messages, queue.status().bytes), (0, 0));
    assert!(matches!(
        queue.poll_frame_input(epoch, &Context::from_waker(Waker::noop()), true),
        Poll::Ready(None)
    ));
    // While the connection is down, pushes are rejected and no group is notified of a loss twice.
    assert_eq!(queue.push([raft(4), raft(5)]), Err(NotQueued::Down));
    assert_eq!(self::groups(&queue), [5]);
    // During the next connection attempt, messages are queued again.
    let epoch = queue.begin(pb::Hello::default());
    assert_eq!(queue.push([raft(6)]), Ok(()));
    assert_eq!(take(&queue, epoch), Some(0));
    queue.opened(0, None);
    assert_eq!(take(&queue, epoch), Some(1));
    queue.retire();
    assert_eq!(queue.push([raft(7)]), Err(NotQueued::UnknownStore));
}

#[test]
fn acknowledged_frames_are_forgotten_within_two_steps() {
    let queue = queue(100, 10_000);
    let epoch = open(&queue);
    for group in 0..1000u64 {
        let mut sent = Sent { messages: 1, appends: vec![GroupId(group)], ..Sent::default() };
        queue.sent(epoch, [].into_iter(), &mut sent, true);
        if group % 10 == 9 {
            // The peer's acknowledgements stay five frames behind. The handshake counts as a frame.
            queue.acknowledged(group + 2 - 5);
        }
    }
    queue.close();
    let reported = queue.events().unreachable.len();
    assert!((5..=25).contains(&reported), "{reported}");
}

#[test]
fn leftover_items_start_the_next_frame() {
    let queue = queue(100, 10_000);
    let epoch = open(&queue);
    queue.push([raft(1), raft(2), raft(3)]).unwrap();
    let Poll::Ready(Some(FrameInput::Items(Content { batch: Batch { items, .. }, .. }))) =
        queue.poll_frame_input(epoch, &Context::from_waker(Waker::noop()), true)
    else {
        panic!("three items wait");
    };
    let charge = queue.status().bytes;
    assert_eq!(charge, 0);
    queue.push([raft(4)]).unwrap();
    queue.sent(epoch, items.into_iter().skip(1), &mut Sent::default(), true);
    let order: Vec<u64> = queue
        .more(epoch, &mut Vec::new())
        .items
        .iter()
        .map(|item| match item {
            Item::Raft(group, _) => group.0,
            _ => 0,
        })
        .collect();
    assert_eq!(order, [2, 3, 4]);
    assert_eq!((queue.status().messages, queue.status().bytes), (0, 0));
}

/// Polls the queue, and returns the ping, the number of items and the available space.
fn poll(queue: &SendQueue, epoch: u64) -> Option<(Option<u64>, usize, SendCapacity)> {
    match queue.poll_frame_input(epoch, &Context::from_waker(Waker::noop()), true) {
        Poll::Ready(Some(FrameInput::Items(Content { ping, batch, room, .. }))) => {
            Some((ping, batch.items.len(), room))
        }
        _ => None,
    }
}

/// Reports to the queue that a frame of `bytes` was built and sent.
fn made(queue: &SendQueue, epoch: u64, bytes: u64) {
    queue.sent(epoch, [].into_iter(), &mut Sent { messages: 1, bytes, ..Sent::default() }, true);
}

#[test]
fn queued_plus_in_flight_bytes_stay_within_the_limit() {
    const BOUND: usize = 4 << 20;
    let queue = queue(10_000, BOUND);
    let epoch = open(&queue);
    let mut id = 0;
    let mut fill = || {
        id += 1;
        queue.push([proposal(id, 16 << 10)]).is_ok()
    };
    while fill() {}
    assert!(queue.status().bytes <= BOUND / 2, "{:?}", queue.status());
    let mut frame = 1;
    while let Some((ping, items, room)) = poll(&queue, epoch) {
        assert_eq!((ping, items, room.allows_oversized), (None, TAKE_ITEMS_MAX, frame == 1));
        assert_eq!(room.bytes, BOUND / 2 - queue.status().in_flight_bytes);
        frame += 1;
        made(&queue, epoch, 1 << 20);
        while fill() {}
        let held = queue.status();
        assert!(held.bytes + held.in_flight_bytes <= BOUND, "{held:?}");
    }
    assert_eq!(queue.status().in_flight_bytes, BOUND / 2);
    // With this many bytes in flight the peer acknowledges unprompted, so the queue sends no ping.
    queue.acknowledged(frame - 1);
    assert_eq!(queue.status().in_flight_bytes, 1 << 20);
    assert_eq!(poll(&queue, epoch).unwrap().1, TAKE_ITEMS_MAX);
    // A new stream begins with nothing in flight.
    queue.close();
    let held = queue.status();
    assert_eq!((held.messages, held.bytes, held.in_flight_bytes), (0, 0, 0));
}

#[test]
fn an_oversized_message_requests_an_acknowledgement_and_is_sent_alone() {
    let queue = queue(10_000, 200 << 10);
    let epoch = open(&queue);
    queue.push([raft(1)]).unwrap();
    assert_eq!(poll(&queue, epoch).map(|p| p.1), Some(1));
    made(&queue, epoch, 48);
    // This message stands for an append of 190 KiB. Only the frame builder learns the size of its entries.
    queue.push([raft(2)]).unwrap();
    let Poll::Ready(Some(FrameInput::Items(Content { batch: Batch { items, .. }, room, .. }))) =
        queue.poll_frame_input(epoch, &Context::from_waker(Waker::noop()), true)
    else {
        panic!("one item waits");
    };
    assert_eq!(room, SendCapacity { bytes: (100 << 10) - 48, allows_oversized: false, credit: u64::MAX });
    // Return the message to the queue: it did not fit in the in-flight window, so the frame was empty.
    queue.sent(epoch, items.into_iter(), &mut Sent::default(), false);
    // Only 48 bytes are in flight, too few for the peer to acknowledge unprompted. The queue therefore sends
    // one ping to request an acknowledgement.
    queue.ping(5);
    assert_eq!(poll(&queue, epoch).map(|p| (p.0, p.1)), Some((Some(5), 0)));
    assert_eq!(poll(&queue, epoch), None);
    queue.acknowledged(2);
    let (ping, items, room) = poll(&queue, epoch).expect("room");
    assert_eq!((ping, items, room.allows_oversized), (None, 1, true));
    made(&queue, epoch, 190 << 10);
    queue.push([raft(1)]).unwrap();
    assert_eq!(poll(&queue, epoch).map(|p| (p.0, p.1)), Some((Some(5), 0)), "asked again");
    assert_eq!(poll(&queue, epoch), None);
}

/// Without flow-control credit, messages wait for a grant. The queue requests credit once, and pings and
/// acknowledgements do not unblock the messages.
#[test]
fn without_credit_the_queue_blocks_and_requests_more() {
    let queue = queue(100, 10_000);
    let epoch = queue.begin(pb::Hello::default());
    assert_eq!(take(&queue, epoch), Some(0));
    queue.opened(0, Some(1_000));
    queue.push([raft(1), raft(2)]).unwrap();
    let next = || match queue.poll_frame_input(epoch, &Context::from_waker(Waker::noop()), true) {
        Poll::Ready(Some(FrameInput::Items(Content { ping, wants, batch, room, .. }))) => {
            Some((ping, wants, batch.items, room.credit))
        }
        _ => None,
    };
    let (_, wants, items, credit) = next().unwrap();
    assert_eq!((wants, items.len(), credit), (None, 2, 1_000));
    // The first item consumed 700 bytes of credit, and the second needs 400.
    let mut sent = Sent { messages: 1, charge: 700, starved: Some(400), ..Sent::default() };
    queue.sent(epoch, items.into_iter().skip(1), &mut sent, true);
    assert_eq!(queue.status().credit_bytes, Some(300));
    let (_, wants, items, _) = next().unwrap();
    assert_eq!((wants, items.len()), (Some(1_100), 0));
    assert!(queue.more(epoch, &mut Vec::new()).items.is_empty());
    queue.sent(epoch, [].into_iter(), &mut Sent::default(), true);
    queue.acknowledged(3);
    queue.ping(5);
    let (ping, wants, items, _) = next().unwrap();
    assert_eq!((ping, wants, items.len()), (Some(5), None, 0));
    queue.credited(1_050);
    assert!(next().is_none(), "not enough");
    queue.credited(900);
    queue.credited(1_100);
    let (_, _, items, credit) = next().unwrap();
    assert_eq!((items.len(), credit), (1, 400));
    // A new stream does not inherit the old stream's wait for credit.
    queue.sent(epoch, items.into_iter(), &mut Sent { starved: Some(500), ..Sent::default() }, false);
    queue.close();
    let epoch = queue.begin(pb::Hello::default());
    assert_eq!(take(&queue, epoch), Some(0));
    queue.opened(0, None);
    queue.push([raft(3)]).unwrap();
    assert_eq!(take(&queue, epoch), Some(1));
}

/// Small messages overtake a large forwarded command, even within the same group. Only a query for that
/// command's status stays behind it.
#[test]
fn small_commands_overtake_large_ones() {
    const LARGE: usize = 1 << 20;
    let queue = queue(100, 8 << 20);
    let epoch = queue.begin(pb::Hello::default());
    assert_eq!(take(&queue, epoch), Some(0));
    queue.opened(0, None);
    queue.push([proposal(1, LARGE), proposal(2, LARGE)]).unwrap();
    assert!(matches!(queue.push([proposal(3, LARGE)]), Err(NotQueued::Bytes { .. })), "its caller keeps it");
    assert_eq!(queue.status().counters.dropped, 0);
    let Item::Proposal(mut question) = proposal(2, 0) else { panic!("it is one") };
    question.asks = true;
    queue.push([Item::Proposal(question), proposal(4, 100)]).unwrap();
    assert_eq!(queue.status().messages, 4);
    assert_eq!(take(&queue, epoch), Some(1), "the small one");
    let mut ends = Vec::new();
    let mut sent = Sent::default();
    loop {
        let pieces = queue.pieces(epoch, FRAGMENT_BYTES_MAX, &mut sent);
        let Some(piece) = pieces.last() else { break };
        // A group's large commands are sent sequentially, in order.
        assert!(piece.message >= ends.len() as u64);
        ends.resize(usize::try_from(piece.message).unwrap(), 0);
        ends[usize::try_from(piece.message).unwrap() - 1] +=
            pieces.iter().map(|p| p.data.len()).sum::<usize>();
    }
    assert_eq!((ends.len(), sent.messages), (3, 3));
    assert!(ends[0] > LARGE - FRAGMENT_BYTES_MAX && ends[2] < 2 * FRAGMENT_BYTES_MAX, "{ends:?}");
    assert_eq!((queue.status().messages, queue.status().bytes), (0, 0));
    // A large forwarded command whose first fragment has not been sent when the stream breaks is reported as
    // not sent.
    queue.push([proposal(5, LARGE), proposal(6, LARGE)]).unwrap();
    let _ = queue.pieces(epoch, FRAGMENT_BYTES_MAX, &mut sent);
    queue.close();
    let lost: Vec<u128> = queue.events().not_sent.iter().map(|(_, id, ..)| id.0).collect();
    assert_eq!(lost, [5, 6]);
}
