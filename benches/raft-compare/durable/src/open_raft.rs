//! The map on openraft, with a durable log and a TCP network.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs::File;
use std::io::{self, Write as _};
use std::ops::RangeBounds;
use std::path::Path;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use futures_util::{Stream, TryStreamExt as _};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::type_config::alias::{
    EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use openraft::{
    BasicNode, Config, EntryPayload, LogState, OptionalSend, RaftLogReader, RaftSnapshotBuilder,
    SnapshotPolicy, StoredMembership,
};
use pontoon_node::TypedState as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::file_map::FileMap;
use crate::{Case, Error, Map, Put};

openraft::declare_raft_types!(pub(crate) Types: D = Put, R = Option<String>);

type Raft = openraft::Raft<Types, Machine>;
type Entry = EntryOf<Types>;
type LogId = LogIdOf<Types>;
type Vote = VoteOf<Types>;
type Snapshot = SnapshotOf<Types, ()>;
/// Bytes for the log file, and the callback for when they are durable.
type Record = (Vec<u8>, Box<dyn FnOnce() + Send>);

/// Writes and syncs all queued records at once (group commit).
fn write_records(mut file: File, records: &mpsc::Receiver<Record>) {
    while let Ok(first) = records.recv() {
        let (bytes, callbacks): (Vec<_>, Vec<_>) = std::iter::once(first).chain(records.try_iter()).unzip();
        file.write_all(&bytes.concat()).and_then(|()| file.sync_data()).expect("the disk works");
        callbacks.into_iter().for_each(|done| done());
    }
}

#[derive(Clone)]
struct Log {
    group: u64,
    vote: Arc<Mutex<Option<Vote>>>,
    entries: Arc<Mutex<BTreeMap<u64, Entry>>>,
    file: mpsc::Sender<Record>,
}

impl Log {
    fn write(&self, record: &impl Serialize, done: impl FnOnce() + Send + 'static) {
        let bytes = bincode::serialize(&(self.group, record)).expect("it can be encoded");
        self.file.send((bytes, Box::new(done))).expect("the writer runs");
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        Ok(self.entries.lock().unwrap().range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(*self.vote.lock().unwrap())
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let last_log_id = self.entries.lock().unwrap().last_key_value().map(|(_, entry)| entry.log_id);
        Ok(LogState { last_purged_log_id: None, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let (done, written) = tokio::sync::oneshot::channel();
        self.write(vote, move || _ = done.send(()));
        written.await.expect("the writer runs");
        *self.vote.lock().unwrap() = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().collect();
        let mut cache = self.entries.lock().unwrap();
        self.write(&entries, move || callback.io_completed(Ok(())));
        cache.extend(entries.into_iter().map(|entry| (entry.log_id.index, entry)));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.write(&last, || ());
        self.entries.lock().unwrap().split_off(&last.map_or(0, |last| last.index + 1));
        Ok(())
    }

    async fn purge(&mut self, _: LogId) -> io::Result<()> {
        unreachable!("snapshots are disabled")
    }
}

#[derive(Default)]
pub(crate) struct Machine {
    applied: Option<LogId>,
    membership: StoredMembershipOf<Types>,
    map: Map,
    /// Replaces `map` if the state is on disk.
    file: Option<FileMap>,
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        unreachable!("snapshots are disabled")
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = ();
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembershipOf<Types>)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.applied = Some(entry.log_id);
            let mut reply = None;
            match entry.payload {
                EntryPayload::Normal(put) => {
                    reply = match &self.file {
                        Some(file) => file.put(put)?,
                        None => self.map.execute(put),
                    }
                }
                EntryPayload::Membership(members) => {
                    self.membership = StoredMembership::new(self.applied, members)
                }
                EntryPayload::Blank => {}
            }
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        unreachable!("snapshots are disabled")
    }

    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<Types>, (): ()) -> io::Result<()> {
        unreachable!("snapshots are disabled")
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(None)
    }
}

#[derive(Serialize, Deserialize)]
enum Request {
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest<Types>),
}

/// An [`AppendError`] on the wire. It omits the hint, which only shortens the search for a match after a failure.
#[derive(Serialize, Deserialize)]
enum Rejection {
    Conflict(LogId),
    HigherVote(Vote),
}

struct Connection(BufReader<TcpStream>);

impl Connection {
    fn new(socket: TcpStream) -> io::Result<Self> {
        socket.set_nodelay(true)?;
        Ok(Self(BufReader::new(socket)))
    }

    async fn send(&mut self, message: impl Serialize) -> io::Result<()> {
        let bytes = bincode::serialize(&message).map_err(io::Error::other)?;
        self.0.write_all(&[&(bytes.len() as u32).to_be_bytes()[..], &bytes].concat()).await
    }

