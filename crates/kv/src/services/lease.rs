//! `etcdserverpb.Lease`.
//!
//! Grants and revocations are ordinary commands, and work on every store. Only the leader knows a lease's remaining
//! time, so other stores forward keep-alives and TTL queries to it (`leaders.rs`), and retry with the next leader if it
//! fails. The leader confirms its leadership before it renews leases (`keep_alives.rs`). `leases.rs` explains what a
//! new leader knows of the deadlines.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::BoxStream;
use pontoon_platform::time::Instant;
use pontoon_proto::etcdserverpb::lease_server::Lease;
use pontoon_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use pontoon_proto::metadata::AS_LEADER;
use pontoon_raft_core::types::{StoreId, Term};
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status, Streaming};

use super::keep_alives::KeepAlives;
use super::renewals::Renewals;
use super::session::{Credentials, Session, needs_leader};
use super::{EtcdServices, LEASE_COST_BYTES, gather};
use crate::auth::Access;
use crate::command::Command;
use crate::consensus::{Consensus, LeasesElsewhere, propose_status};
use crate::error::EtcdError;
use crate::error::outcome;
use crate::leases::{LeaseNote, Renewal};
use crate::limits::responses::Meter;
use crate::mvcc::state::Keyspace;

/// The longest lease TTL, as in etcd. Larger TTLs overflow the clocks of some clients.
const TTL_SECONDS_MAX: i64 = 9_000_000_000;

/// The number of retries with a new random lease id, when the server chooses the id and it is already taken.
/// The first attempt nearly always succeeds.
const ID_RETRIES_MAX: usize = 8;

/// The interval at which a keep-alive for an expiring lease rechecks that this store leads.
const LEADERSHIP_RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The shortest TTL that is granted. It outlasts a leader election.
fn ttl_seconds_min(election_timeout: Duration) -> i64 {
    let seconds = (election_timeout.as_secs_f64() * 1.5).ceil();
    (seconds as i64).max(1)
}

/// The longest time that a lease keep-alive waits for the leader: two fifths of the TTL, and at least one
/// election timeout.
///
/// Clients renew three times per TTL, and do not time out while their stream is open. If this store is
/// partitioned in either direction, it must fail the call early enough for the client to try another store. If
/// it is not partitioned, this time should suffice to elect a new leader.
fn renewal_max(ttl_seconds: i64, election_timeout: Duration) -> Duration {
    let ttl = Duration::from_secs(u64::try_from(ttl_seconds).unwrap_or(0));
    (ttl * 2 / 5).max(election_timeout)
}

pub(super) fn random_id() -> Result<i64, Status> {
    let bytes = pontoon_platform::random::bytes().map_err(|e| {
        outcome::internal(format!("pontoon: the system's random number generator failed: {e}"))
    })?;
    Ok((i64::from_le_bytes(bytes) & i64::MAX).max(1))
}

impl<C: Consensus> EtcdServices<C> {
    /// The term in which this store leads the keyspace, as far as it knows.
    fn leading(&self, keyspace: &Keyspace) -> Result<Term, Status> {
        let status = self.consensus().status(keyspace.group());
        match status.map(|status| (status.leader, status.term)) {
            Some((Some(leader), term)) if leader == self.consensus().store_id() => Ok(term),
            Some((Some(_), _)) => Err(outcome::leader_changed()),
            _ => Err(outcome::no_leader()),
        }
    }

    /// Confirms with a quorum that this store leads, and that it has applied all earlier grants.
    async fn lead_leases(&self, keyspace: &Session) -> Result<(), Status> {
        let term = self.leading(keyspace)?;
        self.read_barrier(keyspace).await?;
        if self.leading(keyspace)? != term || !keyspace.leases().lead(term, Instant::now()) {
            return Err(outcome::leader_changed());
        }
        Ok(())
    }

