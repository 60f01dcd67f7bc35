//! Three nodes of openraft in memory, with function calls for a network.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::io::Result;
use std::ops::RangeBounds;
use std::sync::{Arc, Mutex};

use futures_util::stream::{FuturesUnordered, Stream, StreamExt, TryStreamExt};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::impls::ProgressResponder;
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::type_config::alias::{
    EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use openraft::{
    BasicNode, Config, EntryPayload, LogState, OptionalSend, RaftLogReader, RaftSnapshotBuilder,
    SnapshotMeta, SnapshotPolicy, StoredMembership,
};

use crate::trio::command;

openraft::declare_raft_types!(
    pub Types:
        D = Command,
        R = (),
);

/// A command; cloning it is cheap, as in the other libraries.
#[derive(Clone, Debug)]
pub struct Command(bytes::Bytes);

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

type Raft = openraft::Raft<Types, Machine>;
type Entry = EntryOf<Types>;
type LogId = LogIdOf<Types>;
type Vote = VoteOf<Types>;
type Snapshot = SnapshotOf<Types, ()>;

#[derive(Debug, Default)]
struct LogInner {
    vote: Option<Vote>,
    purged: Option<LogId>,
    entries: BTreeMap<u64, Entry>,
}

#[derive(Clone, Debug, Default)]
struct Log(Arc<Mutex<LogInner>>);

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>> {
        Ok(self.0.lock().unwrap().entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>> {
        Ok(self.0.lock().unwrap().vote)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>> {
        let inner = self.0.lock().unwrap();
        let last = inner.entries.last_key_value().map(|(_, entry)| entry.log_id).or(inner.purged);
        Ok(LogState { last_purged_log_id: inner.purged, last_log_id: last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<()> {
        self.0.lock().unwrap().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.0.lock().unwrap().entries.extend(entries.into_iter().map(|entry| (entry.log_id.index, entry)));
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<()> {
        let _ = self.0.lock().unwrap().entries.split_off(&last.map_or(0, |last| last.index + 1));
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> Result<()> {
        let mut inner = self.0.lock().unwrap();
        let kept = inner.entries.split_off(&(upto.index + 1));
        inner.entries = kept;
        inner.purged = Some(upto);
        Ok(())
    }
}

#[derive(Clone, Debug, Default)]
struct Machine {
    applied: Option<LogId>,
    membership: StoredMembershipOf<Types>,
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> Result<Snapshot> {
        let meta = SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() };
        Ok(Snapshot { meta, snapshot: () })
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = ();
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembershipOf<Types>)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<()>
    where
        S: Stream<Item = Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.applied = Some(entry.log_id);
            if let EntryPayload::Membership(membership) = entry.payload {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
            }
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, (): ()) -> Result<()> {
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>> {
        Ok(None)
    }
}

type Nodes = Arc<Mutex<BTreeMap<u64, Raft>>>;

#[derive(Clone)]
struct Network(Nodes);

struct Link(Nodes, u64);

impl Link {
    fn target(&self) -> Raft {
        self.0.lock().unwrap()[&self.1].clone()
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Link;

    async fn new_client(&mut self, target: u64, _node: &BasicNode) -> Link {
        Link(Arc::clone(&self.0), target)
    }
}

type Rpc<T> = std::result::Result<T, RPCError<Types>>;

impl RaftNetworkV2<Types> for Link {
    type SnapshotData = ();

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Rpc<AppendResult<Types>> {
        let target = self.target();
        Ok(target.append_entries(rpc).await.expect("nobody stops"))
    }

    async fn vote(&mut self, rpc: VoteRequest<Types>, _option: RPCOption) -> Rpc<VoteResponse<Types>> {
        let target = self.target();
        Ok(target.vote(rpc).await.expect("nobody stops"))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        _cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> std::result::Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let target = self.target();
        Ok(target.install_full_snapshot(vote, snapshot).await.expect("nobody stops"))
    }
}

pub(crate) struct Trio {
    runtime: tokio::runtime::Runtime,
    leader: Raft,
}

impl Trio {
    pub(crate) fn new() -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_time()
            .build()
            .expect("a runtime");
        let nodes = Nodes::default();
        let leader = runtime.block_on(async {
            let config = Config {
                heartbeat_interval: 1_000,
                election_timeout_min: 3_000,
                election_timeout_max: 5_000,
                max_payload_entries: 1024,
                snapshot_policy: SnapshotPolicy::LogsSinceLast(20_000),
                max_in_snapshot_log_to_keep: 20_000,
                ..Config::default()
            };
            let config = Arc::new(config.validate().expect("a good configuration"));
            for id in 1..=3 {
                let network = Network(Arc::clone(&nodes));
                let (log, machine) = (Log::default(), Machine::default());
                let node =
                    Raft::new(id, Arc::clone(&config), network, log, machine).await.expect("a new node");
                nodes.lock().unwrap().insert(id, node);
            }
            let first = nodes.lock().unwrap()[&1].clone();
            let members: BTreeMap<_, _> = (1..=3).map(|id| (id, BasicNode::default())).collect();
            first.initialize(members).await.expect("it may");
            let timeout = Some(std::time::Duration::from_secs(60));
            // A new leader refuses writes until a quorum has acknowledged it.
            first
                .wait(timeout)
                .metrics(|it| it.last_quorum_acked.is_some(), "a quorum")
                .await
                .expect("it leads");
            first
        });
        Self { runtime, leader }
    }

    /// Writes batches, with a bounded number in flight.
    pub(crate) fn run(&self, batch: u64, entries: u64, under_way: usize) {
        self.runtime.block_on(async {
            let mut running = FuturesUnordered::new();
            for _ in 0..entries / batch {
                if running.len() >= under_way {
                    running.next().await;
                }
                running.push(async {
                    let mut answers = Vec::new();
                    for _ in 0..batch {
                        let command = Command(bytes::Bytes::from(command()));
                        let (responder, answer) = ProgressResponder::complete_only();
                        self.leader.client_write_ff(command, Some(responder)).await.expect("it runs");
                        answers.push(answer);
                    }
                    for answer in answers {
                        answer.await.expect("an answer").expect("it leads");
                    }
                });
            }
            while running.next().await.is_some() {}
        });
    }
}
