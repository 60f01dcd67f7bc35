//! Forwards the keep-alives of one client stream to a remote leader, pipelined on a stream of their own. After a change
//! of leader the unanswered ones are sent again, which is safe because renewals are idempotent.
//!
//! Many clients open a stream for each renewal. So a stream to the leader outlives its client's by a moment, for the next one.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use pontoon_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use pontoon_raft_core::types::{GroupId, StoreId};
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use super::session::Credentials;
use crate::access::Authorization;
use crate::consensus::LeasesElsewhere;
use crate::error::outcome;

/// The most keep-alives of one stream that are read and have no response yet. Further ones wait in HTTP/2's flow control.
/// It allows 10,000 renewals a second as long as a response takes at most 200 ms.
pub(super) const IN_FLIGHT_MAX: usize = 2048;

/// The most unused streams that a store keeps, and the longest time that it keeps one.
const IDLE_STREAMS_MAX: usize = 64;
const IDLE_TIME_MAX: Duration = Duration::from_secs(1);

/// An open lease keep-alive stream to the store of the keyspace's leader.
struct Open {
    leader: StoreId,
    requests: mpsc::Sender<LeaseKeepAliveRequest>,
    answers: Streaming<LeaseKeepAliveResponse>,
    /// The number of requests that were sent and have no response yet.
    in_flight: usize,
}

/// The streams to leaders that no client uses, each with its keyspace and its credentials.
#[derive(Clone, Default)]
pub(super) struct IdleStreams(Arc<Mutex<Idle>>);

#[derive(Default)]
struct Idle {
    streams: Vec<(GroupId, Credentials, Open)>,
    /// Whether a task will close the streams.
    will_close: bool,
}

impl std::fmt::Debug for IdleStreams {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IdleStreams").finish_non_exhaustive()
    }
}

impl IdleStreams {
    fn lock(&self) -> MutexGuard<'_, Idle> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(&self, group: GroupId, shown: &Credentials, leader: StoreId) -> Option<Open> {
        let streams = &mut self.lock().streams;
        let at = streams.iter().rposition(|it| (it.0, &it.1, it.2.leader) == (group, shown, leader))?;
        Some(streams.swap_remove(at).2)
    }

    fn keep(&self, group: GroupId, shown: Credentials, open: Open) {
        let (mut idle, Ok(runtime)) = (self.lock(), tokio::runtime::Handle::try_current()) else { return };
        if idle.streams.len() < IDLE_STREAMS_MAX {
            idle.streams.push((group, shown, open));
        }
        if !std::mem::replace(&mut idle.will_close, true) {
            let this = self.clone();
            runtime.spawn(async move {
                tokio::time::sleep(IDLE_TIME_MAX).await;
                let closed = std::mem::take(&mut *this.lock());
                drop(closed);
            });
        }
    }
}

/// Renews leases at a remote leader.
pub(super) struct Renewals {
    group: GroupId,
    elsewhere: Arc<dyn LeasesElsewhere>,
    /// The client's credentials, which the leader checks too.
    shown: Credentials,
    /// The open keep-alive stream to the leader.
    open: Option<Open>,
    idle: IdleStreams,
}

impl Drop for Renewals {
    fn drop(&mut self) {
        if let Some(open) = self.open.take().filter(|open| open.in_flight == 0) {
            self.idle.keep(self.group, std::mem::replace(&mut self.shown, Credentials::Nothing), open);
        }
    }
}

impl Renewals {
    pub(super) fn new(
        group: GroupId,
        elsewhere: Arc<dyn LeasesElsewhere>,
        shown: Credentials,
        idle: IdleStreams,
    ) -> Self {
        Self { group, elsewhere, shown, open: None, idle }
    }

    /// Drops the stream to the leader, because this store renews the pending leases itself.
    pub(super) fn close(&mut self) {
        self.open = None;
    }

    /// Renews leases at this leader. Returns the TTLs of one or more of the first, with 0 for an unknown lease. The others
    /// stay in flight, so the next call's `ids` must begin with them.
    ///
    /// # Cancel safety
    /// The leases may or may not be renewed. The next call opens a new stream.
    pub(super) async fn renew(
        &mut self,
        leader: StoreId,
        authorization: &Authorization,
        ids: &VecDeque<i64>,
    ) -> Result<Vec<i64>, Status> {
        let own = self.open.take().filter(|open| open.leader == leader);
        let mut open = match own.or_else(|| self.idle.take(self.group, &self.shown, leader)) {
            Some(open) => open,
            None => {
                let (requests, taken) = mpsc::channel(IN_FLIGHT_MAX);
                let mut request = self.shown.with(taken);
                request.extensions_mut().insert(authorization.clone());
                let answers = self.elsewhere.keep_alives(leader, self.group, request).await?;
                Open { leader, requests, answers, in_flight: 0 }
            }
        };
        // A send fails only if the leader has ended the stream. Its responses have the reason.
        for &id in ids.range(open.in_flight..) {
            let _ = open.requests.try_send(LeaseKeepAliveRequest { id });
        }
        let first = open.answers.message().await?;
        let mut ttls = vec![first.ok_or_else(outcome::leader_changed)?.ttl];
        while ttls.len() < ids.len() {
            match open.answers.message().now_or_never() {
                Some(Ok(Some(answer))) => ttls.push(answer.ttl),
                // The stream has ended. The next call repeats the other requests, and gets the error if it persists.
                Some(_) => return Ok(ttls),
                None => break,
            }
        }
        self.open = Some(Open { in_flight: ids.len() - ttls.len(), ..open });
        Ok(ttls)
    }
}
