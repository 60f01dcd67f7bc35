//! Feeds arbitrary bytes to frame validation, and asserts the properties of what it accepts. The fuzz target and the
//! corpus replay both use this.

use bytes::Bytes;
use pontoon_raft_core::message::{Body, Entries, Message};
use pontoon_raft_core::types::{GroupId, StoreId};
use pontoon_transport::internal::pass_gate;

const FROM: StoreId = StoreId(0xa);
const TO: StoreId = StoreId(0xb);
/// The largest number that validation accepts.
const NUMBER_MAX: u64 = 1 << 62;

/// Validates `data` as a frame, and returns whether it was accepted.
pub(crate) fn exercise(data: &[u8]) -> bool {
    let Ok(messages) = pass_gate(Bytes::copy_from_slice(data), FROM, TO) else { return false };
    for (_, message) in &messages {
        assert_sound(message);
    }
    // Validation is deterministic.
    assert_eq!(pass_gate(Bytes::copy_from_slice(data), FROM, TO), Ok::<Vec<(GroupId, Message)>, _>(messages));
    true
}

fn assert_sound(message: &Message) {
    assert_eq!((message.from.store, message.to.store), (FROM, TO), "a peer cannot claim other store ids");
    assert!(message.term.0 <= NUMBER_MAX);
    match &message.body {
        Body::AppendEntries(append) => {
            let Entries::Inline(entries) = &append.entries else { panic!("an interval off the wire") };
            let (mut index, mut term) = (append.prev_log_index, append.prev_log_term);
            for entry in entries {
                assert_eq!(entry.index, index.next());
                assert!(entry.term >= term && entry.term <= message.term && entry.term.0 > 0);
                (index, term) = (entry.index, entry.term);
            }
        }
        Body::Heartbeat(heartbeat) => {
            assert!(heartbeat.leader_commit.0 <= NUMBER_MAX && heartbeat.round <= NUMBER_MAX);
        }
        Body::HeartbeatReply { round } => assert!(*round <= NUMBER_MAX),
        Body::InstallSnapshot(meta) => assert!(!meta.configuration.voters.is_empty()),
        _ => {}
    }
}
