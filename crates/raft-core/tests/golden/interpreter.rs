//! The commands of the golden scripts.
//!
//! ```text
//! cluster N [learners=M] [joining=K]   N voters, M learners, K replicas with an empty configuration; options:
//!     quiesce=MS                 quiesce after MS idle milliseconds
//!     lease=MARGIN | brief       leader leases | short leader leases
//!     nopv | nocq                disable pre-vote | check-quorum
//!     align                      send heartbeats at multiples of their interval
//!     skip                       count appends as heartbeats
//!     quickest                   confirm reads with the quickest followers
//!     standin                    transfer leadership around a partial partition
//!     priority=N:P               give replica N the election priority P
//!     append=BYTES inflight=N window=BYTES uncommitted=BYTES   size limits
//!
//! at MS                  set the clock to MS
//! tick N                 tick replica N
//! run MS                 advance the clock by MS, firing every timer and delivering every message
//! timeout N              advance the clock to N's deadline and tick N
//!
//! campaign N             force an election
//! resign N               step down
//! propose N ID..         propose commands
//! prereq N ID P          propose a command with the prerequisite P
//! read N CONTEXT         request a read index
//! transfer N M|best      transfer leadership
//! declined N M           report to N that M declines a leader transfer
//! change N +4 ~5 -2      add a voter, add a learner, remove a member
//! joint N .. | leave N   like change, but stay in the joint configuration | leave it
//! add N M | kick N M     add | remove server M in phases
//! phases N               print the phases of pending additions and removals
//! timer N [MS]           print or change the election timeout
//! compact N I            compact the entries before I
//! limit N FLOOR          print the compaction limit
//! credit N M BYTES|none  set N's flow-control credit for M
//! defer N M UNTIL        let N send M no commit notifications until the time UNTIL
//! ask N ID[:P]..         submit client commands at N's host, which proposes or forwards them; P is a prerequisite
//! impatient N ID         time out the client that waits for ID
//!
//! hold N | release N     hang N's disk | sync all pending writes
//! fail N                 fail N's disk
//! crash N                restart N, losing its unsynced writes
//! stop N | start N       stop N cleanly | start N
//! tear N [I TERM VOTE]   restart N in doubt: its log ends at I, and it has stored TERM and VOTE (0: no vote)
//! lost N                 report to N that the leader's store died
//! unanswered N           report to N that the leader's host does not respond
//! unreachable N M        report to N that messages to M were lost
//! wake N                 wake a quiesced replica
//! rest N | seek N        suspend N's election timer | resume it and campaign
//!
//! unlink N M | link N M  report that N is disconnected from M | reconnected
//! cut A>B | isolate N    drop future messages from A to B | from and to N
//! mend                   undo every cut and isolate
//! clog A>B | unclog A>B  delay appends but no other messages | print their number and deliver them
//! deliver A>B | deliver  deliver the messages that are queued now on one link | on all links
//! drop A>B               drop the queued messages
//! repeat A>B             deliver the queued messages and keep a duplicate of each
//! late A>B               deliver the queued messages in reverse order
//! settle                 deliver messages until none is queued
//! step A>B TERM WHAT     deliver a forged message: hb R C, app P T C I@T.., acc I, vote I T
//!
//! status N..             print the status
//! quiet CMD              run CMD without a trace
//! commands CMD           run CMD and trace only the events of client commands
//! ```

mod clients;
mod forged;
mod host;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write;

use clients::{Answer, Relayed};
use host::Host;
use pontoon_raft_core::*;

/// A message between two stores.
#[derive(Clone)]
enum Packet {
    Core(Message),
    /// A command forwarded to the presumed leader, or a query about one.
    Command {
        from: u64,
        to: u64,
        relayed: Relayed,
    },
    /// The response of the leader's host to a forwarded command, or to a query of its status.
    Answer {
        from: u64,
        to: u64,
        answer: Answer,
    },
}

impl Packet {
    fn link(&self) -> (u64, u64) {
        match self {
            Self::Core(message) => (message.from.store.0, message.to.store.0),
            Self::Command { from, to, .. } | Self::Answer { from, to, .. } => (*from, *to),
        }
    }

    fn append(&self) -> Option<&AppendEntries> {
        match self {
            Self::Core(Message { body: Body::AppendEntries(append), .. }) => Some(append),
            _ => None,
        }
    }
}

