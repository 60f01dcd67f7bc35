//! Commands that are forwarded to a remote leader: one real store and two scripted ones, over real links.

use crate::support;

use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use pontoon_flow::Class;
use pontoon_node::{Node, NodeConfig, ProposeError};
use pontoon_raft_core::message::{AppendEntries, Body, Entries, Heartbeat, Message};
use pontoon_raft_core::relay::RelayNumber;
use pontoon_raft_core::types::{Entry, EntryId, GroupId, LogIndex, Payload, ReplicaId, StoreId, Term};
use pontoon_storage::LogStore;
use pontoon_storage::disk::memory::MemoryDisk;
use pontoon_transport::{
    EntrySource, Inbound, ProposalOutcome, ProposalReply, ReceivePermit, Refused, RelayedProposal,
    SnapshotSink, Transport, TransportConfig,
};
use support::{Applied, GROUP, allow_many_files, open, options, until};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

const CLUSTER: u64 = 1;
const TIMEOUT: Duration = Duration::from_secs(60);
/// Longer than the interval after which a store retries a forwarded command.
const LONGER_THAN_RETRY: Duration = Duration::from_millis(300);

fn replica(store: u64) -> ReplicaId {
    ReplicaId { store: StoreId(store), number: 1 }
}

/// An item that a scripted store receives.
#[derive(Debug)]
enum Heard {
    Message(Message),
    Proposal(RelayedProposal),
    Reply(ProposalReply),
}

struct Recorder(mpsc::UnboundedSender<Heard>);

impl Inbound for Recorder {
    fn receive(&self, _: StoreId, messages: Vec<(GroupId, Message)>, _: ReceivePermit) {
        for (_, message) in messages {
            let _ = self.0.send(Heard::Message(message));
        }
    }
    fn proposals(&self, _: StoreId, proposals: Vec<RelayedProposal>, _: ReceivePermit) {
        for proposal in proposals {
            let _ = self.0.send(Heard::Proposal(proposal));
        }
    }
    fn proposal_replies(&self, _: StoreId, replies: Vec<ProposalReply>) {
        for reply in replies {
            let _ = self.0.send(Heard::Reply(reply));
        }
    }
    fn unreachable(&self, _: StoreId, _: Vec<GroupId>) {}
    fn link_down(&self, _: StoreId, _: bool) {}
    fn link_up(&self, _: StoreId) {}
    fn snapshot_begin(&self, _: StoreId, _: GroupId, _: Message) -> Result<Box<dyn SnapshotSink>, Refused> {
        Err(Refused::UnknownReplica)
    }
    fn snapshot_sent(&self, _: StoreId, _: GroupId, _: ReplicaId, _: bool) {}
}

/// The log of a store that the test simulates. The entry with log index n is at position n - 1.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<Entry>>>);

impl EntrySource for Log {
    fn entries(&self, _: GroupId, prev: LogIndex, last: LogIndex, _: Term, _: u64) -> Option<Vec<Entry>> {
        let log = self.0.lock().unwrap();
        log.get(prev.0 as usize..last.0 as usize).map(<[Entry]>::to_vec)
    }
}

/// A store whose messages the test controls.
struct Scripted {
    id: u64,
    transport: Transport,
    heard: mpsc::UnboundedReceiver<Heard>,
    log: Log,
    server: tokio::task::JoinHandle<()>,
}

impl Scripted {
    fn start(id: u64, listener: TcpListener) -> Self {
        let (ears, heard) = mpsc::unbounded_channel();
        let log = Log::default();
        let transport = Transport::start(
            TransportConfig::new(CLUSTER, StoreId(id), format!("n{id}")),
            Arc::new(Recorder(ears)),
            Arc::new(log.clone()),
            tokio::runtime::Handle::current(),
        );
        let server = pontoon_transport::server_builder()
            .add_service(transport.peer_service())
            .serve_with_incoming(pontoon_transport::incoming(listener));
        let server = tokio::spawn(async move {
            let _ = server.await;
        });
        Self { id, transport, heard, log, server }
    }

    fn say(&self, term: u64, body: Body) {
        let message = Message { from: replica(self.id), to: replica(1), term: Term(term), doubt: None, body };
        self.transport.send(StoreId(1), GROUP, message);
    }

