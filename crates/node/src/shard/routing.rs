//! Routes a group's commands and reads: to the local core, to the leader's store, or back to the wait list.
//!
//! Commands are forwarded instead of redirecting clients, because etcd's clients expect every endpoint to work. The
//! caller keeps waiting on the store that it contacted, so it need not notice a leader change. In
//! `pontoon_raft_core`, `attempt.rs` decides when a command may be retried, and `relay.rs` detects commands lost in
//! transit.

use pontoon_flow::{Class, LARGE_BYTES, Origin};
use pontoon_raft_core::relay::Verdict;
use pontoon_raft_core::types::{EntryId, LogIndex, StoreId};
use pontoon_raft_core::{Proposal, ProposeError as CoreProposeError};
use pontoon_storage::NoSpace;
use pontoon_transport::{NotQueued, ProposalOutcome, ProposalReply, QueueFull, RelayedProposal, Transport};

use crate::elections::hand_over::SpaceState;
use crate::error::{ProposeError, ProposeIfError, ReadError};
use crate::flow::wait_queue::QueuePass;
use crate::flow::{Flow, Gate};
use crate::group_host::{GroupHost, ReadBatch, RelayedCommand};
use crate::monitoring::rejections::Limiter;
use crate::requests::proposals::WaiterMap;

/// The retry interval of a command or read that found no leader.
pub(crate) const RETRY_MS: u64 = 50;

/// Returns whether this leader has a command after `prerequisite`: in its log, or among the `earlier` ones of the same proposal.
/// The prerequisite is an index rather than the core's id, so it needs nothing that a snapshot lacks.
fn is_stale(prerequisite: Option<LogIndex>, last_command: LogIndex, earlier: usize) -> bool {
    prerequisite.is_some_and(|index| earlier > 0 || last_command > index)
}