#[derive(Default)]
pub(crate) struct Interpreter {
    hosts: BTreeMap<u64, Host>,
    config: Config,
    promises_briefly: bool,
    skips_heartbeats: bool,
    asks_quickest: bool,
    now: u64,
    priorities: BTreeMap<u64, u32>,
    waiting: VecDeque<Packet>,
    cut: BTreeSet<(u64, u64)>,
    /// The appends that the script command `clog` has delayed, by (from, to) pair.
    clogged: BTreeMap<(u64, u64), Vec<Packet>>,
    /// The (from, to) pairs of stores that are disconnected.
    unlinked: BTreeSet<(u64, u64)>,
    lives: u64,
    trace: String,
    /// The trace lines about client commands that the current script line has produced.
    told: String,
}

fn replica(n: u64) -> ReplicaId {
    ReplicaId { store: StoreId(n), number: 1 }
}

fn number(word: &str) -> u64 {
    word.parse().unwrap_or_else(|_| panic!("a number is expected: {word}"))
}

fn link(word: &str) -> (u64, u64) {
    let (from, to) = word.split_once('>').unwrap_or_else(|| panic!("a link is expected: {word}"));
    (number(from), number(to))
}

impl Interpreter {
    pub(crate) fn run(&mut self, input: &str) -> String {
        for line in input.lines() {
            writeln!(self.trace, "> {line}").unwrap();
            let words: Vec<_> = line.split_whitespace().collect();
            let (quiet, commands) = (words[0] == "quiet", words[0] == "commands");
            let before = self.trace.len();
            self.told.clear();
            self.command(if quiet || commands { &words[1..] } else { &words });
            self.drive();
            if quiet || commands {
                self.trace.truncate(before);
            }
            if commands {
                self.trace.push_str(&self.told);
            }
        }
        std::mem::take(&mut self.trace)
    }

    fn say(&mut self, line: &str) {
        writeln!(self.trace, "{line}").unwrap();
    }

    /// Adds a line about a client command to the trace.
    fn tell(&mut self, line: &str) {
        writeln!(self.told, "{line}").unwrap();
        self.say(line);
    }

    fn group(&mut self, n: u64) -> &mut Group<MemLog> {
        self.hosts
            .get_mut(&n)
            .and_then(|host| host.group.as_mut())
            .unwrap_or_else(|| panic!("{n} is not running"))
    }

    fn tick(&mut self, n: u64) {
        let (now, unlinked) = (self.now, self.unlinked.clone());
        self.group(n).tick_reaching(now, &|store| !unlinked.contains(&(n, store.0)));
    }