    /// Checks the caller's permission on all keys of these leases. Renewing a lease extends the life of its keys, and
    /// listing it reveals that they exist.
    async fn permit_leases(
        &self,
        session: &Session,
        access: Access,
        leases: impl IntoIterator<Item = i64>,
    ) -> Result<(), Status> {
        if !session.control().auth.is_enabled() {
            return Ok(());
        }
        session.permit_user()?;
        if session.permit_admin().is_ok() {
            return Ok(());
        }
        for id in leases {
            let read = move |reader: &Arc<Keyspace>, meter: &mut Meter| reader.keys_of_lease(id, meter);
            let (keys, _) = gather(&session.keyspace, false, read).await?;
            for key in &keys {
                session.permit(access, key, &[])?;
            }
        }
        Ok(())
    }

    /// Replicates a note, and returns whether that was in the note's term. It keeps renewing `ids` meanwhile, so that a slow
    /// disk does not end them.
    async fn announce(
        &self,
        keyspace: &Keyspace,
        note: &LeaseNote,
        ids: &VecDeque<i64>,
    ) -> Result<bool, Status> {
        let mut proposal = pin!(self.consensus().propose(keyspace.group(), note.to_command()));
        loop {
            if let Ok(applied) = tokio::time::timeout(LEADERSHIP_RECHECK_INTERVAL, &mut proposal).await {
                applied.map_err(|error| propose_status(&error))?;
                return Ok(keyspace.leases().is_in(Term(note.term)));
            }
            let (mut leases, now) = (keyspace.leases(), Instant::now());
            if leases.is_leading() {
                ids.iter().for_each(|id| _ = leases.renew(*id, now));
            }
        }
    }

    /// Renews leases while this store leads, with one confirmation for all. Returns the TTLs of those before the first
    /// that is expiring, and waits if there are none.
    async fn renew_here(&self, keyspace: &Session, ids: &VecDeque<i64>) -> Result<Vec<i64>, Status> {
        loop {
            let changes = keyspace.leases().changes();
            let mut changed = pin!(changes.notified());
            changed.as_mut().enable();
            self.lead_leases(keyspace).await?;
            // Renew the leases behind an expiring one too, so that they do not expire while their responses wait.
            let (renewals, note) = {
                let (mut leases, now) = (keyspace.leases(), Instant::now());
                if !leases.is_leading() {
                    continue;
                }
                let renewals: Vec<_> = ids.iter().map(|id| leases.renew(*id, now)).collect();
                let renewed = ids.iter().zip(&renewals).filter(|(_, it)| matches!(it, Renewal::Renewed(_)));
                let note = leases.note_for(renewed.map(|(id, _)| id));
                (renewals, note)
            };
            if let Some(note) = note
                && !self.announce(keyspace, &note, ids).await?
            {
                continue;
            }
            let ttl = |renewal| match renewal {
                Renewal::Renewed(ttl) => Some(ttl),
                Renewal::Unknown => Some(0),
                Renewal::Ending => None,
            };
            let ttls: Vec<_> = renewals.into_iter().map_while(ttl).collect();
            if !ttls.is_empty() {
                return Ok(ttls);
            }
            // Wait for the outcome of the lease's proposed expiry. The timeout is needed because
            // leadership can be lost without any change to the leases.
            let _ = tokio::time::timeout(LEADERSHIP_RECHECK_INTERVAL, changed).await;
        }
    }

    /// Checks that the locally applied roles allow a renewal. A remote leader checks them again.
    pub(super) async fn permit_renewal(
        &self,
        keyspace: &Session,
        shown: &Credentials,
        id: i64,
    ) -> Result<(), Status> {
        keyspace.pass_fence_gate().await?;
        super::session::check_serves(&keyspace.control())?;
        if !keyspace.control().auth.is_enabled() {
            return Ok(());
        }
        let caller = shown.resolve(&keyspace.control().auth, 0).map_err(EtcdError::status)?;
        let session = Session { caller, ..keyspace.clone() };
        self.permit_leases(&session, Access::Write, [id]).await
    }