    /// Sends one heartbeat as the leader of `term`.
    fn heartbeat(&self, term: u64) {
        self.say(
            term,
            Body::Heartbeat(Heartbeat { leader_commit: LogIndex::ZERO, round: 1, quiesce: false }),
        );
    }

    /// Acts as the leader of `term`: appends one entry to this simulated store's log, and sends it to the
    /// real store as committed.
    fn append(&self, term: u64, id: EntryId, payload: Payload) {
        let mut log = self.log.0.lock().unwrap();
        let (prev_log_index, prev_log_term) =
            log.last().map_or((LogIndex::ZERO, Term::ZERO), |e| (e.index, e.term));
        let index = prev_log_index.next();
        log.push(Entry { index, term: Term(term), id, payload });
        drop(log);
        let entries = Entries::Interval { last: index, last_term: Term(term) };
        self.say(
            term,
            Body::AppendEntries(AppendEntries {
                prev_log_index,
                prev_log_term,
                leader_commit: index,
                entries,
            }),
        );
    }

    /// Returns the next received item that `wanted` accepts, and discards the others.
    async fn next_received<T>(&mut self, what: &str, wanted: impl Fn(Heard) -> Option<T>) -> T {
        let hearing = async {
            loop {
                let heard = self.heard.recv().await.expect("the transport runs");
                if let Some(wanted) = wanted(heard) {
                    return wanted;
                }
            }
        };
        let heard = tokio::time::timeout(TIMEOUT, hearing).await;
        heard.unwrap_or_else(|_| panic!("store {} did not hear {what}", self.id))
    }

    async fn hear_proposal(&mut self) -> RelayedProposal {
        let wanted = |heard| if let Heard::Proposal(p) = heard { Some(p).filter(|p| !p.asks) } else { None };
        self.next_received("a relayed command", wanted).await
    }

    async fn hear_question(&mut self) -> RelayedProposal {
        let wanted = |heard| if let Heard::Proposal(p) = heard { Some(p).filter(|p| p.asks) } else { None };
        self.next_received("a question about a relayed command", wanted).await
    }

    async fn hear_reply(&mut self) -> ProposalReply {
        let wanted = |heard| if let Heard::Reply(r) = heard { Some(r) } else { None };
        self.next_received("an answer", wanted).await
    }

    fn answer(&self, p: &RelayedProposal, outcome: ProposalOutcome) {
        let (group, id, term, number) = (p.group, p.id, p.term, p.at.number);
        self.transport.send_proposal_reply(StoreId(1), ProposalReply { group, id, term, number, outcome });
    }