    fn command(&mut self, words: &[&str]) {
        let now = self.now;
        let arg = |i: usize| number(words[i]);
        match words[0] {
            "cluster" => self.cluster(words),
            "at" => self.now = arg(1),
            "tick" => {
                self.tick(arg(1));
                self.check_forwarded(arg(1));
            }
            "timeout" => {
                let Some(deadline) = self.group(arg(1)).next_deadline() else {
                    return self.say("no deadline");
                };
                self.now = self.now.max(deadline);
                self.tick(arg(1));
            }
            "run" => self.run_for(arg(1)),
            "campaign" => self.group(arg(1)).campaign(now),
            "resign" => self.group(arg(1)).resign(now),
            "propose" => {
                let proposals: Vec<_> = words[2..]
                    .iter()
                    .map(|id| Proposal::new(EntryId(number(id).into()), vec![b'x'; 8]))
                    .collect();
                let result = self.group(arg(1)).propose(now, proposals);
                let result = result.map_err(|error| format!("{} ({error})", error.status()));
                self.result(result.map(|range| format!("entries {} to {}", range.start, range.end.prev())));
            }
            "prereq" => {
                let proposal = Proposal {
                    prerequisite: Some(EntryId(arg(3).into())),
                    ..Proposal::new(EntryId(arg(2).into()), "p")
                };
                let result = self.group(arg(1)).propose(now, [proposal]);
                let result = result.map_err(|error| format!("{} ({error})", error.status()));
                self.result(result.map(|range| format!("entry {}", range.start)));
            }
            "add" | "kick" => {
                let (group, server) = (self.group(arg(1)), replica(arg(2)));
                let result = match words[0] {
                    "add" => group.add_server(now, server),
                    _ => group.remove_server(now, server),
                };
                self.result(result.map(|phase| format!("{phase}")));
            }
            "phases" => {
                let changes = self.group(arg(1)).status().server_changes;
                for (server, phase) in &changes {
                    self.say(&format!("{}: {phase}", server.store.0));
                }
                if changes.is_empty() {
                    self.say("none");
                }
            }
            "limit" => {
                let limit = self.group(arg(1)).compaction_limit(LogIndex(arg(2)));
                self.say(&format!("up to {limit}"));
            }
            "credit" => {
                let bytes = (words[3] != "none").then(|| arg(3));
                self.group(arg(1)).send_credit(now, replica(arg(2)), bytes);
            }
            "defer" => self.group(arg(1)).defer_commit_notifications(replica(arg(2)).store, arg(3)),
            "unlink" => {
                self.unlinked.insert((arg(1), arg(2)));
            }
            "link" => {
                self.unlinked.remove(&(arg(1), arg(2)));
                self.group(arg(1)).link_established(now, replica(arg(2)));
            }
            "ask" => {
                for word in &words[2..] {
                    let (id, prerequisite) = match word.split_once(":") {
                        Some((id, after)) => (id, Some(EntryId(number(after).into()))),
                        None => (*word, None),
                    };
                    self.ask(arg(1), number(id).into(), prerequisite);
                }
            }
            "impatient" => self.give_up(arg(1), arg(2).into()),
            "read" => self.group(arg(1)).read_index(now, arg(2)),
            "transfer" => {
                let to = (words[2] != "best").then(|| replica(arg(2)));
                let result = self.group(arg(1)).transfer_leadership(now, to);
                self.result(result.map(|()| "transferring".into()));
            }
            "declined" => {
                let is_aborted = self.group(arg(1)).transfer_declined(now, replica(arg(2)).store);
                self.say(if is_aborted { "aborted" } else { "ignored" });
            }
            "change" | "joint" | "leave" => {
                let changes = words[2..].iter().map(|word| {
                    let id = replica(number(&word[1..]));
                    match &word[..1] {
                        "+" => MemberChange::AddVoter(id),
                        "~" => MemberChange::AddLearner(id),
                        _ => MemberChange::Remove(id),
                    }
                });
                let change = match words[0] {
                    "change" => ConfigurationChange::Change(changes.collect()),
                    "joint" => ConfigurationChange::EnterJoint(changes.collect()),
                    _ => ConfigurationChange::Leave,
                };
                let result = self.group(arg(1)).propose_configuration(now, EntryId::NONE, &change);
                self.result(result.map(|index| format!("entry {index}")));
            }
            "timer" if words.len() == 2 => {
                let millis = self.group(arg(1)).election_timer_ms();
                self.say(&format!("{millis} ms"));
            }
            "timer" => {
                let result = self.group(arg(1)).propose_election_timer(now, EntryId::NONE, arg(2));
                self.result(result.map(|index| format!("entry {index}")));
            }
            "compact" => {
                let first = LogIndex(arg(2));
                let host = self.hosts.get_mut(&arg(1)).unwrap();
                let group = host.group.as_mut().unwrap();
                host.snapshot = group.snapshot_meta(first.prev()).expect("what is compacted is committed");
                host.log.compact(first);
                group.compacted(first);
            }
            "hold" => self.hosts.get_mut(&arg(1)).unwrap().held = true,
            "release" => {
                let host = self.hosts.get_mut(&arg(1)).unwrap();
                host.held = false;
                host.durable = host.hard_state;
                host.durable_last = host.log.last();
                if let Some(ticket) = host.tickets.drain(..).next_back() {
                    host.group.as_mut().unwrap().persisted(now, ticket);
                }
            }
            "crash" | "stop" => {
                if words[0] == "stop" {
                    self.end_all(arg(1), CommandStatus::Shutdown);
                }
                let host = self.hosts.get_mut(&arg(1)).unwrap();
                host.die();
                if words[0] == "crash" {
                    host.log.truncate(host.durable_last.next());
                    host.hard_state = host.durable;
                    self.start(arg(1));
                }
            }
            "start" => self.start(arg(1)),
            "tear" => {
                let host = self.hosts.get_mut(&arg(1)).unwrap();
                host.die();
                host.doubt = true;
                let mut last = host.durable_last;
                host.hard_state = host.durable;
                if words.len() > 2 {
                    last = LogIndex(arg(2));
                    let voted_for = (arg(4) > 0).then(|| replica(arg(4)));
                    host.hard_state = HardState { term: Term(arg(3)), voted_for };
                }
                host.log.truncate(last.next());
                host.durable_last = last;
                host.durable = host.hard_state;
                host.applied = host.applied.min(last);
                self.start(arg(1));
            }
            "fail" => {
                self.group(arg(1)).persist_failed();
                self.end_all(arg(1), CommandStatus::IoError);
            }
            "lost" => self.group(arg(1)).leader_lost(now),
            "unanswered" => self.group(arg(1)).leader_does_not_answer(now),
            "wake" => self.group(arg(1)).wake(now),
            "rest" => self.group(arg(1)).suspend_elections(),
            "seek" => self.group(arg(1)).seek_leader(now),
            "unreachable" => self.group(arg(1)).unreachable(now, replica(arg(2))),
            "cut" => {
                self.cut.insert(link(words[1]));
            }
            "isolate" => {
                for other in self.hosts.keys() {
                    self.cut.insert((*other, arg(1)));
                    self.cut.insert((arg(1), *other));
                }
            }
            "mend" => self.cut.clear(),
            "clog" => {
                self.clogged.insert(link(words[1]), Vec::new());
            }
            "unclog" => {
                let waited = self.clogged.remove(&link(words[1])).expect("it is clogged");
                let full = waited.iter().filter_map(Packet::append).filter(|append| match &append.entries {
                    Entries::Interval { last, .. } => *last > append.prev_log_index,
                    Entries::Inline(entries) => !entries.is_empty(),
                });
                let line = format!("{} appends waited, {} with entries", waited.len(), full.count());
                self.say(&line);
                waited.into_iter().for_each(|parcel| self.deliver(parcel));
            }
            "deliver" | "drop" | "repeat" | "late" => {
                let wanted = words.get(1).map(|word| link(word));
                let mut chosen = VecDeque::new();
                for parcel in std::mem::take(&mut self.waiting) {
                    if wanted.is_some_and(|wanted| wanted != parcel.link()) {
                        self.waiting.push_back(parcel);
                    } else if words[0] == "late" {
                        chosen.push_front(parcel);
                    } else {
                        if words[0] == "repeat" {
                            self.waiting.push_back(parcel.clone());
                        }
                        chosen.push_back(parcel);
                    }
                }
                if words[0] != "drop" {
                    chosen.into_iter().for_each(|parcel| self.deliver(parcel));
                }
            }
            "settle" => self.settle(),
            "status" => {
                for word in &words[1..] {
                    let status = self.group(number(word)).status();
                    let line = format!("{status}{}", if status.quiesced { ", quiesced" } else { "" });
                    self.say(&line.replace("000000000000000", "").replace("/1", ""));
                }
            }
            "step" => {
                let message = forged::message(words);
                self.deliver(Packet::Core(message));
            }
            other => panic!("unknown command {other}"),
        }
    }

