//! One store: an event loop that connects a Raft core to a log store and a transport.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher as _, RandomState};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use pontoon_raft_core::{
    Config, Configuration, Entry, EntryId, Group, GroupId, InitialState, LogIndex, Message, Payload,
    Proposal, ReplicaId, SnapshotMeta, StoreId, Term, Ticket,
};
use pontoon_storage::{Batch, GroupLog, GroupWrite, LogStore, Options, StoreFailed};
use pontoon_transport::{
    EntrySource, Inbound, ProposalReply, ReceivePermit, Refused, RelayedProposal, SnapshotSink, Transport,
    TransportConfig,
};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

use crate::Error;

const CLUSTER: u64 = 1;
const GROUP: GroupId = GroupId(1);

/// An input to the store's event loop.
enum Input {
    /// Received Raft messages. They count against the transport's receive memory budget until the permit is
    /// dropped.
    Messages(Vec<(GroupId, Message)>, ReceivePermit),
    Persisted(Result<Ticket, StoreFailed>),
    Unreachable(StoreId),
    LinkUp(StoreId),
    ProcessGone(StoreId),
    /// A client's command, and the channel for its response. Dropping the channel's sender rejects the command.
    Propose(String, oneshot::Sender<usize>),
    Stop,
}

/// A running store.
pub(crate) struct Handle {
    inbox: mpsc::UnboundedSender<Input>,
    event_loop: JoinHandle<Result<(), Error>>,
    listeners: JoinSet<()>,
}

impl Handle {
    pub(crate) async fn stop(mut self) -> Result<(), Error> {
        self.listeners.shutdown().await;
        let _ = self.inbox.send(Input::Stop);
        self.event_loop.await?
    }
}

pub(crate) fn start(
    id: StoreId,
    dir: &Path,
    members: &[(StoreId, SocketAddr)],
    peers: TcpListener,
    clients: TcpListener,
) -> Result<Handle, Error> {
    // Storage: open the log, and create the group at the first start.
    let (log, _) = LogStore::open(dir, Options::default())?;
    if log.group(GROUP).is_none() {
        let configuration = Configuration::of_voters(members.iter().map(|(store, _)| replica_on(*store)));
        let snapshot = Some(SnapshotMeta { configuration, ..SnapshotMeta::default() });
        let write =
            GroupWrite { group: GROUP, create: Some(replica_on(id)), snapshot, ..GroupWrite::default() };
        log.commit(Batch { groups: vec![write] })?;
    }

    // Restore the Raft core from the log. The state machine is an in-memory map, so all entries are applied again.
    let stored = log.group(GROUP).ok_or("the group was not created")?;
    let initial = InitialState {
        hard_state: stored.hard_state,
        commit: stored.commit,
        applied: LogIndex::ZERO,
        snapshot: stored.snapshot,
        last_index: stored.last_index,
        doubt: log.in_doubt(),
    };
    // The seed and the entry ids must differ between stores and between restarts.
    let seed = RandomState::new().hash_one(id);
    let config = Config { id: stored.replica, seed, ..Config::default() };
    let raft = Group::new(config, initial, log.reader(GROUP), 0)?;

    // Transport: deliver to the inbox, and read outgoing entries from the log.
    let (inbox, inputs) = mpsc::unbounded_channel();
    let host = Arc::new(TransportHost { inbox: inbox.clone(), log: log.clone() });
    let config = TransportConfig::new(CLUSTER, id, id.to_string());
    let transport = Transport::start(config, host.clone(), host, tokio::runtime::Handle::current());
    for (store, address) in members {
        transport.set_peer(*store, address.to_string());
    }
    let server = pontoon_transport::server_builder().add_service(transport.peer_service());
    let mut listeners = JoinSet::new();
    listeners.spawn(async { drop(server.serve_with_incoming(pontoon_transport::incoming(peers)).await) });
    listeners.spawn(accept_clients(clients, inbox.clone()));

    let (map, waiters, next_id) = (BTreeMap::new(), HashMap::new(), (u128::from(seed) << 64) + 1);
    let replica = Replica { raft, log, transport, inbox: inbox.clone(), map, waiters, next_id };
    Ok(Handle { inbox, event_loop: tokio::spawn(replica.run(inputs)), listeners })
}

fn replica_on(store: StoreId) -> ReplicaId {
    ReplicaId { store, number: 1 }
}

struct Replica {
    raft: Group<GroupLog>,
    log: LogStore,
    transport: Transport,
    inbox: mpsc::UnboundedSender<Input>,
    /// The state machine.
    map: BTreeMap<String, String>,
    waiters: HashMap<EntryId, oneshot::Sender<usize>>,
    next_id: u128,
}

impl Replica {
    async fn run(mut self, mut inputs: mpsc::UnboundedReceiver<Input>) -> Result<(), Error> {
        let started = Instant::now();
        loop {
            let deadline = self.raft.next_deadline().map(|ms| started + Duration::from_millis(ms));
            let input = tokio::select! {
                input = inputs.recv() => input,
                () = sleep_until(deadline.unwrap_or(started)), if deadline.is_some() => None,
            };
            let now = started.elapsed().as_millis() as u64;
            let mut permit = None;
            match input {
                None => self.raft.tick(now),
                Some(Input::Messages(messages, received)) => {
                    for (_, message) in messages.into_iter().filter(|(group, _)| *group == GROUP) {
                        if let Err(error) = self.raft.step(now, message) {
                            eprintln!("ignored an invalid message: {error}");
                        }
                    }
                    permit = Some(received);
                }
                // A failed write is fatal: the state of the disk is unknown.
                Some(Input::Persisted(ticket)) => self.raft.persisted(now, ticket?),
                Some(Input::Unreachable(store)) => self.raft.unreachable(now, replica_on(store)),
                Some(Input::LinkUp(store)) => self.raft.link_established(now, replica_on(store)),
                Some(Input::ProcessGone(store)) => {
                    if self.raft.leader() == Some(replica_on(store)) {
                        self.raft.leader_lost(now);
                    }
                }
                Some(Input::Propose(command, reply)) => {
                    let id = EntryId(self.next_id);
                    self.next_id += 1;
                    if self.raft.propose(now, [Proposal::new(id, command)]).is_ok() {
                        self.waiters.insert(id, reply);
                    }
                }
                Some(Input::Stop) => break,
            }
            while self.raft.has_ready() {
                self.handle_ready(permit.take())?;
            }
            if self.log.in_doubt() && !self.raft.in_doubt() {
                self.log.settle_doubt()?;
            }
        }
        self.transport.shutdown();
        self.log.close();
        Ok(())
    }

