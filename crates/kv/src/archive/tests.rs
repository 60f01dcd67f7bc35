use std::collections::BTreeSet;
use std::path::Path;

use bytes::Bytes;
use pontoon_node::state_machine::{Committed, StateMachine as _};
use pontoon_proto::etcdserverpb::{
    AuthDisableResponse, AuthUserAddRequest, AuthUserDeleteRequest, CompactionRequest, DeleteRangeRequest,
    LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
};
use pontoon_proto::v1::{FollowRequest, Replay};
use pontoon_raft_core::types::{EntryId, GroupId, Term};
use prost::Message as _;

use super::*;
use crate::auth::AuthChange;
use crate::command::{Command, RestoreStep, decode_reply};
use crate::engine::Engine;
use crate::engine::tables::EngineOptions;
use crate::mvcc::apply::KeyspaceMachine;
use crate::mvcc::frames::Parser;

fn open(dir: &Path) -> (Engine, KeyspaceMachine) {
    let engine = Engine::open(dir, &EngineOptions::default()).unwrap();
    let machine = engine.open_keyspace(GroupId(3)).unwrap();
    (engine, machine)
}

fn apply(machine: &mut KeyspaceMachine, command: &Command) {
    let index = machine.applied().next();
    let id = EntryId(u128::from(index.0));
    let entry = Committed { index, term: Term(2), id, command: Some(command.encode()), wants_reply: true };
    let reply = machine.apply(&[entry]).unwrap().remove(0);
    decode_reply::<AuthDisableResponse>(reply).unwrap().unwrap();
}

/// One full or incremental backup file, and its metadata.
struct Piece {
    mark: KeyspaceMark,
    compact_revision: i64,
    is_whole: bool,
    is_complete: bool,
    bytes: Vec<u8>,
}

fn ship(machine: &KeyspaceMachine, since: Option<&KeyspaceMark>) -> Option<Piece> {
    let mut shipment = machine.keyspace().shipment(since).unwrap();
    let mut bytes = Vec::new();
    while let Some(more) = shipment.read().unwrap() {
        bytes.extend_from_slice(&more);
    }
    let Shipment { mark, compact_revision, is_whole, is_complete, is_needed, .. } = shipment;
    is_needed.then_some(Piece { mark, compact_revision, is_whole, is_complete, bytes })
}

fn join(pieces: &[Piece], revision: i64) -> Vec<u8> {
    let compact_revision = pieces.last().map_or(-1, |piece| piece.compact_revision);
    let mut joined = Joined::new(Vec::new(), revision, compact_revision);
    for piece in pieces {
        joined.begin(piece.is_complete);
        piece.bytes.chunks(777).for_each(|bytes| joined.feed(bytes).unwrap());
        joined.end().unwrap();
    }
    joined.finish().unwrap()
}

fn restore(image: &[u8], machine: &mut KeyspaceMachine) {
    let mut parser = Parser::default();
    parser.feed(image);
    let header = parser.header().unwrap().unwrap();
    let (revision, compact_revision) = (header.revision, header.compact_revision);
    apply(machine, &Command::Restore(RestoreStep::Begin { revision, compact_revision, attempt: 1 }));
    let mut pieces = 0;
    while let Some(frame) = parser.next().unwrap() {
        apply(machine, &Command::Restore(RestoreStep::Piece { number: pieces, frames: frame.bytes }));
        pieces += 1;
    }
    assert!(parser.ended() && parser.rest().is_empty());
    apply(machine, &Command::Restore(RestoreStep::End { pieces }));
}

fn put(n: i64, lease: i64) -> Command {
    let (key, value) = (format!("k{}", n % 17).into(), Bytes::from(format!("v{n}")));
    Command::Put(PutRequest { key, value, lease, ..PutRequest::default() })
}

fn assert_same(restored: &KeyspaceMachine, shipped: &KeyspaceMachine) {
    let (new, old) = (restored.keyspace(), shipped.keyspace());
    assert_eq!(new.hash_kv(0).unwrap(), old.hash_kv(0).unwrap());
    assert_eq!(BTreeSet::from_iter(new.leases().ids()), BTreeSet::from_iter(old.leases().ids()));
    for id in old.leases().ids() {
        let keys = |machine: &KeyspaceMachine| {
            let keyspace = machine.keyspace();
            keyspace.keys_of_lease(id, &mut keyspace.answers().meter()).unwrap()
        };
        assert_eq!(keys(restored), keys(shipped), "of lease {id}");
    }
    assert_eq!(new.control().auth.users(), old.control().auth.users());
}