    /// Delivers messages until none is queued.
    fn settle(&mut self) {
        for _ in 0..1000 {
            self.drive();
            let Some(parcel) = self.waiting.pop_front() else { return };
            self.deliver(parcel);
        }
        panic!("it never settles");
    }

    fn run_for(&mut self, millis: u64) {
        let end = self.now + millis;
        self.settle();
        loop {
            let running = self.hosts.iter().filter_map(|(n, host)| Some((*n, host.group.as_ref()?)));
            let next = running.filter_map(|(n, group)| {
                let deadlines = [group.next_deadline(), self.clients_deadline(n)];
                Some((deadlines.into_iter().flatten().min()?, n))
            });
            let Some((deadline, n)) = next.min().filter(|(deadline, _)| *deadline <= end) else { break };
            self.now = self.now.max(deadline);
            self.tick(n);
            self.check_forwarded(n);
            self.settle();
        }
        self.now = end;
    }

    fn result<E: std::fmt::Display>(&mut self, result: Result<String, E>) {
        let line = result.unwrap_or_else(|error| format!("refused: {error}"));
        self.say(&line);
    }

    fn deliver(&mut self, parcel: Packet) {
        let now = self.now;
        if self.cut.contains(&parcel.link()) {
            return;
        }
        if let Some(clogged) = self.clogged.get_mut(&parcel.link())
            && parcel.append().is_some()
        {
            return clogged.push(parcel);
        }
        let (_, to) = parcel.link();
        let Some(group) = self.hosts.get_mut(&to).and_then(|host| host.group.as_mut()) else {
            return;
        };
        match parcel {
            Packet::Command { from, relayed, .. } => self.relayed(from, to, relayed),
            Packet::Answer { answer, .. } => self.answered(to, answer),
            Packet::Core(message) => {
                let (sender, receiver) = (message.from, message.to);
                let snapshot = matches!(message.body, Body::InstallSnapshot(_));
                if let Err(error) = group.step(now, message) {
                    let line =
                        format!("{to} refuses: {error}").replace("000000000000000", "").replace("/1", "");
                    self.say(&line);
                }
                if snapshot
                    && let Some(group) =
                        self.hosts.get_mut(&sender.store.0).and_then(|host| host.group.as_mut())
                {
                    group.snapshot_sent(now, receiver, true);
                }
            }
        }
        self.drive();
    }
}
