//! The effects of failure tests on a store's groups. They do nothing unless a test is armed.

use std::ops::Range;
use std::time::Duration;

use pontoon_raft_core::message::{AppendEntries, Body, Entries, Heartbeat, Message};
use pontoon_raft_core::types::{Configuration, Entry, GroupId, LogIndex, Payload, StoreId};
use pontoon_storage::NoSpace;
use pontoon_transport::{Direction, OutboundMessage, Transport};

use crate::failure::crash_points::DriverStep;
use crate::failure::{FailureTest, Failures, MemberSteps, die};
use crate::flow::Flow;
use crate::group_host::GroupHost;
use crate::shard::routing::{RETRY_MS, route_commands};

/// The maximum time that a crash after sending waits for the peer to read the data.
const SEND_WAIT_MAX: Duration = Duration::from_secs(1);

impl Failures {
    /// If `test` is armed, aborts once the store `to` has read everything sent to it.
    pub(crate) fn crash_when_sent(&self, test: FailureTest, transport: &Transport, to: StoreId) {
        if !self.take(test) {
            return;
        }
        let transport = transport.clone();
        let remaining_delay = self.remaining_delay();
        tokio::spawn(async move {
            let read = async {
                loop {
                    let links = transport.links();
                    let waits = |l: &pontoon_transport::LinkStatus| {
                        l.direction == Direction::Outbound
                            && l.connected
                            && l.store == to
                            && l.queued_bytes + l.in_flight_bytes > 0
                    };
                    if !links.iter().any(waits) {
                        return;
                    }
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            };
            // Abort after the timeout even if the peer has not read the sent messages.
            let _ = tokio::time::timeout(SEND_WAIT_MAX, read).await;
            tokio::time::sleep(remaining_delay).await;
            die(test);
        });
    }

    /// Returns whether all group messages are dropped.
    pub(crate) fn drops_all_messages(&self) -> bool {
        self.is(FailureTest::StopRaftRpc)
    }

    /// Returns whether failure injection drops this outgoing message.
    pub(crate) fn drops_outgoing(&self, message: &Message) -> bool {
        match message.body {
            Body::PreVote(_) | Body::RequestVote(_) => {
                self.is(FailureTest::DontSendVoteRequest) || self.drops_all_messages()
            }
            _ => self.drops_all_messages(),
        }
    }

    /// The failure injection hook that runs before a received Raft message is processed.
    pub(crate) fn received(&self, message: &Message) {
        if let Body::AppendEntries(AppendEntries { entries: Entries::Inline(entries), .. }) = &message.body
            && !entries.is_empty()
        {
            self.crash_if(FailureTest::CrashAfterReceivingAppendRequestUpdate);
        }
    }

    /// Postpones an expired election deadline if `DelayElection` is armed. Returns whether it did.
    pub(crate) fn postpones_election(&self, host: &mut GroupHost, now: u64) -> bool {
        if self.is(FailureTest::DelayElection)
            && !host.core.is_leader()
            && let Some(deadline) = host.core.next_deadline().filter(|at| *at <= now)
        {
            let put_off = host.hand_over.postponed_until;
            if !put_off.is_some_and(|until| deadline <= until && until <= now) {
                let until = put_off
                    .filter(|until| *until > now)
                    .unwrap_or_else(|| now + host.core.election_timer_ms());
                host.hand_over.postponed_until = Some(until);
                host.hand_over.hold_until = Some(until);
                return true;
            }
        }
        host.hand_over.postponed_until = None;
        false
    }

    /// The hook that runs each time a shard processes a group: transfers leadership if that failure test is
    /// armed.
    pub(crate) fn transfer_if_armed(&self, host: &mut GroupHost, now: u64) {
        if self.is(FailureTest::TransferLeadership) {
            hand_over_once(host, now, FailureTest::TransferLeadership);
        }
    }

    /// Calls [`route_commands`], with the crash points before and after it.
    pub(crate) fn route(
        &self,
        host: &mut GroupHost,
        transport: &Transport,
        flow: &Flow,
        now: u64,
        no_space: Option<&NoSpace>,
    ) {
        let waits = host.retry_at.is_some_and(|at| at > now);
        let leader = host.core.leader().filter(|_| !host.core.is_leader() && !waits);
        let before = host.commands.arrived.len();
        let Some(leader) = leader.filter(|_| before > 0) else {
            return route_commands(host, transport, flow, now, no_space);
        };
        if self.drops_all_messages() {
            host.retry_at = Some(now + RETRY_MS);
            return;
        }
        self.crash_if(FailureTest::CrashBeforeSendingExecuteCommandRequest);
        route_commands(host, transport, flow, now, no_space);
        if host.commands.arrived.len() < before {
            let test = FailureTest::CrashAfterSendingExecuteCommandRequest;
            self.crash_when_sent(test, transport, leader.store);
        }
    }

    /// The hook for newly committed entries, before a leader has announced them.
    pub(crate) fn committed(&self, host: &GroupHost, committed: &Range<LogIndex>) {
        if host.core.is_leader() && committed.contains(&host.commands.relayed_upto) {
            self.crash_if(FailureTest::CrashBeforeSendingExecuteCommandReply);
        }
        if let Some((index, step)) = host.injection.members.as_ref().and_then(|steps| steps.entry)
            && committed.contains(&index)
        {
            self.reach(step.after());
        }
    }

    /// The failure injection hook that runs before a membership change. Records the current configuration, so
    /// that the change's step can be identified later.
    pub(crate) fn asked_to_change(&self, host: &mut GroupHost) {
        if self.allowed() && host.injection.members.is_none() {
            let before = host.core.configuration().clone();
            host.injection.members = Some(Box::new(MemberSteps { before, entry: None }));
        }
    }

    /// The hook before a leader writes or sends new entries.
    pub(crate) fn appends(&self, host: &mut GroupHost, entries: &[Entry]) {
        let Some(steps) = &mut host.injection.members else { return };
        for entry in entries {
            if let Payload::Configuration(new) = &entry.payload {
                let step = step_of(&steps.before, new);
                steps.before.clone_from(new);
                steps.entry = step.map(|step| (entry.index, step));
                if let Some(step) = step {
                    self.reach(step.before());
                }
            }
        }
    }

    /// The failure injection hook that runs before messages are sent. Returns a summary of them for
    /// [`Self::sent`]. For a group that this store leads, `relayed_upto` gives the log index of the last
    /// command that another store forwarded.
    pub(crate) fn sends(
        &self,
        messages: &[OutboundMessage],
        relayed_upto: impl Fn(GroupId) -> Option<LogIndex>,
    ) -> Sends {
        let mut sends = Sends::default();
        if !self.is_armed() {
            return sends;
        }
        for OutboundMessage { group, message, .. } in messages {
            let leader_commit = match &message.body {
                Body::AppendEntries(append) => {
                    if has_entries(append) {
                        sends.entries.push(*group);
                    }
                    append.leader_commit
                }
                Body::Heartbeat(Heartbeat { leader_commit, .. }) => *leader_commit,
                _ => continue,
            };
            sends.replies |=
                relayed_upto(*group).is_some_and(|upto| upto > LogIndex::ZERO && leader_commit >= upto);
        }
        if !sends.entries.is_empty() {
            self.crash_if(FailureTest::CrashBeforeSendingAppendRequest);
        }
        sends
    }

    /// The failure injection hook that runs after Raft messages were passed to the transport.
    pub(crate) fn sent(&self, transport: &Transport, to: StoreId, sends: &Sends) {
        if !sends.entries.is_empty() {
            self.crash_when_sent(FailureTest::CrashAfterSendingAppendRequest, transport, to);
        }
        if sends.replies {
            self.crash_when_sent(FailureTest::CrashAfterSendingExecuteCommandReply, transport, to);
        }
    }

    /// The failure injection hook that runs after a group's entries were sent: transfers leadership if that
    /// test is armed.
    pub(crate) fn after_sending(&self, host: &mut GroupHost, now: u64) {
        let test = FailureTest::TransferLeadershipAfterSendingAppendRequest;
        if self.is(test) {
            hand_over_once(host, now, test);
        }
    }
}

/// Returns the step of a membership change (adding a learner, promoting or removing) that turns the
/// configuration `before` into `new`.
fn step_of(before: &Configuration, new: &Configuration) -> Option<DriverStep> {
    if before.is_joint() {
        // This entry only completes a promotion that has swapped two voters.
        Some(DriverStep::VoterEntry)
    } else if !before.members().is_subset(&new.members()) {
        Some(DriverStep::RemovalEntry)
    } else if !new.voters.is_subset(&before.voters) {
        Some(DriverStep::VoterEntry)
    } else if !new.learners.is_subset(&before.learners) {
        Some(DriverStep::LearnerEntry)
    } else {
        None
    }
}

/// A summary of the messages that one event-loop iteration sends to one store, used to choose a crash point.
#[derive(Debug, Default)]
pub(crate) struct Sends {
    /// The groups whose outgoing messages carry log entries.
    pub(crate) entries: Vec<GroupId>,
    /// Whether one of the outgoing messages announces that a command which another store forwarded has
    /// committed.
    replies: bool,
}

fn has_entries(append: &AppendEntries) -> bool {
    match &append.entries {
        Entries::Interval { last, .. } => *last > append.prev_log_index,
        Entries::Inline(entries) => !entries.is_empty(),
    }
}

/// Transfers leadership for a failure test, only once per term, because another store may transfer it back.
fn hand_over_once(host: &mut GroupHost, now: u64, test: FailureTest) {
    let term = host.core.term();
    if !host.core.is_leader() || host.injection.handed_over == term {
        return;
    }
    match host.core.transfer_leadership(now, None) {
        Ok(()) => {
            host.injection.handed_over = term;
            tracing::info!(group = %host.shared.id, %test, "failure test: transferring leadership");
        }
        Err(error) => {
            tracing::debug!(group = %host.shared.id, %error, "failure test: cannot transfer leadership now");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configuration_changes_map_to_their_steps() {
        let id = |store| pontoon_raft_core::types::ReplicaId { store: StoreId(store), number: 1 };
        let two = Configuration::of_voters([id(1), id(2)]);
        let learner = Configuration { learners: [id(3)].into(), ..two.clone() };
        let three = Configuration::of_voters([id(1), id(2), id(3)]);
        assert_eq!(step_of(&two, &learner), Some(DriverStep::LearnerEntry));
        assert_eq!(step_of(&learner, &three), Some(DriverStep::VoterEntry));
        assert_eq!(step_of(&three, &two), Some(DriverStep::RemovalEntry));
        assert_eq!(step_of(&learner, &two), Some(DriverStep::RemovalEntry));
        assert_eq!(step_of(&two, &two), None);
    }
}
