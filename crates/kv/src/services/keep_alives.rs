//! A client's stream of lease keep-alives.
//!
//! The stream is read while earlier keep-alives wait for the leader, so all that arrive meanwhile share the next
//! confirmation of its leadership. Responses keep the order of the requests. The first error ends the stream, after the
//! responses to earlier requests, and the client reconnects.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use pontoon_platform::time::Instant;
use pontoon_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use tonic::{Status, Streaming};

use super::EtcdServices;
use super::renewals::{IN_FLIGHT_MAX, Renewals};
use super::session::{Credentials, Session};
use crate::consensus::Consensus;
use crate::error::outcome;

/// The longest time that an authorized request waits while later ones are authorized. Each check may read the lease's keys
/// from the disk, so a full batch could outlast a lease or the timeout of the store that forwarded it.
const AUTHORIZATION_TIME_MAX: Duration = Duration::from_millis(50);

/// The requests that were read and not authorized yet.
struct Inbox {
    requests: Streaming<LeaseKeepAliveRequest>,
    ids: VecDeque<i64>,
    /// The outcome of the stream, once it accepts no more requests.
    end: Option<Result<(), Status>>,
}

impl Inbox {
    /// Reads requests until it holds `count`, or the stream ends. Cancel safe.
    async fn fill(&mut self, count: usize) {
        while self.end.is_none() && self.ids.len() < count {
            match self.requests.message().await {
                Ok(Some(request)) => self.ids.push_back(request.id),
                end => self.end = Some(end.map(drop)),
            }
        }
    }
}

/// The state of one stream.
pub(super) struct KeepAlives<C: Consensus> {
    services: EtcdServices<C>,
    session: Session,
    /// Each keep-alive is authorized with these credentials, because users may change while the stream is open.
    shown: Credentials,
    needs_leader: bool,
    elsewhere: Option<Renewals>,
    inbox: Inbox,
    /// The leases of the authorized requests that have no response yet, oldest first.
    pending: VecDeque<i64>,
}

impl<C: Consensus> KeepAlives<C> {
    /// Serves `requests`. It reads them only while the responses are polled, which applies backpressure to a client that
    /// does not read.
    pub(super) fn serve(
        services: EtcdServices<C>,
        session: Session,
        shown: Credentials,
        needs_leader: bool,
        elsewhere: Option<Renewals>,
        requests: Streaming<LeaseKeepAliveRequest>,
    ) -> BoxStream<'static, Result<LeaseKeepAliveResponse, Status>> {
        let inbox = Inbox { requests, ids: VecDeque::new(), end: None };
        let state =
            Self { services, session, shown, needs_leader, elsewhere, inbox, pending: VecDeque::new() };
        let batches = stream::try_unfold(state, |mut state| async move {
            let Some(ttls) = state.renew_some().await? else { return Ok::<_, Status>(None) };
            let header = state.services.header(&state.session, state.session.revision());
            let ids: Vec<_> = state.pending.drain(..ttls.len()).collect();
            let respond = move |(id, ttl)| Ok(LeaseKeepAliveResponse { header, id, ttl });
            Ok(Some((stream::iter(ids.into_iter().zip(ttls).map(respond)), state)))
        });
        batches.try_flatten().boxed()
    }

    /// Returns the TTLs for one or more of the oldest pending requests; `None` at the end of the stream.
    async fn renew_some(&mut self) -> Result<Option<Vec<i64>>, Status> {
        let Self { services, session, shown, needs_leader, elsewhere, inbox, pending } = self;
        if pending.is_empty() {
            let leader_lost = async { services.leader_lost(session).await };
            pontoon_platform::select! {
                () = inbox.fill(1) => {}
                () = session.ended() => return Err(outcome::replica_ended()),
                () = leader_lost, if *needs_leader => {
                    return Err(outcome::no_leader());
                }
            }
        }
        inbox.fill(IN_FLIGHT_MAX - pending.len()).now_or_never();
        let began = Instant::now();
        while let Some(id) = inbox.ids.pop_front() {
            if let Err(refused) = services.permit_renewal(session, shown, id).await {
                inbox.ids.clear();
                inbox.end = Some(Err(refused));
                break;
            }
            pending.push_back(id);
            if began.elapsed() >= AUTHORIZATION_TIME_MAX {
                break;
            }
        }
        if pending.is_empty() {
            return inbox.end.take().unwrap_or(Ok(())).map(|()| None);
        }
        // Requests that arrive from now on wait for the next confirmation: this one may have begun before they were sent.
        let capacity = IN_FLIGHT_MAX - pending.len();
        let read_ahead = inbox.fill(capacity).then(|()| std::future::pending());
        tokio::select! {
            biased;
            () = session.ended() => Err(outcome::replica_ended()),
            ttls = services.renew(session, pending, elsewhere) => ttls.map(Some),
            never = read_ahead => never,
        }
    }
}
