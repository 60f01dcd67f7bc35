//! Client commands and their forwarding to the leader's host. Uses the same components as a real store ([`Attempt`],
//! [`relay`], [`CommandStatus`]).

use pontoon_raft_core::relay::{RelayNumber, Verdict};
use pontoon_raft_core::*;

use super::{Interpreter, Packet};

/// The back-off before a rejected command is forwarded again.
const RETRY_MS: u64 = 50;

/// A command with a waiting client.
#[derive(Clone, Copy, Debug)]
pub(super) struct Asked {
    attempt: Attempt,
    /// The sequence number of the command's current forwarding attempt, if it was forwarded to the leader's
    /// host.
    number: u64,
    prerequisite: Option<EntryId>,
    /// The earliest time at which the command is proposed or forwarded again.
    not_before: u64,
}

/// A forwarded command, or a query about one, in transit to the leader's host.
#[derive(Clone, Copy, Debug)]
pub(super) struct Relayed {
    /// The incarnation number of the forwarding host, which changes when it restarts.
    run: u64,
    term: Term,
    at: RelayNumber,
    id: u128,
    prerequisite: Option<EntryId>,
    asks: bool,
}

/// The response of the leader's host to a forwarded command or a query.
#[derive(Clone, Copy, Debug)]
pub(super) struct Answer {
    term: Term,
    number: u64,
    id: u128,
    status: CommandStatus,
}

fn proposal(id: u128, prerequisite: Option<EntryId>) -> Proposal {
    Proposal { prerequisite, ..Proposal::new(EntryId(id), "command!") }
}

impl Interpreter {
    /// Submits a client command at host `n`.
    pub(super) fn ask(&mut self, n: u64, id: u128, prerequisite: Option<EntryId>) {
        let host = self.hosts.get_mut(&n).expect("such a host");
        host.asked.insert(id, Asked { attempt: Attempt::default(), number: 0, prerequisite, not_before: 0 });
        if host.group.as_ref().is_none_or(|group| group.status().failed) {
            self.end(n, id, CommandStatus::IoError);
        }
    }

    /// Times out the client that waits for command `id` at host `n`.
    pub(super) fn give_up(&mut self, n: u64, id: u128) {
        let status = self.hosts[&n].asked.get(&id).expect("its client waits").attempt.timeout_status();
        self.end(n, id, status);
    }

    /// Ends all pending commands at host `n` with `status`.
    pub(super) fn end_all(&mut self, n: u64, status: CommandStatus) {
        for id in self.hosts[&n].asked.keys().copied().collect::<Vec<_>>() {
            self.end(n, id, status);
        }
    }

    fn end(&mut self, n: u64, id: u128, status: CommandStatus) {
        let asked = self.hosts.get_mut(&n).and_then(|host| host.asked.remove(&id));
        if asked.is_some() {
            self.tell(&format!("{n} tells its client of {id:x}: {status}"));
        }
    }

    /// Proposes or forwards each pending command at host `n` that has no attempt in flight.
    pub(super) fn forward_pending(&mut self, n: u64) {
        let now = self.now;
        let Some(host) = self.hosts.get_mut(&n) else { return };
        let Some(group) = host.group.as_mut() else { return };
        let (Some(leader), term) = (group.leader().map(|leader| leader.store.0), group.term()) else {
            return;
        };
        let (mut lines, mut ends) = (Vec::new(), Vec::new());
        let ready = |asked: &Asked| !asked.attempt.is_in_flight() && asked.not_before <= now;
        for (id, asked) in host.asked.iter_mut().filter(|(_, asked)| ready(asked)) {
            let prerequisite = asked.prerequisite;
            if leader != n {
                let at = host.relay.sent(now, EntryId(*id), term, group.election_timer_ms());
                let number = at.number;
                lines.push(format!(
                    "{n} -> {leader} passes command {id:x} on as number {number}, to the leader of term {term}"
                ));
                let relayed = Relayed { run: host.life, term, at, id: *id, prerequisite, asks: false };
                self.waiting.push_back(Packet::Command { from: n, to: leader, relayed });
                asked.attempt.forwarded(term);
                asked.number = number;
                continue;
            }
            match group.propose(now, [proposal(*id, prerequisite)]) {
                Ok(range) => {
                    lines.push(format!("{n} proposes {id:x} as entry {}", range.start));
                    asked.attempt.forwarded(term);
                    asked.number = 0;
                }
                // The replica is not the leader, so keep the command pending and retry with the next leader.
                Err(error) if error.status() == CommandStatus::NotLeader => {}
                Err(error) => ends.push((*id, error.status())),
            }
        }
        for line in lines {
            self.tell(&line);
        }
        for (id, status) in ends {
            self.end(n, id, status);
        }
    }

    /// The next time at which host `n` must query a forwarded command or retry a rejected one.
    pub(super) fn clients_deadline(&self, n: u64) -> Option<u64> {
        let host = &self.hosts[&n];
        let retries = host.asked.values().filter(|asked| !asked.attempt.is_in_flight());
        let retry = retries.map(|asked| asked.not_before).filter(|at| *at > self.now).min();
        [retry, host.relay.next_deadline()].into_iter().flatten().min()
    }

