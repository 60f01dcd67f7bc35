//! The task that revokes expired leases, for all keyspaces of a store.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream;
use pontoon_platform::time::Instant;
use tokio::time::MissedTickBehavior;

use crate::command::{Command, with_author};
use crate::consensus::Consensus;
use crate::engine::Engine;
use crate::mvcc::author;
use crate::mvcc::state::Keyspace;

/// The interval between checks of the deadlines, as in etcd.
const TICK: Duration = Duration::from_millis(500);

/// A longer gap between ticks means that the process was suspended or starved.
const TICK_GAP_MAX: Duration = Duration::from_millis(1000);

/// The most leases of one keyspace that one tick revokes. The others wait for the next tick.
const EXPIRED_MAX: usize = 500;

/// The maximum number of concurrent proposals that revoke expired leases of one keyspace.
const PROPOSED_MAX: usize = 16;

/// Revokes expired leases until the future is dropped. Each store must run one; without it leases never expire.
///
/// The leader decides by its own monotonic clock, and proposes a command that is valid only in its term. A deposed
/// leader that does not know it yet therefore revokes nothing.
pub async fn expire_leases<C: Consensus>(engine: Engine, consensus: Arc<C>) {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last = Instant::now();
    loop {
        ticks.tick().await;
        let now = Instant::now();
        let late = now.duration_since(last).checked_sub(TICK_GAP_MAX).unwrap_or_default();
        let before = std::mem::replace(&mut last, now);
        for keyspace in engine.leased() {
            let status = consensus.status(keyspace.group());
            let accepts_renewals = !keyspace.is_frozen() && keyspace.fence().is_none();
            let status = status.filter(|status| status.leader.is_some() && accepts_renewals);
            let mut leases = keyspace.leases();
            if status.is_none() || !late.is_zero() {
                leases.note_outage(before, now);
            } else {
                leases.end_outage();
            }
            let Some(term) = status.filter(|it| it.leader == Some(consensus.store_id())).map(|it| it.term)
            else {
                leases.follow();
                continue;
            };
            if !late.is_zero() {
                leases.extend_deadlines(late);
            }
            if !leases.lead(term, now) {
                continue;
            }
            if let Some(note) = leases.first_note(now) {
                let (consensus, group) = (Arc::clone(&consensus), keyspace.group());
                // The note is proposed again if it is not applied.
                tokio::spawn(async move { drop(consensus.propose(group, note.to_command()).await) });
            }
            let expired = leases.take_expired(now, EXPIRED_MAX);
            drop(leases);
            if !expired.is_empty() {
                let consensus = Arc::clone(&consensus);
                tokio::spawn(async move { end(&*consensus, &keyspace, term.0, expired).await });
            }
        }
    }
}

async fn end<C: Consensus>(consensus: &C, keyspace: &Keyspace, term: u64, expired: Vec<i64>) {
    stream::iter(expired)
        .for_each_concurrent(PROPOSED_MAX, |id| async move {
            let mut command = Command::LeaseExpire { id, term }.encode();
            if keyspace.records_authors() {
                command = with_author(&author::of_lease_expiry(), &command);
            }
            if let Err(error) = consensus.propose(keyspace.group(), command).await {
                tracing::debug!(group = %keyspace.group(), lease = id, %error, "cannot revoke an expired lease; retrying");
                keyspace.leases().not_ended(id, Instant::now());
            }
        })
        .await;
}