#[test]
fn joined_backups_restore_the_last_uploaded_state() {
    let dir = tempfile::tempdir().unwrap();
    let (_engine, mut machine) = open(dir.path());
    let grant = |id| Command::LeaseGrant(LeaseGrantRequest { ttl: 600, id });
    apply(&mut machine, &grant(7));
    let mut pieces = Vec::new();
    for n in 0..60 {
        apply(&mut machine, &put(n, if n % 3 == 0 { 7 } else { 0 }));
        match n {
            10 => apply(&mut machine, &grant(8)),
            20 => apply(&mut machine, &put(3, 8)),
            25 => {
                let delete =
                    DeleteRangeRequest { key: "k1".into(), range_end: "k3".into(), ..Default::default() };
                apply(&mut machine, &Command::DeleteRange(delete));
            }
            30 => apply(&mut machine, &Command::LeaseRevoke(LeaseRevokeRequest { id: 8 })),
            40 => {
                let user = AuthUserAddRequest {
                    name: "root".into(),
                    hashed_password: "h".into(),
                    ..Default::default()
                };
                apply(&mut machine, &Command::Auth(AuthChange::UserAdd(user)));
            }
            _ => {}
        }
        if n % 4 == 0 {
            let since = pieces.last().map(|piece: &Piece| piece.mark);
            pieces.extend(ship(&machine, since.as_ref()));
            assert!(ship(&machine, pieces.last().map(|piece| &piece.mark)).is_none(), "nothing is new");
        }
    }
    pieces.extend(ship(&machine, pieces.last().map(|piece| piece.mark).as_ref()));
    assert!(pieces[0].is_whole && pieces[1..].iter().all(|piece| !piece.is_whole));
    assert!(pieces[1..].iter().any(|piece| !piece.is_complete));
    assert!(pieces.iter().map(|piece| piece.mark.moment).is_sorted());

    let fresh = tempfile::tempdir().unwrap();
    let (_other, mut restored) = open(fresh.path());
    restore(&join(&pieces, machine.keyspace().revision()), &mut restored);
    assert_same(&restored, &machine);

    // A duplicate backup file from a second leader has no effect, and any earlier revision can be restored.
    let again = ship(&machine, Some(&KeyspaceMark { others: None, ..pieces[3].mark })).unwrap();
    pieces.push(again);
    for revision in [2, 9, 31] {
        let fresh = tempfile::tempdir().unwrap();
        let (_other, mut restored) = open(fresh.path());
        restore(&join(&pieces, revision), &mut restored);
        let (new, old) =
            (restored.keyspace().hash_kv(0).unwrap(), machine.keyspace().hash_kv(revision).unwrap());
        assert_eq!((new.hash, new.revision), (old.hash, revision));
    }
}

#[test]
fn compacted_history_forces_a_new_full_backup() {
    let dir = tempfile::tempdir().unwrap();
    let (_engine, mut machine) = open(dir.path());
    (0..40).for_each(|n| apply(&mut machine, &put(n, 0)));
    let first = ship(&machine, None).unwrap();
    (40..80).for_each(|n| apply(&mut machine, &put(n, 0)));
    apply(&mut machine, &Command::Compact(CompactionRequest { revision: 70, physical: true }));
    let keyspace = machine.keyspace();
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(keyspace.compacted(70));
    assert!(ship(&machine, Some(&first.mark)).unwrap().is_whole);
    let second = ship(&machine, None).unwrap();
    apply(&mut machine, &put(80, 0));
    assert!(!ship(&machine, Some(&second.mark)).unwrap().is_whole);
    // A truncated backup file is rejected.
    let mut joined = Joined::new(Vec::new(), 9, -1);
    joined.begin(true);
    joined.feed(&second.bytes[..second.bytes.len() - 1]).unwrap();
    assert!(joined.end().is_err());
}