    /// For the commands that host `n` has forwarded without getting a response, asks the leader for their
    /// status or times them out, if that is due.
    pub(super) fn check_forwarded(&mut self, n: u64) {
        let now = self.now;
        let Some(host) = self.hosts.get_mut(&n) else { return };
        if host.relay.next_deadline().is_none_or(|at| now < at) {
            return;
        }
        let Some(group) = &host.group else { return };
        let (term, timer) = (group.term(), group.election_timer_ms());
        let Some(leader) = group.leader().map(|leader| leader.store.0) else {
            return host.relay.later(now, timer);
        };
        let asked = &host.asked;
        let due = host.relay.due(now, timer, |id, number| {
            asked.get(&id.0).is_some_and(|asked| asked.attempt.is_in_flight() && asked.number == number)
        });
        let run = host.life;
        // Do not ask the leader for the status of commands that were forwarded in earlier terms. Applying an
        // entry of the current term reveals their outcome.
        for (EntryId(id), _, at) in due.ask.into_iter().filter(|(_, of, _)| *of == term) {
            let RelayNumber { number, floor } = at;
            self.tell(&format!(
                "{n} -> {leader} asks about command {id:x}, number {number} (open from {floor} on)"
            ));
            let relayed = Relayed { run, term, at, id, prerequisite: None, asks: true };
            self.waiting.push_back(Packet::Command { from: n, to: leader, relayed });
        }
        for (EntryId(id), _) in due.silent.into_iter().filter(|(_, of)| *of == term) {
            self.end(n, id, CommandStatus::TimedOut);
        }
    }

    /// Handles a forwarded command, or a query about one, at host `n`.
    pub(super) fn relayed(&mut self, from: u64, n: u64, relayed: Relayed) {
        let now = self.now;
        let Relayed { run, term, at, id, prerequisite, asks } = relayed;
        let host = self.hosts.get_mut(&n).expect("it was looked for");
        let group = host.group.as_mut().expect("it was looked for");
        let leads = group.is_leader() && group.term() == term;
        let restored = host.restored;
        let ledger = host.ledgers.entry((from, run)).or_insert_with(|| relay::Ledger::after(restored));
        let verdict = if asks { ledger.asked(term, at, leads) } else { ledger.receive(term, at, leads) };
        let mut status = verdict.status();
        if verdict == Verdict::Take {
            match group.propose(now, [proposal(id, prerequisite)]) {
                Ok(range) => return self.tell(&format!("{n} proposes {id:x} as entry {}", range.start)),
                Err(error) => {
                    ledger.refused(term, at.number);
                    status = Some(error.status());
                }
            }
        }
        let number = at.number;
        let Some(status) = status else {
            return self.tell(&format!("{n} says nothing of command {id:x}, number {number}"));
        };
        self.tell(&format!("{n} -> {from} command {id:x}, number {number} of term {term}: {status}"));
        let answer = Answer { term, number, id, status };
        self.waiting.push_back(Packet::Answer { from: n, to: from, answer });
    }

    /// Handles, at the forwarding host `n`, the leader's response to a forwarded command or to a query of its
    /// status.
    pub(super) fn answered(&mut self, n: u64, answer: Answer) {
        let now = self.now;
        let Answer { term, number, id, status } = answer;
        let host = self.hosts.get_mut(&n).expect("it was looked for");
        let asked = host.asked.get_mut(&id).filter(|asked| asked.number == number);
        match asked.map_or(AttemptOutcome::Late, |asked| asked.attempt.on_response(term, status)) {
            AttemptOutcome::Late => {}
            AttemptOutcome::Wait => {
                host.relay.in_progress(now, EntryId(id), term, number);
            }
            AttemptOutcome::HandOn => {
                host.relay.over(number);
                host.asked.entry(id).and_modify(|asked| asked.not_before = now + RETRY_MS);
            }
            AttemptOutcome::End(status) => self.end(n, id, status),
        }
    }

    /// Handles an applied entry at host `n`: completes its command, and allows a retry of the commands that
    /// were proposed or forwarded in earlier terms.
    pub(super) fn applied_entry(&mut self, n: u64, entry: &Entry) {
        self.end(n, entry.id.0, CommandStatus::Success);
        let host = self.hosts.get_mut(&n).expect("it applies");
        if entry.term <= host.applied_term {
            return;
        }
        host.applied_term = entry.term;
        let settled =
            host.asked.iter_mut().filter_map(|(id, a)| a.attempt.settled(entry.term).then_some(*id));
        for id in settled.collect::<Vec<_>>() {
            self.tell(&format!("{n} knows that command {id:x} is in no log"));
        }
    }

    /// Handles the installation of a snapshot at host `n` whose last entry has `term`. Times out the pending
    /// commands that the snapshot may contain, because their outcome is unknown.
    pub(super) fn skipped(&mut self, n: u64, term: Term) {
        let skipped = self.hosts[&n].asked.iter().filter(|(_, asked)| asked.attempt.skipped(term));
        for id in skipped.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.tell(&format!("{n} cannot tell whether {id:x} is in the snapshot"));
            self.end(n, id, CommandStatus::TimedOut);
        }
    }
}