/// Passes waiting commands to the leader: to the local Raft core if this replica leads, and otherwise to the
/// leader's store. `no_space` is set if the local disk is full, or if the quorum depends on followers whose
/// disks are full.
pub(crate) fn route_commands(
    host: &mut GroupHost,
    transport: &Transport,
    flow: &Flow,
    now: u64,
    no_space: Option<&NoSpace>,
) {
    let no_space = no_space.filter(|_| host.core.is_leader());
    if let Some(no_space) = no_space {
        if host.hand_over.room != SpaceState::Refused {
            return wait_for_other_leader(host, transport, flow, now, no_space);
        }
        reject_unless_admitted(host, no_space);
    }
    host.flow.announce_commit(&mut host.core, now);
    if host.core.is_leader() && host.commands.appending.is_some() {
        // A log write is in flight, so these commands join the next one (group commit). The group is
        // processed again when the write completes. Status queries cannot wait for a slow disk, because the forwarding
        // store would time out their commands.
        return receive_relayed(host, transport, now);
    }
    let mut gate = Gate::at(host.core.commit_index());
    take_relayed(host, transport, flow, &mut gate, now, no_space);
    let mut turn = host.flow.scan_queue(Origin::Here);
    if host.commands.arrived.is_empty() || host.retry_at.is_some_and(|at| at > now && !host.core.is_leader())
    {
        return;
    }
    host.retry_at = None;
    let Some(leader) = host.core.leader() else {
        // Drop cancelled commands, so that they do not accumulate while there is no quorum.
        let waiters = host.shared.waiters.lock();
        host.commands.arrived.retain(|id| waiters.contains_key(id));
        drop(waiters);
        if host.commands.arrived.is_empty() {
            return;
        }
        host.core.wake(now);
        host.retry_at = Some(now + RETRY_MS);
        return;
    };
    let term = host.core.term();
    let mut waiters = host.shared.waiters.lock();
    let mut ids = std::mem::take(&mut host.commands.arrived);
    if host.core.is_leader() {
        let (mut proposals, mut classes) = (Vec::new(), Vec::new());
        let look = QueuePass::new(&flow.queue, host.shared.id, now);
        let last_command = host.core.last_command().index;
        ids.retain(|id| {
            let Some(waiter) = waiters.get_mut(id) else { return false };
            if is_stale(waiter.prerequisite, last_command, proposals.len()) {
                waiters
                    .remove(id)
                    .into_iter()
                    .for_each(|waiter| waiter.fail(ProposeIfError::BadPrerequisite));
                return false;
            }
            let (class, bytes) = (waiter.class, waiter.data.len());
            if !gate.passes(&mut host.flow, flow, &mut turn, class, bytes) {
                if look.waits(&mut waiter.slot, class, bytes) {
                    host.commands.arrived.push(*id);
                } else if let Some(waiter) = waiters.remove(id) {
                    flow.rejections.count(Limiter::of_flow_control(class, bytes));
                    let what = "the flow-control window of the replicas' stores";
                    waiter.fail(ProposeError::Overloaded { what });
                }
                return false;
            }
            waiter.slot = None;
            proposals.push(Proposal { id: *id, data: waiter.data.clone(), prerequisite: None });
            classes.push(waiter.class);
            true
        });
        host.shared.set_waits_for_room(!host.commands.arrived.is_empty());
        if !host.commands.arrived.is_empty() {
            host.flow.waits(now);
        }
        if proposals.is_empty() {
            return;
        }
        match host.core.propose(now, proposals) {
            Ok(range) => {
                host.flow.note_proposed(range, classes.into_iter());
                for id in &ids {
                    if let Some(waiter) = waiters.get_mut(id) {
                        waiter.attempt.forwarded(term);
                        waiter.number = 0;
                    }
                }
            }
            Err(CoreProposeError::Overloaded { .. }) => {
                host.flow.not_begun();
                for id in &ids {
                    if let Some(waiter) = waiters.remove(id) {
                        flow.rejections.count(Limiter::UncommittedLog);
                        waiter.fail(ProposeError::Overloaded {
                            what: "the group's budget of uncommitted bytes",
                        });
                    }
                }
            }
            Err(error) => {
                tracing::debug!(group = %host.shared.id, %error, "commands wait");
                host.flow.not_begun();
                // Requeue the rejected commands ahead of those that wait for flow-control tokens, to keep the
                // arrival order.
                ids.append(&mut host.commands.arrived);
                host.commands.arrived = ids;
                host.retry_at = Some(now + RETRY_MS);
            }
        }
    } else {
        // The follower of an idle (quiesced) group has no election timer. Restart the timer, so that it
        // detects a dead leader.
        host.core.wake(now);
        let look = QueuePass::new(&flow.queue, host.shared.id, now);
        // Set once the send queue to the leader's store is too full for large commands. Large commands then
        // wait on this store, while small ones are still forwarded.
        let mut large_wait = false;
        for id in ids {
            let Some(waiter) = waiters.get_mut(&id) else { continue };
            let is_large = waiter.data.len() as u64 >= LARGE_BYTES;
            if is_large && large_wait {
                if look.waits(&mut waiter.slot, waiter.class, waiter.data.len()) {
                    host.commands.arrived.push(id);
                } else {
                    refuse_relay(flow, &mut waiters, id);
                }
                continue;
            }
            let at = host.commands.relay.sent(now, id, term, host.core.election_timer_ms());
            let (class, prerequisite, data) = (waiter.class, waiter.prerequisite, waiter.data.clone());
            let relayed = RelayedProposal {
                group: host.shared.id,
                term,
                id,
                at,
                asks: false,
                class,
                prerequisite,
                data,
            };
            match transport.send_proposal(leader.store, relayed) {
                Ok(()) => {
                    waiter.attempt.forwarded(term);
                    waiter.number = at.number;
                    waiter.slot = None;
                }
                Err(QueueFull { why: NotQueued::Bytes { bytes, .. }, .. })
                    if is_large && look.waits(&mut waiter.slot, waiter.class, bytes) =>
                {
                    host.commands.relay.over(at.number);
                    host.commands.arrived.push(id);
                    large_wait = true;
                }
                Err(QueueFull { why: NotQueued::Messages { .. } | NotQueued::Bytes { .. }, .. }) => {
                    refuse_relay(flow, &mut waiters, id);
                }
                // The link to the leader's store is down. Keep the command until the link is back or there is
                // another leader.
                Err(_) => {
                    host.commands.arrived.push(id);
                    host.retry_at = Some(now + RETRY_MS);
                }
            }
        }
        if large_wait {
            host.flow.waits(now);
        }
    }
}

fn refuse_relay(flow: &Flow, waiters: &mut WaiterMap, id: EntryId) {
    if let Some(waiter) = waiters.remove(&id) {
        flow.rejections.count(Limiter::PeerSendQueue);
        waiter.fail(ProposeError::Overloaded { what: "the queue to the leader's store" });
    }
}