#[test]
fn a_key_keeps_a_lease_that_ended_later_in_the_same_piece() {
    let dir = tempfile::tempdir().unwrap();
    let (_engine, mut machine) = open(dir.path());
    let grant = |id| Command::LeaseGrant(LeaseGrantRequest { ttl: 600, id });
    apply(&mut machine, &grant(7));
    let first = ship(&machine, None).unwrap();
    apply(&mut machine, &grant(8));
    apply(&mut machine, &put(1, 7));
    apply(&mut machine, &put(2, 8));
    for id in [7, 8] {
        apply(&mut machine, &Command::LeaseRevoke(LeaseRevokeRequest { id }));
    }
    let second = ship(&machine, Some(&first.mark)).unwrap();
    let fresh = tempfile::tempdir().unwrap();
    let (_other, mut restored) = open(fresh.path());
    restore(&join(&[first, second], 3), &mut restored);
    let keyspace = restored.keyspace();
    for (id, key) in [(7, "k1"), (8, "k2")] {
        assert_eq!(keyspace.keys_of_lease(id, &mut keyspace.answers().meter()).unwrap(), [key]);
    }
    assert_eq!(BTreeSet::from_iter(keyspace.leases().ids()), [7, 8].into());
}

#[test]
fn a_piece_has_only_the_leases_and_users_that_changed() {
    let dir = tempfile::tempdir().unwrap();
    let (_engine, mut machine) = open(dir.path());
    let grant = |id| Command::LeaseGrant(LeaseGrantRequest { ttl: 600, id });
    let add = |name: &str| {
        let user =
            AuthUserAddRequest { name: name.into(), hashed_password: "h".into(), ..Default::default() };
        Command::Auth(AuthChange::UserAdd(user))
    };
    (1..=200).for_each(|id| apply(&mut machine, &grant(id)));
    apply(&mut machine, &add("old"));
    let (mut pieces, mut before) = (vec![ship(&machine, None).unwrap()], machine.keyspace().cut().unwrap());
    let delete = Command::Auth(AuthChange::UserDelete(AuthUserDeleteRequest { name: "old".into() }));
    let revoke = Command::LeaseRevoke(LeaseRevokeRequest { id: 7 });
    for commands in [[grant(500), add("new")], [put(1, 500), delete], [put(2, 7), revoke]] {
        commands.iter().for_each(|command| apply(&mut machine, command));
        let cut = machine.keyspace().cut().unwrap();
        let mut shipment = cut.since(&before.mark(), Some(&before.side_records())).unwrap();
        let bytes = shipment.read().unwrap().unwrap().to_vec();
        assert!(bytes.len() < pieces[0].bytes.len() / 10, "{}", bytes.len());
        let Shipment { mark, compact_revision, is_whole, is_complete, .. } = shipment;
        pieces.push(Piece { mark, compact_revision, is_whole, is_complete, bytes });
        before = cut;
    }
    let restored_at = |revision| {
        let fresh = tempfile::tempdir().unwrap();
        let (engine, mut restored) = open(fresh.path());
        restore(&join(&pieces, revision), &mut restored);
        (restored, engine, fresh)
    };
    assert_same(&restored_at(4).0, &machine);
    assert!(restored_at(3).0.keyspace().leases().ids().contains(&7), "a key has it before the revocation");
}

#[test]
fn no_backup_is_taken_during_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let (_engine, mut machine) = open(dir.path());
    let first = ship(&machine, None).unwrap();
    apply(
        &mut machine,
        &Command::Restore(RestoreStep::Begin { revision: 50, compact_revision: -1, attempt: 1 }),
    );
    assert!(machine.keyspace().shipment(Some(&first.mark)).is_err());
}

#[test]
fn contents_tell_keyspaces_of_the_same_revision_apart() {
    let contents = |values: &[i64], revision| {
        let dir = tempfile::tempdir().unwrap();
        let (_engine, mut machine) = open(dir.path());
        values.iter().for_each(|n| apply(&mut machine, &put(*n, 0)));
        let (mut saved, mut hasher) = (machine.keyspace().saved().unwrap(), ContentsHasher::new(revision));
        while let Some(bytes) = saved.read().unwrap() {
            hasher.feed(&bytes).unwrap();
        }
        hasher.finish().unwrap()
    };
    let saved = contents(&[1, 2], 3);
    assert!(saved.keys.is_some() && !saved.is_blank);
    assert_eq!(contents(&[1, 2, 18], 3), saved, "later writes do not count");
    assert_ne!(contents(&[1, 19], 3).keys, saved.keys);
    assert_eq!(contents(&[1], 3).keys, None);
    assert!(contents(&[], 1).is_blank);
}

/// Creates a blank copy that takes [`Replay`] requests.
fn blank_copy(dir: &Path) -> (Engine, KeyspaceMachine) {
    let (engine, mut copy) = open(dir);
    apply(&mut copy, &Command::Restore(RestoreStep::Begin { revision: 1, compact_revision: -1, attempt: 1 }));
    apply(&mut copy, &Command::Restore(RestoreStep::GoOn { pieces: 0 }));
    (engine, copy)
}