    async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut bytes = vec![0; self.0.read_u32().await? as usize];
        self.0.read_exact(&mut bytes).await?;
        bincode::deserialize(&bytes).map_err(io::Error::other)
    }
}

/// The network of one group.
struct Network(u64);

struct Link {
    group: u64,
    address: String,
    /// Absent during a call, so that a cancelled call closes the connection.
    connection: Option<Connection>,
}

impl Link {
    async fn call<T: DeserializeOwned>(&mut self, request: Request) -> io::Result<T> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection::new(TcpStream::connect(&self.address).await?)?,
        };
        connection.send((self.group, request)).await?;
        let response = connection.receive().await?;
        self.connection = Some(connection);
        Ok(response)
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Link;

    async fn new_client(&mut self, _: u64, node: &BasicNode) -> Link {
        Link { group: self.0, address: node.addr.clone(), connection: None }
    }
}

type Rpc<T> = Result<T, RPCError<Types>>;

impl RaftNetworkV2<Types> for Link {
    type SnapshotData = ();

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Rpc<AppendResult<Types>> {
        let response: Result<_, Rejection> =
            self.call(Request::Append(request)).await.map_err(|error| Unreachable::new(&error))?;
        Ok(response.map_err(|rejection| match rejection {
            Rejection::Conflict(log_id) => AppendError::Conflict { log_id, hint: None },
            Rejection::HigherVote(vote) => AppendError::HigherVote(vote),
        }))
    }

    async fn vote(&mut self, request: VoteRequest<Types>, _: RPCOption) -> Rpc<VoteResponse<Types>> {
        self.call(Request::Vote(request)).await.map_err(|error| Unreachable::new(&error).into())
    }

    async fn full_snapshot(
        &mut self,
        _: Vote,
        _: Snapshot,
        _: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        unreachable!("snapshots are disabled")
    }
}

async fn serve(socket: TcpStream, groups: Arc<[Raft]>) -> Result<(), Error> {
    let mut connection = Connection::new(socket)?;
    loop {
        let (group, request): (u64, Request) = connection.receive().await?;
        let raft = &groups[group as usize];
        match request {
            Request::Append(request) => {
                let response = raft.append_entries(request).await?.map_err(|error| match error {
                    AppendError::Conflict { log_id, .. } => Rejection::Conflict(log_id),
                    AppendError::HigherVote(vote) => Rejection::HigherVote(vote),
                });
                connection.send(response).await?;
            }
            Request::Vote(request) => {
                let response = raft.vote(request).await?;
                connection.send(response).await?;
            }
        }
    }
}

/// Starts node `id` of every group, and returns the groups that it leads once all have a leader.
pub(crate) async fn start(id: u64, dir: &Path, addresses: &[String], case: Case) -> Result<Vec<Raft>, Error> {
    std::fs::create_dir_all(dir)?;
    let (log, (file, records)) = (File::create(dir.join("log"))?, mpsc::channel());
    std::thread::spawn(move || write_records(log, &records));
    let config = Config {
        heartbeat_interval: 500,
        election_timeout_min: 3_000,
        election_timeout_max: 5_000,
        max_payload_entries: 1024,
        snapshot_policy: SnapshotPolicy::Never,
        ..Config::default()
    };
    let (config, mut all) = (Arc::new(config.validate()?), Vec::new());
    for group in 0..case.groups {
        let log = Log { group, vote: Arc::default(), entries: Arc::default(), file: file.clone() };
        let create = || FileMap::create(&dir.join(format!("map-{group}")), case.value_bytes);
        let machine = Machine { file: case.is_on_disk.then(create).transpose()?, ..Machine::default() };
        all.push(Raft::new(id, Arc::clone(&config), Network(group), log, machine).await?);
    }
    let (listener, served) =
        (TcpListener::bind(&addresses[id as usize - 1]).await?, Arc::<[_]>::from(all.clone()));
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(serve(socket, Arc::clone(&served)));
        }
    });
    let members: BTreeMap<_, _> = (1..).zip(addresses.iter().map(BasicNode::new)).collect();
    for raft in all.iter().skip(id as usize - 1).step_by(3) {
        raft.initialize(members.clone()).await?;
    }
    let mut led = Vec::new();
    for raft in all {
        let wait = raft.wait(Some(Duration::from_secs(60)));
        if wait.metrics(|it| it.current_leader.is_some(), "a leader").await?.current_leader == Some(id) {
            // A new leader refuses writes until a quorum has acknowledged it.
            wait.metrics(|it| it.last_quorum_acked.is_some(), "a quorum").await?;
            led.push(raft);
        }
    }
    Ok(led)
}
