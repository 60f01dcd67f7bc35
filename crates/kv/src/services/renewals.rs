//! Forwards the keep-alives of one client stream to a remote leader, one at a time, on a stream of their own. After a
//! change of leader the unanswered one is sent again, which is safe because renewals are idempotent.

use std::sync::Arc;

use pontoon_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use pontoon_raft_core::types::{GroupId, StoreId};
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use super::session::Credentials;
use crate::consensus::LeasesElsewhere;

/// An open lease keep-alive stream to the store of the keyspace's leader.
struct Open {
    leader: StoreId,
    requests: mpsc::Sender<LeaseKeepAliveRequest>,
    answers: Streaming<LeaseKeepAliveResponse>,
}

/// Renews leases at a remote leader.
pub(super) struct Renewals {
    group: GroupId,
    elsewhere: Arc<dyn LeasesElsewhere>,
    /// The client's credentials, which the leader checks too.
    shown: Credentials,
    /// The open keep-alive stream to the leader, if it has no request in flight.
    open: Option<Open>,
}

impl Renewals {
    pub(super) fn new(group: GroupId, elsewhere: Arc<dyn LeasesElsewhere>, shown: Credentials) -> Self {
        Self { group, elsewhere, shown, open: None }
    }

    /// Renews a lease at this leader. Returns its TTL, or 0 if there is no such lease.
    ///
    /// # Cancel safety
    /// The lease may or may not be renewed. The next call opens a new stream.
    pub(super) async fn renew(&mut self, leader: StoreId, id: i64) -> Result<i64, Status> {
        let mut open = match self.open.take() {
            Some(open) if open.leader == leader => open,
            _ => {
                let (requests, taken) = mpsc::channel(1);
                let answers = self.elsewhere.keep_alives(leader, self.group, self.shown.with(taken)).await?;
                Open { leader, requests, answers }
            }
        };
        let ended = || Status::unavailable("etcdserver: leader changed");
        open.requests.send(LeaseKeepAliveRequest { id }).await.map_err(|_| ended())?;
        let answer = open.answers.message().await?.ok_or_else(ended)?;
        self.open = Some(open);
        Ok(answer.ttl)
    }
}