/// Returns the requests that apply a piece to a copy. `limits` replaces the sizes of a request and of its retained positions.
fn requests(copy: &KeyspaceMachine, piece: &Piece, limits: Option<(usize, usize)>) -> Vec<Replay> {
    let restore = copy.keyspace().unfinished_restore().unwrap();
    let reached = restore.revision.max(restore.last.unwrap().revision);
    let mut replayer = Replayer::new(reached, piece.is_whole, piece.is_complete);
    if let Some(limits) = limits {
        (replayer.request_bytes, replayer.retained_bytes_max) = limits;
    }
    let mut requests: Vec<_> = piece.bytes.chunks(7777).flat_map(|it| replayer.feed(it).unwrap()).collect();
    requests.push(replayer.finish().unwrap());
    requests
}

fn replay(copy: &mut KeyspaceMachine, requests: &[Replay]) {
    for request in requests {
        let pieces = copy.keyspace().unfinished_restore().unwrap().pieces;
        let request =
            FollowRequest { replay: Some(Replay { pieces, ..request.clone() }), ..Default::default() };
        apply(copy, &Command::Restore(RestoreStep::Follow(request.encode_to_vec().into())));
    }
}

fn put_all(keys: impl Iterator<Item = usize>, value: &Bytes) -> Command {
    use pontoon_proto::etcdserverpb::request_op::Request;
    use pontoon_proto::etcdserverpb::{RequestOp, TxnRequest};
    let put =
        |n| PutRequest { key: format!("k{n:04}").into(), value: value.clone(), ..PutRequest::default() };
    let success = keys.map(|n| RequestOp { request: Some(Request::RequestPut(put(n))) }).collect();
    Command::Txn(TxnRequest { success, ..TxnRequest::default() })
}

fn current_hash(machine: &KeyspaceMachine) -> u64 {
    machine.keyspace().unchecked_cut().unwrap().hash().unwrap()
}

#[test]
fn a_revision_that_exceeds_a_log_entry_is_replayed_in_small_requests() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let ((_one, mut source), (_other, mut copy)) = (open(dirs[0].path()), blank_copy(dirs[1].path()));
    apply(&mut source, &put_all(0..2000, &vec![7; 10_000].into()));
    let piece = ship(&source, None).unwrap();
    // The second attempt begins within the revision.
    for count in [3, usize::MAX] {
        let requests = requests(&copy, &piece, None);
        assert!(requests.iter().all(|request| request.encoded_len() < 1 << 20));
        replay(&mut copy, &requests[..count.min(requests.len())]);
    }
    assert_eq!(current_hash(&copy), current_hash(&source));
}

#[test]
fn a_full_backup_completes_a_copy_that_was_interrupted_at_any_request() {
    const LIMITS: Option<(usize, usize)> = Some((100, 120));
    let dir = tempfile::tempdir().unwrap();
    let (_engine, mut source) = open(dir.path());
    apply(&mut source, &put_all(0..40, &"old".into()));
    let first = ship(&source, None).unwrap();
    apply(&mut source, &put_all((0..40).step_by(2), &"new".into()));
    let changes = ship(&source, Some(&first.mark)).unwrap();
    let delete = DeleteRangeRequest { key: "k0010".into(), range_end: "k0020".into(), ..Default::default() };
    apply(&mut source, &Command::DeleteRange(delete));
    apply(&mut source, &put_all(39..42, &"last".into()));
    let revision = source.keyspace().revision();
    apply(&mut source, &Command::Compact(CompactionRequest { revision, physical: true }));
    let full = ship(&source, None).unwrap();

    for (changes_sent, full_sent) in (0..8).flat_map(|n| [0, 1, 3, 5, 7].map(|m| (n, m))) {
        let dir = tempfile::tempdir().unwrap();
        let (_engine, mut copy) = blank_copy(dir.path());
        for (piece, count) in [(&first, 99), (&changes, changes_sent), (&full, full_sent), (&full, 99)] {
            let requests = requests(&copy, piece, LIMITS);
            assert!(requests.iter().all(|request| request.encoded_len() < 300));
            replay(&mut copy, &requests[..count.min(requests.len())]);
        }
        assert_eq!(current_hash(&copy), current_hash(&source), "{changes_sent} and {full_sent} requests");
    }
}