/// Holds commands while this leader, whose disk is full, tries to transfer leadership to another replica.
fn wait_for_other_leader(
    host: &mut GroupHost,
    transport: &Transport,
    flow: &Flow,
    now: u64,
    no_space: &NoSpace,
) {
    take_relayed(host, transport, flow, &mut Gate::default(), now, Some(no_space));
    if !host.commands.arrived.is_empty() || !host.commands.held.is_empty() {
        host.retry_at = Some(now + RETRY_MS);
    }
}

/// This leader's disk is full, and no other replica takes over. Rejects the local commands that do not free space.
fn reject_unless_admitted(host: &mut GroupHost, no_space: &NoSpace) {
    let waiters = host.shared.waiters.lock();
    let admission = &mut host.hand_over.admission;
    let is_rejected = |id: &mut _| !waiters.get(id).is_some_and(|waiter| admission.admits(&waiter.data));
    let rejected: Vec<_> = host.commands.arrived.extract_if(.., is_rejected).collect();
    drop(waiters);
    for id in rejected {
        host.shared.waiters.fail(id, ProposeError::NoSpace { what: no_space.to_string().into() });
    }
}

fn respond(transport: &Transport, to: StoreId, command: &RelayedProposal, outcome: &ProposalOutcome) {
    let &RelayedProposal { group, id, term, at, .. } = command;
    transport.send_proposal_reply(
        to,
        ProposalReply { group, id, term, number: at.number, outcome: outcome.clone() },
    );
}

/// Deduplicates the forwarded commands that have arrived, holds the new ones for [`take_relayed`], and answers status queries.
fn receive_relayed(host: &mut GroupHost, transport: &Transport, now: u64) {
    let (term, is_leader) = (host.core.term(), host.core.is_leader());
    let not_leader = ProposalOutcome::NotLeader { leader: host.core.leader() };
    for relayed in std::mem::take(&mut host.commands.relayed) {
        let (from, p) = (relayed.from, &relayed.command);
        let ledger = host.commands.ledgers.of(from, p.id, now);
        // Accept a forwarded command only in the term that the sender saw, so that a retry cannot apply it
        // twice; see `Attempt`.
        let leads = is_leader && p.term == term;
        let verdict =
            if p.asks { ledger.asked(p.term, p.at, leads) } else { ledger.receive(p.term, p.at, leads) };
        match verdict {
            Verdict::Take => host.commands.held.push(relayed),
            Verdict::InProgress => respond(transport, from, p, &ProposalOutcome::InProgress),
            Verdict::NotTaken => respond(transport, from, p, &not_leader),
            Verdict::Silent => {}
        }
    }
}

/// Proposes forwarded commands if this replica leads in the term that they carry and has disk space, and answers
/// status queries. During a leader transfer for lack of space, the commands are held and reported as in progress.
fn take_relayed(
    host: &mut GroupHost,
    transport: &Transport,
    flow: &Flow,
    gate: &mut Gate,
    now: u64,
    no_space: Option<&NoSpace>,
) {
    let mut turn = host.flow.scan_queue(Origin::Elsewhere);
    if host.commands.relayed.is_empty() && host.commands.held.is_empty() {
        return;
    }
    let (term, is_leader) = (host.core.term(), host.core.is_leader());
    let not_leader = ProposalOutcome::NotLeader { leader: host.core.leader() };
    receive_relayed(host, transport, now);
    if no_space.is_some() && host.hand_over.room != SpaceState::Refused {
        return;
    }
    let (mut fit, late): (Vec<_>, Vec<_>) = std::mem::take(&mut host.commands.held)
        .into_iter()
        .partition(|held| is_leader && held.command.term == term);
    let mut refuse = |refused: Vec<RelayedCommand>, why: &ProposalOutcome| {
        for RelayedCommand { from, command, .. } in refused {
            host.commands.ledgers.of(from, command.id, now).refused(command.term, command.at.number);
            respond(transport, from, &command, why);
        }
    };
    refuse(late, &not_leader);
    if let Some(no_space) = no_space {
        let rejected = fit.extract_if(.., |held| !host.hand_over.admission.admits(&held.command.data));
        refuse(rejected.collect(), &ProposalOutcome::NoSpace { what: no_space.to_string() });
    }
    if fit.is_empty() {
        return;
    }
    let (mut begin, mut waiting, mut refused) = (Vec::new(), Vec::new(), Vec::new());
    let look = QueuePass::new(&flow.queue, host.shared.id, now);
    let (last_command, mut stale) = (host.core.last_command().index, Vec::new());
    for mut held in fit {
        let (class, bytes) = (held.command.class, held.command.data.len());
        if is_stale(held.command.prerequisite, last_command, begin.len()) {
            stale.push(held);
        } else if gate.passes(&mut host.flow, flow, &mut turn, class, bytes) {
            begin.push(held);
        } else if look.waits(&mut held.slot, class, bytes) {
            held.permit = None;
            waiting.push(held);
        } else {
            refused.push(held);
        }
    }
    refuse(stale, &ProposalOutcome::BadPrerequisite);
    refuse(refused, &ProposalOutcome::Overloaded);
    if !waiting.is_empty() {
        host.commands.held = waiting;
        host.flow.waits(now);
    }
    if begin.is_empty() {
        return;
    }
    let proposals = begin.iter().map(|RelayedCommand { command, .. }| Proposal {
        id: command.id,
        data: command.data.clone(),
        prerequisite: None,
    });
    match host.core.propose(now, proposals) {
        // No response is needed: the forwarding store learns the outcome when it applies the entry itself.
        Ok(range) => {
            host.commands.relayed_upto = range.end.prev();
            host.flow.note_proposed(range, begin.iter().map(|held| held.command.class));
        }
        Err(error) => {
            host.flow.not_begun();
            let is_full = matches!(error, CoreProposeError::Overloaded { .. });
            refuse(begin, if is_full { &ProposalOutcome::Overloaded } else { &not_leader });
        }
    }
}