    /// Renews leases at the current leader. Returns the TTLs of one or more of the first, with 0 for an unknown lease.
    pub(super) async fn renew(
        &self,
        keyspace: &Session,
        ids: &VecDeque<i64>,
        elsewhere: &mut Option<Renewals>,
    ) -> Result<Vec<i64>, Status> {
        let granted = ids.front().and_then(|id| keyspace.leases().time_to_live(*id, Instant::now()));
        let timeout = granted
            .filter(|_| elsewhere.is_some())
            .map_or(Duration::MAX, |(ttl, _)| renewal_max(ttl, self.consensus().election_timeout()));
        let leader_call = self.leader_call(elsewhere.is_some(), timeout);
        loop {
            let leader = self.next_target(keyspace, &leader_call).await?;
            keyspace.confirm().await?;
            let answer = async {
                if let Some(renewals) = elsewhere.as_mut() {
                    if leader != self.consensus().store_id() {
                        return renewals.renew(leader, &keyspace.authorization, ids).await;
                    }
                    renewals.close();
                }
                self.renew_here(keyspace, ids).await
            };
            if let Some(answer) = self.answer_of(keyspace, &leader_call, leader, answer).await {
                return answer;
            }
        }
    }

    /// Returns a lease's granted and remaining TTL in seconds, while this store leads.
    async fn time_left_here(&self, keyspace: &Session, id: i64) -> Result<Option<(i64, i64)>, Status> {
        self.lead_leases(keyspace).await?;
        let left = keyspace.leases().time_to_live(id, Instant::now());
        Ok(left.map(|(granted, left)| (granted, i64::try_from(left.as_secs()).unwrap_or(i64::MAX))))
    }

    /// Asks a remote leader for a lease's granted and remaining TTL. On return, this store has applied all
    /// keys that the lease had at that time.
    async fn time_left_at(
        &self,
        elsewhere: &dyn LeasesElsewhere,
        leader: StoreId,
        keyspace: &Session,
        shown: &Credentials,
        id: i64,
    ) -> Result<Option<(i64, i64)>, Status> {
        let leader_call = shown.with(LeaseTimeToLiveRequest { id, keys: false });
        let answer = elsewhere.time_to_live(leader, keyspace.group(), leader_call).await?;
        self.read_barrier(keyspace).await?;
        Ok((answer.ttl >= 0).then_some((answer.granted_ttl, answer.ttl)))
    }

    /// Returns the client that forwards lease calls to the leader, or `None` if this request was already forwarded. A
    /// client gains nothing by forging that header: the same permission checks apply, and it only loses the forwarding.
    fn leases_elsewhere(&self, metadata: &MetadataMap) -> Option<Arc<dyn LeasesElsewhere>> {
        self.0.leases_elsewhere.get().filter(|_| !metadata.contains_key(AS_LEADER)).cloned()
    }
}

