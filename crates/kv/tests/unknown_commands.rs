//! A replica stops at a command of a later release, and no client can make it stop.

use bytes::Bytes;
use pontoon_kv::{Command, Engine, EngineOptions, Limits};
use pontoon_node::internal::UnknownCommand;
use pontoon_node::state_machine::{Committed, StateMachine};
use pontoon_proto::etcdserverpb::kv_server::Kv as _;
use pontoon_proto::etcdserverpb::maintenance_server::Maintenance as _;
use pontoon_proto::etcdserverpb::request_op::Request as Op;
use pontoon_proto::etcdserverpb::{AlarmRequest, Compare, PutRequest, RequestOp, TxnRequest};
use pontoon_proto::v1::restore_server::Restore as _;
use pontoon_proto::v1::{FollowRequest, HandOverRequest, RewindStep, RewriteRequest};
use pontoon_raft_core::types::{EntryId, GroupId, LogIndex, Term};
use tonic::{Code, Request};

use crate::support::Running;

const GROUP: GroupId = GroupId(1);

/// Checks that the state machine from `open` stops at `command`, and keeps the state from before it.
fn stops_at<M: StateMachine>(command: &[u8], open: impl Fn(&Engine) -> M) {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), &EngineOptions::default()).unwrap();
    let entry = |index, command| Committed {
        index: LogIndex(index),
        term: Term(1),
        id: EntryId::NONE,
        command,
        wants_reply: false,
    };
    open(&engine).apply(&[entry(1, None)]).unwrap();
    for _ in 0..2 {
        let mut machine = open(&engine);
        assert_eq!(machine.applied(), LogIndex(1));
        let error =
            machine.apply(&[entry(2, Some(Bytes::copy_from_slice(command))), entry(3, None)]).unwrap_err();
        assert_eq!(error.source.unwrap().downcast_ref(), Some(&UnknownCommand(LogIndex(2))), "{command:?}");
        machine.apply(&[entry(3, None)]).unwrap_err();
        engine.damage().report_failing(GROUP);
        assert!(
            engine.damage().take_failing().is_empty() && !engine.is_suspect(),
            "the state is not replaced"
        );
    }
}

#[test]
fn a_keyspace_stops_at_an_unknown_command() {
    let put = Command::Put(PutRequest { key: "k".into(), ..PutRequest::default() }).encode();
    let later_format = [&[2], &put[1..]].concat();
    let with_idempotency_key = [&[1, 8][..], &[0; 15], &[1], &[1, 99]].concat();
    let (later_kind, later_auth_change, later_restore_step) =
        ([1, 99], [1, 13, 99], [&[1, 14, 99][..], &[0; 8]].concat());
    for command in
        [&later_format[..], &later_kind, &later_auth_change, &later_restore_step, &with_idempotency_key]
    {
        stops_at(command, |engine| engine.open_keyspace(GROUP).unwrap());
    }
}

#[test]
fn a_log_stops_at_an_unknown_command() {
    stops_at(&[2], |engine| engine.open_log(GROUP).unwrap());
}

/// The test's consensus panics if the state machine stops.
#[tokio::test]
async fn unknown_values_and_deep_nesting_in_requests_stop_no_replica() {
    let running = Running::start_with(Limits { txn_ops_max: 1000, ..Limits::default() }).await;
    let services = &running.services;
    let op = |request| vec![RequestOp { request: Some(request) }];
    let put = op(Op::RequestPut(PutRequest { key: "k".into(), ..PutRequest::default() }));
    let compare = vec![Compare { key: "k".into(), target: 99, result: 99, ..Compare::default() }];
    let innermost = TxnRequest { compare, success: put, failure: Vec::new() };
    let nest = |inner, _| TxnRequest { success: op(Op::RequestTxn(inner)), ..TxnRequest::default() };
    let _ = services.txn(Request::new(innermost.clone())).await;
    let too_deep = services.txn(Request::new((0..129).fold(innermost, nest))).await;
    assert_eq!(too_deep.unwrap_err().code(), Code::InvalidArgument);

    let step = Some(RewindStep { attempt: 1, action: 99, ..RewindStep::default() });
    services.rewrite(Request::new(RewriteRequest { step, ..RewriteRequest::default() })).await.unwrap_err();
    let step = Some(RewindStep::default());
    services.rewrite(Request::new(RewriteRequest { step, ..RewriteRequest::default() })).await.unwrap_err();
    services.hand_over(Request::new(HandOverRequest::default())).await.unwrap_err();
    services.hand_over(Request::new(HandOverRequest { id: 1 << 63, action: 99, raise_by: 0 })).await.unwrap();
    services.follow(Request::new(FollowRequest::default())).await.unwrap_err();
    let _ = services.alarm(Request::new(AlarmRequest { action: 99, member_id: 1, alarm: 99 })).await;
    services.put(Request::new(PutRequest { key: "k".into(), ..PutRequest::default() })).await.unwrap();
}