    /// Sends heartbeats until the returned task is aborted.
    fn beat(&self, term: u64) -> tokio::task::JoinHandle<()> {
        let (transport, from) = (self.transport.clone(), replica(self.id));
        tokio::spawn(async move {
            for round in 2..u64::MAX {
                let heartbeat = Heartbeat { leader_commit: LogIndex::ZERO, round, quiesce: false };
                let body = Body::Heartbeat(heartbeat);
                let message = Message { from, to: replica(1), term: Term(term), doubt: None, body };
                transport.send(StoreId(1), GROUP, message);
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
    }

    /// Grants all vote requests received so far.
    fn grant_all_votes(&mut self) {
        while let Ok(heard) = self.heard.try_recv() {
            match heard {
                Heard::Message(Message { term, body: Body::PreVote(_), .. }) => {
                    self.say(term.0, Body::PreVoteReply { granted: true });
                }
                Heard::Message(Message { term, body: Body::RequestVote(_), .. }) => {
                    self.say(term.0, Body::RequestVoteReply { granted: true });
                }
                _ => {}
            }
        }
    }

    /// Sends heartbeats until the node recognizes this leader, because the links may not be up yet.
    async fn lead(&mut self, node: &Node, term: u64) {
        until("a follower", || async {
            self.heartbeat(term);
            (node.leadership(GROUP) == Some((term, Some(StoreId(self.id))))).then_some(())
        })
        .await;
    }
}

struct Fixture {
    node: Node,
    server: tokio::task::JoinHandle<()>,
    two: Scripted,
    three: Scripted,
}

impl Fixture {
    /// The election timeout is so long that only the test starts elections.
    async fn start(propose_timeout: Duration) -> Self {
        Self::with_timer(propose_timeout, 600_000).await
    }

    async fn with_timer(propose_timeout: Duration, election_timer_ms: u64) -> Self {
        allow_many_files();
        let mut listeners = Vec::new();
        for _ in 0..3 {
            listeners.push(TcpListener::bind("127.0.0.1:0").await.expect("a free port"));
        }
        let addresses: Vec<_> =
            listeners.iter().map(|l| l.local_addr().expect("bound").to_string()).collect();
        let three = Scripted::start(3, listeners.pop().expect("three"));
        let two = Scripted::start(2, listeners.pop().expect("two"));

        let (log, _) = LogStore::open_on(Arc::new(MemoryDisk::new()), options()).expect("the disk is fine");
        let mut config = NodeConfig::new(StoreId(1));
        config.shards = 1;
        config.election_timer_ms = election_timer_ms;
        config.propose_timeout = propose_timeout;
        let links = TransportConfig::new(CLUSTER, StoreId(1), "n1");
        let node = Node::start(config, 7, log, links).expect("threads");
        let server = pontoon_transport::server_builder()
            .add_service(node.transport().peer_service())
            .serve_with_incoming(pontoon_transport::incoming(listeners.pop().expect("one")));
        let server = tokio::spawn(async move {
            let _ = server.await;
        });
        open(&node, GROUP, &[replica(1), replica(2), replica(3)], &Applied::default()).await;
        for store in [2, 3] {
            node.transport().set_peer(StoreId(store), addresses[store as usize - 1].clone());
        }
        for scripted in [&two, &three] {
            scripted.transport.set_peer(StoreId(1), addresses[0].clone());
        }
        // Wait for the links first: messages are lost while a link is down, and the test sends each only once.
        for transport in [node.transport(), &two.transport, &three.transport] {
            until("the links", || async {
                let links = transport.links();
                (!links.is_empty() && links.iter().all(|link| link.connected)).then_some(())
            })
            .await;
        }
        Self { node, server, two, three }
    }

    fn propose(&self, command: &'static str) -> impl Future<Output = Result<Bytes, ProposeError>> + use<> {
        let node = self.node.clone();
        let task = tokio::spawn(async move { node.propose(GROUP, Bytes::from(command)).await });
        async move { task.await.expect("no panic") }
    }

    async fn stop(self) {
        self.node.shutdown().await;
        self.server.abort();
        for scripted in [self.two, self.three] {
            scripted.transport.shutdown();
            scripted.server.abort();
        }
    }
}

/// The first leader rejects a forwarded command only after the command has been retried at the second leader.
/// That late rejection must be ignored.
#[tokio::test(flavor = "multi_thread")]
async fn a_late_response_to_an_earlier_attempt_causes_no_retry() {
    let mut fixture = Fixture::start(TIMEOUT).await;
    fixture.two.lead(&fixture.node, 5).await;
    let answer = fixture.propose("command");
    let first = fixture.two.hear_proposal().await;
    assert_eq!((first.term, &first.data[..]), (Term(5), &b"command"[..]));

    // Once an entry of a later term is applied, no further entry of term 5 can commit, so the command is safe
    // to retry.
    fixture.three.lead(&fixture.node, 6).await;
    fixture.three.append(6, EntryId::NONE, Payload::Noop);
    let second = fixture.three.hear_proposal().await;
    assert_eq!((second.term, second.id, &second.data), (Term(6), first.id, &first.data));

    fixture.two.answer(&first, ProposalOutcome::NotLeader { leader: Some(replica(3)) });
    tokio::time::sleep(LONGER_THAN_RETRY).await;
    fixture.three.append(6, second.id, Payload::Command(second.data));
    assert_eq!(answer.await, Ok(Bytes::from("2")), "executed at index 2");
    while let Ok(heard) = fixture.three.heard.try_recv() {
        assert!(!matches!(heard, Heard::Proposal(_)), "relayed once more: {heard:?}");
    }
    fixture.stop().await;
}

/// A `NotLeader` response to the current attempt at forwarding a command means that nothing was appended, so
/// the command is retried.
#[tokio::test(flavor = "multi_thread")]
async fn a_rejection_of_the_current_attempt_causes_a_retry() {
    let mut fixture = Fixture::start(TIMEOUT).await;
    fixture.two.lead(&fixture.node, 5).await;
    let answer = fixture.propose("command");
    let first = fixture.two.hear_proposal().await;
    fixture.two.answer(&first, ProposalOutcome::NotLeader { leader: None });
    let again = fixture.two.hear_proposal().await;
    assert_eq!((again.term, again.id), (first.term, first.id));
    // Repeat the rejection of the first attempt while the second is in flight. It must not cause a third.
    fixture.two.answer(&first, ProposalOutcome::NotLeader { leader: None });
    tokio::time::sleep(LONGER_THAN_RETRY).await;
    while let Ok(heard) = fixture.two.heard.try_recv() {
        assert!(!matches!(heard, Heard::Proposal(_)), "relayed once more: {heard:?}");
    }
    fixture.two.append(5, again.id, Payload::Command(again.data));
    assert_eq!(answer.await, Ok(Bytes::from("1")));
    fixture.stop().await;
}

/// A command that was in flight at its timeout may still be applied. One that was never sent will not be.
#[tokio::test(flavor = "multi_thread")]
async fn a_caller_learns_whether_the_command_may_still_be_executed() {
    let mut fixture = Fixture::start(Duration::from_millis(700)).await;
    assert_eq!(fixture.propose("nobody leads").await, Err(ProposeError::NoLeader));
    fixture.two.lead(&fixture.node, 5).await;
    let answer = fixture.propose("a silent leader");
    fixture.two.hear_proposal().await;
    assert_eq!(answer.await, Err(ProposeError::TimedOut));
    fixture.stop().await;
}

/// A leader accepts a forwarded command only if it carries the current term.
#[tokio::test(flavor = "multi_thread")]
async fn a_command_for_an_earlier_leadership_is_refused() {
    let mut fixture = Fixture::start(TIMEOUT).await;
    fixture.two.lead(&fixture.node, 5).await;
    let term = elect_one(&mut fixture).await;
    for (number, wrong) in [(1, 5), (2, term - 1), (3, term + 1)] {
        let command = relayed(Term(wrong), EntryId(99), number, false);
        until("room in the queue", || async {
            fixture.two.transport.send_proposal(StoreId(1), command.clone()).ok()
        })
        .await;
        let reply = fixture.two.hear_reply().await;
        assert_eq!((reply.id, reply.term), (EntryId(99), Term(wrong)));
        assert!(matches!(reply.outcome, ProposalOutcome::NotLeader { .. }), "{reply:?}");
    }
    fixture.stop().await;
}

fn relayed(term: Term, id: EntryId, number: u64, asks: bool) -> RelayedProposal {
    let data = if asks { Bytes::new() } else { Bytes::from(format!("number {number}")) };
    RelayedProposal {
        group: GROUP,
        term,
        id,
        at: RelayNumber { number, floor: 1 },
        asks,
        prerequisite: None,
        class: Class::Regular,
        data,
    }
}

/// Elects store 1 with the votes of the two stores that the test simulates, retrying while links come up.
/// Returns its term.
async fn elect_one(fixture: &mut Fixture) -> u64 {
    let node = fixture.node.clone();
    let electing = async {
        loop {
            node.try_take_leadership(GROUP).await.expect("a replica is here");
            let asked = tokio::time::Instant::now();
            while asked.elapsed() < LONGER_THAN_RETRY {
                fixture.two.grant_all_votes();
                fixture.three.grant_all_votes();
                if node.leadership(GROUP).is_some_and(|(_, leader)| leader == Some(StoreId(1))) {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, electing).await.expect("elected");
    node.leadership(GROUP).expect("open").0
}

/// A command is lost in transit. A status query shows that the leader never saw it, so it is sent again.
#[tokio::test(flavor = "multi_thread")]
async fn a_command_lost_in_transit_is_detected_and_resent() {
    let mut fixture = Fixture::with_timer(TIMEOUT, 500).await;
    fixture.two.lead(&fixture.node, 5).await;
    let beating = fixture.two.beat(5);
    let answer = fixture.propose("command");
    let lost = fixture.two.hear_proposal().await;
    let question = fixture.two.hear_question().await;
    assert_eq!((question.id, question.term, question.at.number), (lost.id, lost.term, lost.at.number));
    assert!(question.data.is_empty());
    fixture.two.answer(&question, ProposalOutcome::NotLeader { leader: Some(replica(2)) });
    let again = fixture.two.hear_proposal().await;
    assert_eq!((again.id, again.term, &again.data), (lost.id, lost.term, &lost.data));
    assert!(again.at.number > lost.at.number && again.at.floor > lost.at.number, "{:?}", again.at);
    fixture.two.append(5, again.id, Payload::Command(again.data));
    assert_eq!(answer.await, Ok(Bytes::from("1")));
    beating.abort();
    fixture.stop().await;
}

/// The caller keeps waiting for as long as the leader reports the command as in progress.
#[tokio::test(flavor = "multi_thread")]
async fn a_command_in_progress_does_not_time_out() {
    let timeout = Duration::from_millis(700);
    let mut fixture = Fixture::with_timer(timeout, 400).await;
    fixture.two.lead(&fixture.node, 5).await;
    let beating = fixture.two.beat(5);
    let began = tokio::time::Instant::now();
    let answer = fixture.propose("command");
    let command = fixture.two.hear_proposal().await;
    while began.elapsed() < 3 * timeout {
        let question = fixture.two.hear_question().await;
        fixture.two.answer(&question, ProposalOutcome::InProgress);
    }
    fixture.two.append(5, command.id, Payload::Command(command.data));
    assert_eq!(answer.await, Ok(Bytes::from("1")));
    beating.abort();
    fixture.stop().await;
}

/// If a live leader reports nothing about a forwarded command, the command times out after two election
/// timeouts, which is earlier than `propose_timeout`.
#[tokio::test(flavor = "multi_thread")]
async fn an_unanswered_command_times_out_after_two_election_timeouts() {
    let mut fixture = Fixture::with_timer(TIMEOUT, 400).await;
    fixture.two.lead(&fixture.node, 5).await;
    let beating = fixture.two.beat(5);
    let began = tokio::time::Instant::now();
    let answer = fixture.propose("command");
    fixture.two.hear_question().await;
    assert_eq!(answer.await, Err(ProposeError::TimedOut));
    assert!(
        began.elapsed() >= Duration::from_millis(800) && began.elapsed() < TIMEOUT,
        "{:?}",
        began.elapsed()
    );
    beating.abort();
    fixture.stop().await;
}

/// Asked about a forwarded command that it has accepted, a leader responds "in progress". Once it has
/// responded that an attempt never arrived, it rejects a late copy of that attempt.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_answers_status_queries_and_never_accepts_a_denied_attempt() {
    let mut fixture = Fixture::start(TIMEOUT).await;
    let term = Term(elect_one(&mut fixture).await);
    let ask = |fixture: &Fixture, number, asks| {
        let command = relayed(term, EntryId(90 + u128::from(number)), number, asks);
        fixture.two.transport.send_proposal(StoreId(1), command).expect("room in the queue");
    };
    ask(&fixture, 1, false);
    ask(&fixture, 1, true);
    assert_eq!(fixture.two.hear_reply().await.outcome, ProposalOutcome::InProgress);
    for asks in [true, true, false] {
        ask(&fixture, 2, asks);
        let reply = fixture.two.hear_reply().await;
        assert_eq!((reply.number, reply.id), (2, EntryId(92)));
        assert!(matches!(reply.outcome, ProposalOutcome::NotLeader { .. }), "{reply:?}");
    }
    // Only the first command is in the log, after the term's no-op entry.
    let log = fixture.node.log().group(GROUP).expect("open").last_index;
    let entries =
        fixture.node.log().entries(GROUP, LogIndex(1)..log.next(), 1 << 20).expect("it is in memory");
    let ids: Vec<_> = entries.iter().map(|entry| entry.id).collect();
    assert_eq!(ids, [EntryId::NONE, EntryId(91)]);
    fixture.stop().await;
}