#[tonic::async_trait]
impl<C: Consensus> Lease for EtcdServices<C> {
    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let keyspace = self.session(request.metadata(), request.extensions()).await?;
        let mut request = request.into_inner();
        if request.ttl > TTL_SECONDS_MAX {
            return Err(EtcdError::LeaseTtlTooLarge.status());
        }
        request.ttl = request.ttl.max(ttl_seconds_min(self.consensus().election_timeout()));
        keyspace.admit_lease()?;
        self.check_quota(&keyspace, None, LEASE_COST_BYTES).await?;
        let chosen_here = request.id == 0;
        let mut choices = ID_RETRIES_MAX;
        loop {
            if chosen_here {
                request.id = random_id()?;
            }
            let granted: Result<LeaseGrantResponse, Status> =
                self.propose(&keyspace, None, Command::LeaseGrant(request).encode()).await;
            match granted {
                Err(refused) if refused.code() == Code::FailedPrecondition && chosen_here && choices > 0 => {
                    choices -= 1;
                }
                granted => {
                    let mut response = granted?;
                    self.complete(&keyspace, &mut response.header);
                    return Ok(Response::new(response));
                }
            }
        }
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let keyspace = self.session(request.metadata(), request.extensions()).await?;
        let command = Command::LeaseRevoke(request.into_inner()).encode();
        let mut response: LeaseRevokeResponse = self.propose(&keyspace, None, command).await?;
        self.complete(&keyspace, &mut response.header);
        Ok(Response::new(response))
    }

    type LeaseKeepAliveStream = BoxStream<'static, Result<LeaseKeepAliveResponse, Status>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let shown = Credentials::by(request.metadata().as_ref(), request.extensions());
        let keyspace = self.session(request.metadata(), request.extensions()).await?;
        let needs_leader = needs_leader(request.metadata().as_ref());
        let elsewhere = self.leases_elsewhere(request.metadata());
        let renewals = elsewhere.map(|elsewhere| {
            Renewals::new(keyspace.group(), elsewhere, shown.clone(), self.0.idle_renewals.clone())
        });
        let requests = request.into_inner();
        Ok(Response::new(KeepAlives::serve(self.clone(), keyspace, shown, needs_leader, renewals, requests)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let keyspace = self.session(request.metadata(), request.extensions()).await?;
        keyspace.permit_user()?;
        let shown = Credentials::by(request.metadata().as_ref(), request.extensions());
        let LeaseTimeToLiveRequest { id, keys } = *request.get_ref();
        let elsewhere = self.leases_elsewhere(request.metadata());
        let leader_call = self.leader_call(elsewhere.is_some(), Duration::MAX);
        let left = loop {
            let leader = self.next_target(&keyspace, &leader_call).await?;
            keyspace.confirm().await?;
            let answer = async {
                match elsewhere.as_ref().filter(|_| leader != self.consensus().store_id()) {
                    Some(elsewhere) => self.time_left_at(&**elsewhere, leader, &keyspace, &shown, id).await,
                    None => self.time_left_here(&keyspace, id).await,
                }
            };
            if let Some(answer) = self.answer_of(&keyspace, &leader_call, leader, answer).await {
                break answer?;
            }
        };
        let mut meter = keyspace.answers().meter();
        let mut response = LeaseTimeToLiveResponse {
            header: self.header(&keyspace, keyspace.revision()),
            id,
            // In etcd's API, a TTL of -1 means that the lease is unknown.
            ttl: -1,
            granted_ttl: 0,
            keys: Vec::new(),
        };
        if let Some((granted, left)) = left {
            response.granted_ttl = granted;
            response.ttl = left;
            if keys {
                let read = move |reader: &Arc<Keyspace>, meter: &mut Meter| reader.keys_of_lease(id, meter);
                (response.keys, meter) = gather(&keyspace.keyspace, false, read).await?;
                // The whole call fails if the caller may not read one of the keys.
                for key in &response.keys {
                    keyspace.permit(Access::Read, key, &[])?;
                }
            }
        }
        Ok(meter.respond(response))
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let keyspace = self.session(request.metadata(), request.extensions()).await?;
        self.read_barrier(&keyspace).await?;
        let ids = keyspace.leases().ids();
        self.permit_leases(&keyspace, Access::Read, ids.iter().copied()).await?;
        let leases = ids.into_iter().map(|id| LeaseStatus { id }).collect();
        let header = self.header(&keyspace, keyspace.revision());
        keyspace.answers().charged(LeaseLeasesResponse { header, leases }).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shortest_ttl_outlives_an_election() {
        for (ms, seconds) in [(100, 1), (1000, 2), (2000, 3), (600_000, 900)] {
            assert_eq!(ttl_seconds_min(Duration::from_millis(ms)), seconds);
        }
    }

    /// The keep-alive must fail before the lease expires, given that a client renews after a third of the TTL,
    /// and that etcd's clients wait half a second before they try another store.
    #[test]
    fn a_client_of_a_partitioned_store_has_time_to_renew_at_another() {
        for seconds in [4, 10, 60, 600] {
            let (whole, ttl) = (Duration::from_secs(seconds), i64::try_from(seconds).unwrap());
            let asked_elsewhere =
                whole / 3 + renewal_max(ttl, Duration::from_secs(1)) + Duration::from_millis(500);
            assert!(asked_elsewhere < whole, "{ttl}: {asked_elsewhere:?}");
        }
        assert_eq!(renewal_max(2, Duration::from_secs(1)), Duration::from_secs(1));
        assert!(renewal_max(TTL_SECONDS_MAX, Duration::from_secs(1)) > Duration::from_secs(1));
    }

    #[test]
    fn chosen_ids_are_positive() {
        for _ in 0..100 {
            assert!(random_id().unwrap() > 0);
        }
    }
}
