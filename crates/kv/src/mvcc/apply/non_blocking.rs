//! Applies writes of a few single keys without blocking, so that a shard can do it.
//!
//! Such a write changes nothing but the writer's uncommitted batch. If it needs a page from disk, the batch is discarded,
//! and the apply worker executes the entries again.

use bytes::Bytes;
use pontoon_node::state_machine::{Committed as Entry, NonBlocking};
use pontoon_proto::etcdserverpb::PutRequest;
use pontoon_proto::etcdserverpb::request_op::Request;

use super::KeyspaceMachine;
use crate::access::Admission;
use crate::command::{Command, decode_wrapped};
use crate::db;
use crate::idempotency_key::IdempotencyKey;

/// The most comparisons and operations of a transaction, in both branches. Kubernetes' transactions have three.
const TXN_PARTS_MAX: usize = 6;

impl NonBlocking for KeyspaceMachine {
    fn try_prepare(&mut self, batch: &[Entry]) -> Option<Vec<Bytes>> {
        if self.broken {
            return None;
        }
        let committed = self.writer.meta.clone();
        let execute = || batch.iter().map(|entry| self.try_execute(entry)).collect();
        let replies: Option<Vec<Bytes>> = db::if_certainly_in_memory(execute).flatten();
        match replies {
            Some(_) => self.writer.join_shared_batch(),
            None => self.writer.discard(committed),
        }
        replies
    }

    fn try_write(&mut self) -> bool {
        self.writer.try_settle()
    }
}

impl KeyspaceMachine {
    /// Executes an entry if it is a small write. The apply worker reports errors, when it meets them again.
    fn try_execute(&mut self, entry: &Entry) -> Option<Bytes> {
        if (entry.index, entry.term) != (self.writer.meta.applied.next(), self.writer.meta.term)
            || self.shared.is_marked(entry.index)
        {
            return None;
        }
        let admission = Admission::of(entry.command.as_ref()?, self.writer.control.access_revision());
        let Admission::Execute(command) = admission else { return None };
        let (None, command) = IdempotencyKey::split(&command) else { return None };
        let decoded = decode_wrapped(&command).ok().filter(|(_, _, command)| self.is_small(command))?;
        let reply = self.execute_decoded(decoded, entry, entry.wants_reply).ok()?;
        (self.writer.meta.applied, self.writer.meta.term) = (entry.index, entry.term);
        Some(reply)
    }

    /// Whether a command touches only a few keys, and commits nothing by itself.
    fn is_small(&self, command: &Command) -> bool {
        // With authentication, a put with a lease is authorized for all keys of that lease. A put that keeps its value may
        // commit a step.
        let is_small_put = |put: &PutRequest| {
            !put.ignore_value && (put.lease == 0 || !self.writer.control.auth.is_enabled())
        };
        match command {
            Command::Put(put) => is_small_put(put),
            Command::DeleteRange(delete) => delete.range_end.is_empty(),
            Command::Txn(txn) => {
                txn.compare.len() + txn.success.len() + txn.failure.len() <= TXN_PARTS_MAX
                    && txn.compare.iter().all(|compare| compare.range_end.is_empty())
                    && txn.success.iter().chain(&txn.failure).all(|op| match &op.request {
                        Some(Request::RequestPut(put)) => is_small_put(put),
                        Some(Request::RequestDeleteRange(delete)) => delete.range_end.is_empty(),
                        Some(Request::RequestRange(range)) => {
                            range.range_end.is_empty() && range.revision == 0
                        }
                        Some(Request::RequestTxn(_)) | None => false,
                    })
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_node::state_machine::StateMachine as _;
    use pontoon_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
    use pontoon_proto::etcdserverpb::{Compare, DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest};
    use pontoon_raft_core::types::GroupId;

    use super::*;
    use crate::db::simulated_disk::Disk;
    use crate::mvcc::test_store::{apply, delete_from, entries, mix, noise, open, put};

    /// Kubernetes' update: a put if the key has a given version, and otherwise a read.
    fn update(key: Bytes, version: i64, read: RangeRequest) -> Command {
        let op = |request| RequestOp { request: Some(request) };
        let (target, target_union) = (CompareTarget::Version.into(), Some(TargetUnion::Version(version)));
        let put =
            PutRequest { key: key.clone(), value: "new".into(), prev_kv: true, ..PutRequest::default() };
        Command::Txn(TxnRequest {
            compare: vec![Compare { key: key.clone(), target, target_union, ..Compare::default() }],
            success: vec![op(Request::RequestPut(put))],
            failure: vec![op(Request::RequestRange(RangeRequest { key, ..read }))],
        })
    }

    fn command(n: u64) -> Command {
        let key = Bytes::from(format!("key/{}", mix(n) % 300));
        match mix(n + 1) % 24 {
            0 => Command::DeleteRange(delete_from(b"key/98")),
            1 => update(key, 99, RangeRequest { revision: 1, ..RangeRequest::default() }),
            2..5 => Command::DeleteRange(DeleteRangeRequest { key, prev_kv: true, ..Default::default() }),
            5..12 => update(key, (n % 3).cast_signed(), RangeRequest::default()),
            _ => put(key, noise(n, 200)),
        }
    }

    /// The simulated disk cannot tell whether a read would wait, so each page on it makes an attempt fail.
    #[test]
    fn attempts_that_fail_in_either_phase_leave_the_same_state_and_replies_as_the_worker() {
        Disk::run(|_| {
            let (engine, mut machine) = open();
            let mut reference = engine.open_keyspace(GroupId(2)).unwrap();
            let (mut declined, mut unwritten, mut in_place) = (0, 0, 0);
            for round in 0..1500 {
                let mut batch = entries(&machine, (0..=round % 3).map(|n| command(10 * round + 2 * n)));
                batch.iter_mut().for_each(|entry| entry.wants_reply = true);
                let replies = if let Some(replies) = machine.try_prepare(&batch) {
                    *(if machine.try_write() { &mut in_place } else { &mut unwritten }) += 1;
                    machine.publish().unwrap();
                    replies
                } else {
                    declined += 1;
                    assert_eq!(machine.applied().next(), batch[0].index);
                    machine.apply(&batch).unwrap()
                };
                assert_eq!(replies, reference.apply(&batch).unwrap(), "round {round}");
                if round % 40 == 0 {
                    machine.sync().unwrap();
                }
            }
            assert_eq!(machine.keyspace().hash().unwrap(), reference.keyspace().hash().unwrap());
            assert!(declined > 10 && unwritten > 10 && in_place > 10, "{declined} {unwritten} {in_place}");
        });
    }

    #[test]
    fn no_attempt_reads_a_disk_that_might_wait() {
        Disk::run(|_| {
            let (engine, mut machine) = open();
            apply(&mut machine, [put("k", "v")]);
            machine.sync().unwrap();
            let (batch, read) =
                (entries(&machine, [put("k", "w")]), engine.tables().db.disk_usage().read_bytes);
            assert_eq!(machine.try_prepare(&batch), None);
            assert_eq!(engine.tables().db.disk_usage().read_bytes, read);
        });
    }
}
