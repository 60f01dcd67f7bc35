//! Writes that a keyspace accepts although its quota has raised the alarm NOSPACE, because they lead out of that state.
//!
//! Such a write follows a command that clears the alarm. The stores still reject other writes by the keyspace's size, and the
//! first of those raises the alarm again.

use std::sync::PoisonError;
use std::time::Duration;

use pontoon_platform::time::Instant;
use pontoon_proto::etcdserverpb::request_op::Request;
use pontoon_proto::etcdserverpb::{AuthDisableResponse, RequestOp, TxnRequest, TxnResponse};
use prost::Message as _;
use tonic::Status;

use super::EtcdServices;
use super::session::Session;
use crate::command::Command;
use crate::consensus::Consensus;
use crate::error::EtcdError;
use crate::nesting::TxnReply;

/// The number of attempts to get a write past the alarm, which the keyspace's writers raise again at once.
const ATTEMPTS: usize = 50;

/// The key in which Kubernetes' API servers agree on their next compaction. They do not compact unless they can write it.
const COMPACTOR_KEY: &[u8] = b"compact_rev_key";
/// The largest transaction of that compactor, and the shortest interval between two of them at one store. They bound the growth
/// of a full keyspace to about 2 MB a day. An API server sends one every five minutes.
const COMPACTOR_BYTES_MAX: usize = 256;
const COMPACTOR_INTERVAL: Duration = Duration::from_secs(10);

fn is_of_compactor(txn: &TxnRequest) -> bool {
    let is_own = |op: &RequestOp| match &op.request {
        Some(Request::RequestPut(put)) => put.key == COMPACTOR_KEY && !put.ignore_value,
        Some(Request::RequestRange(range)) => range.key == COMPACTOR_KEY && range.range_end.is_empty(),
        _ => false,
    };
    txn.success.iter().chain(&txn.failure).all(is_own) && txn.encoded_len() <= COMPACTOR_BYTES_MAX
}

impl Session {
    /// Returns whether `txn` is the turn of the API servers' compactor in a keyspace that is over its quota.
    pub(super) fn admits_compactor(&self, txn: &TxnRequest) -> bool {
        if !is_of_compactor(txn) || !self.is_over_quota() {
            return false;
        }
        let mut last = self.compactor_admitted.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = last.is_none_or(|last| last.elapsed() >= COMPACTOR_INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}

impl<C: Consensus> EtcdServices<C> {
    /// Executes a transaction, even if the quota has raised the alarm. An alarm that a client has raised still stops it.
    pub(super) async fn execute_past_quota(
        &self,
        session: &Session,
        txn: TxnRequest,
    ) -> Result<TxnResponse, Status> {
        let command = session.wrap(Command::Txn(txn).encode());
        let clear = Command::Quota { over: false, member: self.consensus().store_id().0 }.encode();
        for _ in 0..ATTEMPTS {
            // Propose both commands at once, so that they are very likely adjacent in the log.
            let cleared = async {
                match session.is_over_quota() {
                    true => self.execute::<AuthDisableResponse>(session, clear.clone()).await.map(drop),
                    false => Ok(()),
                }
            };
            let (_, written) =
                futures_util::future::join(cleared, self.execute_for(session, command.clone())).await;
            match written? {
                Ok(TxnReply(response)) => return Ok(response),
                Err(EtcdError::NoSpace) if session.is_over_quota() => {}
                Err(error) => return Err(error.status()),
            }
        }
        Err(EtcdError::NoSpace.status())
    }
}