/// Queries the leader about forwarded commands that have no response, and times out those whose queries get none.
pub(crate) fn ask_relayed(host: &mut GroupHost, transport: &Transport, now: u64) {
    if host.commands.relay.next_deadline().is_none_or(|at| now < at) {
        return;
    }
    let (term, timer) = (host.core.term(), host.core.election_timer_ms());
    let Some(leader) = host.core.leader() else { return host.commands.relay.later(now, timer) };
    let mut waiters = host.shared.waiters.lock();
    let is_open = |id, number| {
        waiters.get(&id).is_some_and(|waiter| waiter.attempt.is_in_flight() && waiter.number == number)
    };
    let due = host.commands.relay.due(now, timer, is_open);
    if due.ask.iter().any(|(_, of, _)| *of == term) {
        // The leader has not responded about some forwarded commands since they were sent or last queried.
        host.core.leader_does_not_answer(now);
    }
    // Query only commands that were forwarded in this term. The log will show the outcome of those from
    // earlier terms.
    for (id, of, at) in due.ask.into_iter().filter(|(_, of, _)| *of == term) {
        let data = bytes::Bytes::new();
        let class = Class::Regular;
        let question = RelayedProposal {
            group: host.shared.id,
            term: of,
            id,
            at,
            asks: true,
            class,
            prerequisite: None,
            data,
        };
        if let Err(error) = transport.send_proposal(leader.store, question) {
            tracing::debug!(group = %host.shared.id, %error, "cannot query the status of a forwarded command");
        }
    }
    for (id, _) in due.silent.into_iter().filter(|(_, of)| *of == term) {
        if let Some(waiter) = waiters.remove(&id) {
            waiter.fail(ProposeError::TimedOut);
        }
    }
}

/// Requests one read index for all readers that arrived since the last request.
pub(crate) fn start_reads(host: &mut GroupHost, now: u64) {
    if host.reads.waiting.is_empty() || host.retry_at.is_some_and(|at| at > now) {
        return;
    }
    let context = host.reads.next_context;
    host.reads.next_context += 1;
    host.reads.in_flight.push(ReadBatch { context, readers: std::mem::take(&mut host.reads.waiting) });
    host.core.read_index(now, context);
}

pub(crate) fn finish_read(host: &mut GroupHost, context: u64, index: Option<LogIndex>, now: u64) {
    let Some(at) = host.reads.in_flight.iter().position(|batch| batch.context == context) else { return };
    let batch = host.reads.in_flight.swap_remove(at);
    match index {
        Some(index) => host.shared.read_at(index, batch.readers),
        None => {
            // The read index could not be confirmed. Drop the cancelled reads, and retry the others soon.
            let waiting = batch.readers.into_iter().filter(|reader| !reader.is_closed());
            if let Some(reason) = host.shared.stopped() {
                for reader in waiting {
                    let _ = reader.send(Err(ReadError::Stopped { reason }));
                }
                return;
            }
            host.reads.waiting.extend(waiting);
            if !host.reads.waiting.is_empty() {
                host.retry_at = Some(host.retry_at.map_or(now + RETRY_MS, |at| at.min(now + RETRY_MS)));
            }
        }
    }
}
