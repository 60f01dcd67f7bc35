//! Handles commands that other stores forward to this one, and the responses to commands that this store forwarded.

use std::sync::Arc;
use std::time::Duration;

use pontoon_raft_core::AttemptOutcome;
use pontoon_raft_core::types::StoreId;
use pontoon_transport::{ProposalOutcome, ProposalReply, ReceivePermit, RelayedProposal};
use tokio::time::Instant;

use super::{Shard, set_timer};
use crate::error::{ProposeError, ProposeIfError};
use crate::group_host::RelayedCommand;
use crate::monitoring::rejections::Limiter;
use crate::shard::routing::RETRY_MS;

impl Shard {
    pub(super) fn relayed(
        &mut self,
        now: u64,
        from: StoreId,
        proposals: Vec<RelayedProposal>,
        permit: &Arc<ReceivePermit>,
    ) {
        for p in proposals {
            if self.failed || !self.groups.contains_key(&p.group) {
                if p.asks {
                    // The sender only asks about a command's status, and this store cannot tell whether it
                    // accepted that command earlier. Send no response.
                    continue;
                }
                let outcome = ProposalOutcome::NotLeader { leader: None };
                self.transport.send_proposal_reply(
                    from,
                    ProposalReply { group: p.group, id: p.id, term: p.term, number: p.at.number, outcome },
                );
                continue;
            }
            self.on(p.group, |host| {
                if host.core.is_leader() {
                    // Resume the group's heartbeats. The forwarding store expects them, even if its command
                    // waits for flow-control tokens and never reaches the Raft core.
                    host.core.wake(now);
                }
                let permit = Some(Arc::clone(permit));
                host.commands.relayed.push(RelayedCommand { from, command: p, permit, slot: None });
            });
        }
    }

    pub(super) fn replies(&mut self, replies: Vec<ProposalReply>) {
        let retry_at = self.clock.now() + RETRY_MS;
        for reply in replies {
            let Some(host) = self.groups.get_mut(&reply.group) else { continue };
            host.core.leader_answers();
            // Ignore a late response to an earlier attempt: a later attempt may have put the command in the log.
            let mut waiters = host.shared.waiters.lock();
            let waiter = waiters.get_mut(&reply.id);
            let Some(waiter) = waiter.filter(|waiter| waiter.is_of(reply.term, reply.number)) else {
                continue;
            };
            let (now, status) = (self.clock.now(), reply.outcome.status());
            match waiter.attempt.on_response(reply.term, status) {
                AttemptOutcome::Late => {}
                AttemptOutcome::HandOn => {
                    host.commands.relay.over(reply.number);
                    host.commands.arrived.push(reply.id);
                    host.retry_at = Some(host.retry_at.map_or(retry_at, |at| at.min(retry_at)));
                }
                // Keep waiting: this store learns the command's outcome from its own copy of the log.
                AttemptOutcome::Wait => {
                    host.commands.relay.in_progress(now, reply.id, reply.term, reply.number);
                    let timeout = Duration::from_millis(2 * host.core.election_timer_ms());
                    waiter.alive_until = Some(Instant::now() + timeout);
                }
                AttemptOutcome::End(status) => {
                    tracing::debug!(group = %reply.group, %status, outcome = ?reply.outcome, "the leader's store rejected a command");
                    if let Some(waiter) = waiters.remove(&reply.id) {
                        let error = ProposeIfError::refused(reply.outcome);
                        if matches!(error, ProposeIfError::Propose(ProposeError::Overloaded { .. })) {
                            self.flow.rejections.count(Limiter::RemoteLeader);
                        }
                        waiter.fail(error);
                    }
                }
            }
            drop(waiters);
            // Only set the group's timer, without processing it now. The command is retried when there is a
            // new leader, or at `retry_at`.
            set_timer(&mut self.timers, host);
        }
    }
}