    /// Handles the Raft core's output: submits log writes, sends messages and applies committed entries, in
    /// that order, without waiting for the disk or the network.
    fn handle_ready(&mut self, permit: Option<ReceivePermit>) -> Result<(), Error> {
        let ready = self.raft.ready();
        if let Some(persist) = ready.persist {
            let write = GroupWrite {
                group: GROUP,
                hard_state: persist.hard_state,
                truncate_from: persist.truncate_from,
                entries: persist.entries,
                commit: Some(persist.commit),
                ..GroupWrite::default()
            };
            let (inbox, ticket) = (self.inbox.clone(), persist.ticket);
            let done = move |result: Result<(), StoreFailed>| {
                drop(permit); // Backpressure: a follower with a slow disk receives less.
                let _ = inbox.send(Input::Persisted(result.map(|()| ticket)));
            };
            // The entries are readable when `submit` returns, so the transport can send them during the sync.
            self.log.submit(Batch { groups: vec![write] }, Box::new(done));
        }
        for message in ready.messages {
            self.transport.send(message.to.store, GROUP, message);
        }
        if let Some(range) = ready.committed {
            let last = range.end.prev();
            for entry in self.log.entries(GROUP, range, u64::MAX)? {
                self.apply(entry);
            }
            self.raft.applied(last);
        }
        if !self.raft.is_leader() {
            // This store is not the leader, so the outcome of any commands that clients wait for is unknown.
            // The clients retry with the next leader.
            self.waiters.clear();
        }
        Ok(())
    }

    fn apply(&mut self, entry: Entry) {
        let Payload::Command(command) = entry.payload else { return };
        if let Some((key, value)) = String::from_utf8_lossy(&command).split_once('=') {
            self.map.insert(key.to_owned(), value.to_owned());
        }
        if let Some(reply) = self.waiters.remove(&entry.id) {
            let _ = reply.send(self.map.len());
        }
    }
}

/// Implements the two traits that the transport needs from the application. The callbacks must not block, so
/// they only enqueue.
struct TransportHost {
    inbox: mpsc::UnboundedSender<Input>,
    log: LogStore,
}

impl Inbound for TransportHost {
    fn receive(&self, _from: StoreId, messages: Vec<(GroupId, Message)>, permit: ReceivePermit) {
        let _ = self.inbox.send(Input::Messages(messages, permit));
    }
    fn unreachable(&self, store: StoreId, _groups: Vec<GroupId>) {
        let _ = self.inbox.send(Input::Unreachable(store));
    }
    fn link_up(&self, store: StoreId) {
        let _ = self.inbox.send(Input::LinkUp(store));
    }
    fn link_down(&self, store: StoreId, refused: bool) {
        if refused {
            let _ = self.inbox.send(Input::ProcessGone(store));
        }
    }

    // The callbacks below are unused: this example forwards no proposals, and needs no snapshots because it
    // never compacts its logs.
    fn proposals(&self, _: StoreId, _: Vec<RelayedProposal>, _: ReceivePermit) {}
    fn proposal_replies(&self, _: StoreId, _: Vec<ProposalReply>) {}
    fn snapshot_sent(&self, _: StoreId, _: GroupId, _: ReplicaId, _: bool) {}
    fn snapshot_begin(&self, _: StoreId, _: GroupId, _: Message) -> Result<Box<dyn SnapshotSink>, Refused> {
        Err(Refused::Failed { reason: "this store does not use snapshots".to_owned() })
    }
}

impl EntrySource for TransportHost {
    fn entries(
        &self,
        group: GroupId,
        prev: LogIndex,
        last: LogIndex,
        last_term: Term,
        bytes_max: u64,
    ) -> Option<Vec<Entry>> {
        let entries = self.log.entries(group, prev.next()..last.next(), bytes_max).ok()?;
        // Check the term after reading the entries: another term at `last` means that the log was truncated,
        // and the queued append is stale.
        (self.log.term(group, last) == Some(last_term)).then_some(entries)
    }
}

async fn accept_clients(listener: TcpListener, inbox: mpsc::UnboundedSender<Input>) {
    while let Ok((socket, _)) = listener.accept().await {
        tokio::spawn(serve_client(socket, inbox.clone()));
    }
}

/// Serves one connection. Closes it at the first command that is rejected.
async fn serve_client(socket: TcpStream, inbox: mpsc::UnboundedSender<Input>) -> Result<(), Error> {
    let mut lines = BufReader::new(socket).lines();
    while let Some(command) = lines.next_line().await? {
        let (reply, keys) = oneshot::channel();
        let _ = inbox.send(Input::Propose(command, reply));
        let response = format!("{}\n", keys.await?);
        lines.get_mut().write_all(response.as_bytes()).await?;
    }
    Ok(())
}
