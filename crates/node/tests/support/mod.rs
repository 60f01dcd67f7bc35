//! Test clusters: stores in one process, with fault-injecting in-memory disks and real links on loopback.
#![allow(dead_code, reason = "each test binary uses a part")]

use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use pontoon_node::state_machine::{Committed, MachineError, SnapshotReader, SnapshotSink, StateMachine};
use pontoon_node::{Node, NodeConfig, OpenGroupError, ProposeError};
use pontoon_raft_core::types::{GroupId, LogIndex, ReplicaId, StoreId};
use pontoon_storage::disk::memory::MemoryDisk;
use pontoon_storage::{LogStore, Options};
use pontoon_transport::TransportConfig;
use tokio::net::TcpListener;

/// Implements the snapshot methods of [`StateMachine`] for a test that neither takes nor sends a snapshot.
macro_rules! without_snapshots {
    () => {
        fn snapshot(&mut self) -> Result<Box<dyn pontoon_node::state_machine::SnapshotReader>, MachineError> {
            Err(MachineError::new("this test takes no snapshots"))
        }
        fn stage(
            &mut self,
            _: LogIndex,
        ) -> Result<Box<dyn pontoon_node::state_machine::SnapshotSink>, MachineError> {
            Err(MachineError::new("this test sends no snapshots"))
        }
        fn activate(&mut self, _: LogIndex) -> Result<(), MachineError> {
            Err(MachineError::new("nothing is staged"))
        }
    };
}
pub(crate) use without_snapshots;

/// The group that the tests write to.
pub(crate) const GROUP: GroupId = GroupId(7);
/// The timeout for events that must happen.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// A command on which the test state machine ([`Journal`]) panics, if it has applied the command [`FRAGILE`]
/// before.
pub(crate) const BREAKS: &str = "breaks what is fragile";
pub(crate) const FRAGILE: &str = "fragile";
/// A command that injects a fault: the first snapshot transfer that contains it fails partway, at this
/// command's chunk. Later transfers succeed.
pub(crate) const TORN: &str = "torn";
/// Like [`TORN`], but every snapshot transfer fails.
pub(crate) const ALWAYS_TORN: &str = "always torn";

/// The commands that a [`Journal`] has applied, shared with the test.
pub(crate) type Applied = Arc<Mutex<Vec<Bytes>>>;

/// A state machine that records its commands. It is only in memory, so its log is never compacted.
struct Journal {
    applied: Applied,
    index: LogIndex,
    /// The commands of a received snapshot that has not been activated yet.
    staged: Arc<Mutex<Option<Vec<Bytes>>>>,
    /// Whether the one-time fault has been injected: a snapshot transfer fails when it reaches the [`TORN`]
    /// command.
    was_torn: Arc<AtomicBool>,
}

impl Journal {
    fn new(applied: &Applied) -> Self {
        Self {
            applied: Arc::clone(applied),
            index: LogIndex::ZERO,
            staged: Arc::default(),
            was_torn: Arc::default(),
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<Bytes>> {
        self.applied.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A snapshot with one chunk per command.
struct Snapshot(std::vec::IntoIter<Bytes>);

impl SnapshotReader for Snapshot {
    fn read(&mut self) -> std::io::Result<Option<Bytes>> {
        Ok(self.0.next())
    }
}

struct Staging {
    commands: Vec<Bytes>,
    staged: Arc<Mutex<Option<Vec<Bytes>>>>,
    was_torn: Arc<AtomicBool>,
}

impl SnapshotSink for Staging {
    fn write(&mut self, chunk: Bytes) -> std::io::Result<()> {
        if chunk == ALWAYS_TORN || (chunk == TORN && !self.was_torn.swap(true, Ordering::Relaxed)) {
            return Err(std::io::Error::other("injected by the test"));
        }
        self.commands.push(chunk);
        Ok(())
    }
    fn finish(self: Box<Self>) -> std::io::Result<()> {
        *self.staged.lock().unwrap_or_else(PoisonError::into_inner) = Some(self.commands);
        Ok(())
    }
}

impl StateMachine for Journal {
    fn applied(&self) -> LogIndex {
        self.index
    }
    fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError> {
        let mut replies = Vec::new();
        for entry in batch {
            assert_eq!(entry.index, self.index.next(), "entries were skipped or repeated");
            let breaks = entry.command.as_deref() == Some(BREAKS.as_bytes());
            let is_fragile = self.lock().iter().any(|command| command == FRAGILE);
            assert!(!(breaks && is_fragile), "injected by the test");
            self.lock().extend(entry.command.clone());
            self.index = entry.index;
            replies.push(Bytes::from(entry.index.to_string()));
        }
        Ok(replies)
    }
    fn admitted_on_full_disk(&self) -> pontoon_node::state_machine::Admitted {
        pontoon_node::state_machine::Admitted::Some(|command| command.starts_with(b"delete"))
    }
    fn sync(&mut self) -> Result<LogIndex, MachineError> {
        Ok(LogIndex::ZERO)
    }
    fn snapshot(&mut self) -> Result<Box<dyn SnapshotReader>, MachineError> {
        Ok(Box::new(Snapshot(self.lock().clone().into_iter())))
    }
    fn stage(&mut self, _: LogIndex) -> Result<Box<dyn SnapshotSink>, MachineError> {
        let (staged, was_torn) = (Arc::clone(&self.staged), Arc::clone(&self.was_torn));
        Ok(Box::new(Staging { commands: Vec::new(), staged, was_torn }))
    }
    fn activate(&mut self, index: LogIndex) -> Result<(), MachineError> {
        let staged = self.staged.lock().unwrap_or_else(PoisonError::into_inner).take();
        *self.lock() = staged.ok_or_else(|| MachineError::new("nothing is staged"))?;
        self.index = index;
        Ok(())
    }
    fn give_up(&mut self) -> Result<(), MachineError> {
        self.lock().clear();
        self.index = LogIndex::ZERO;
        Ok(())
    }
}

/// One store.
pub(crate) struct Store {
    pub(crate) id: StoreId,
    pub(crate) disk: MemoryDisk,
    pub(crate) node: Node,
    pub(crate) applied: Applied,
    server: tokio::task::JoinHandle<()>,
}

/// Stores that know each other and replicate [`GROUP`].
pub(crate) struct Cluster {
    pub(crate) stores: Vec<Store>,
    addresses: Vec<(StoreId, String)>,
}

/// Raises the soft limit on open files, which is 256 on macOS. A cluster in one process holds both ends of every link, and
/// several tests run at once.
pub(crate) fn allow_many_files() {
    pontoon_platform::internal::raise_open_files_limit();
}

/// Log options with small segments, which a few writes fill, and a small reserve of free space.
pub(crate) fn options() -> Options {
    let mut options = Options::default();
    options.segment_bytes = 64 << 10;
    options.space_reserve_bytes = 64 << 10;
    options
}

fn voters(n: u64) -> Vec<ReplicaId> {
    (1..=n).map(|s| ReplicaId { store: StoreId(s), number: 1 }).collect()
}

async fn start(
    id: StoreId,
    voters: &[ReplicaId],
    disk: MemoryDisk,
    options: Options,
    listener: TcpListener,
    configure: impl Fn(&mut NodeConfig),
) -> Store {
    let store = start_empty(id, disk, options, listener, configure).await;
    open(&store.node, GROUP, voters, &store.applied).await;
    store
}

/// Starts a store that opens no group.
async fn start_empty(
    id: StoreId,
    disk: MemoryDisk,
    options: Options,
    listener: TcpListener,
    configure: impl Fn(&mut NodeConfig),
) -> Store {
    let (log, _) = LogStore::open_on(Arc::new(disk.clone()), options).expect("the disk is fine");
    let mut config = NodeConfig::new(id);
    config.shards = 2;
    config.election_timer_ms = 300;
    config.propose_timeout = Duration::from_secs(3);
    configure(&mut config);
    let mut links = TransportConfig::new(1, id, format!("n{id}"));
    links.election_timer_ms = config.election_timer_ms;
    let node = Node::start(config, 0, log, links).expect("threads");
    let server = pontoon_transport::server_builder()
        .add_service(node.transport().peer_service())
        .serve_with_incoming(pontoon_transport::incoming(listener));
    let server = tokio::spawn(async move {
        let _ = server.await;
    });
    Store { id, disk, node, applied: Applied::default(), server }
}

/// Opens a replica that waits to be added to [`GROUP`].
pub(crate) async fn try_join(store: &Store, replica: ReplicaId) -> Result<(), OpenGroupError> {
    let node = store.node.clone();
    let machine = Journal::new(&store.applied);
    tokio::task::spawn_blocking(move || node.join_group(GROUP, replica, Box::new(machine)))
        .await
        .expect("no panic")
}

/// Opens a replica of a group, on the blocking pool.
pub(crate) async fn open(node: &Node, group: GroupId, voters: &[ReplicaId], applied: &Applied) {
    try_open(node, group, voters, applied).await.expect("the group opens");
}

pub(crate) async fn try_open(
    node: &Node,
    group: GroupId,
    voters: &[ReplicaId],
    applied: &Applied,
) -> Result<(), OpenGroupError> {
    let (node, voters) = (node.clone(), voters.to_vec());
    let machine = Journal::new(applied);
    let opened = tokio::task::spawn_blocking(move || node.open_group(group, &voters, Box::new(machine)));
    opened.await.expect("no panic")
}

impl Cluster {
    /// Starts `n` stores, and waits for the group's first leader.
    pub(crate) async fn start(n: u64) -> Self {
        Self::start_with(n, |_| ()).await
    }

    /// Like `start`, with a modified node configuration.
    pub(crate) async fn start_with(n: u64, configure: impl Fn(&mut NodeConfig)) -> Self {
        Self::start_with_log(n, options(), configure).await
    }

    /// Like `start_with`, with other options for the log store.
    pub(crate) async fn start_with_log(
        n: u64,
        options: Options,
        configure: impl Fn(&mut NodeConfig),
    ) -> Self {
        allow_many_files();
        let (mut stores, mut addresses) = (Vec::new(), Vec::new());
        for id in 1..=n {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
            addresses.push((StoreId(id), listener.local_addr().expect("it is bound").to_string()));
            stores.push(
                start(StoreId(id), &voters(n), MemoryDisk::new(), options.clone(), listener, &configure)
                    .await,
            );
        }
        let cluster = Self { stores, addresses };
        for store in &cluster.stores {
            cluster.introduce(store);
        }
        cluster.propose(0, "first").await;
        cluster
    }

    /// Starts another store, which knows all others and has no replica.
    pub(crate) async fn add_store(&mut self) -> usize {
        let id = StoreId(self.stores.len() as u64 + 1);
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        self.addresses.push((id, listener.local_addr().expect("it is bound").to_string()));
        self.stores.push(start_empty(id, MemoryDisk::new(), options(), listener, |_| ()).await);
        for store in &self.stores {
            self.introduce(store);
        }
        self.stores.len() - 1
    }

    /// Returns the address at which a store accepts links.
    pub(crate) fn address(&self, at: usize) -> String {
        self.addresses[at].1.clone()
    }

    fn introduce(&self, store: &Store) {
        for (id, address) in &self.addresses {
            store.node.transport().set_peer(*id, address.clone());
        }
    }

    /// Waits for a store that believes that it leads the group and has a working log.
    pub(crate) async fn leader(&self) -> usize {
        until("a leader", || async {
            self.stores.iter().position(|s| {
                s.node.leadership(GROUP).is_some_and(|(_, leader)| leader == Some(s.id))
                    && s.node.log().failed().is_none()
            })
        })
        .await
    }

    /// Proposes a command, retrying until it succeeds.
    pub(crate) async fn propose(&self, at: usize, command: &str) {
        let data = Bytes::from(command.to_owned());
        until("a command", || async { self.stores[at].node.propose(GROUP, data.clone()).await.ok() }).await;
    }

    /// Proposes a command once.
    pub(crate) async fn try_propose(
        &self,
        at: usize,
        command: impl Into<Bytes>,
    ) -> Result<Bytes, ProposeError> {
        self.stores[at].node.propose(GROUP, command.into()).await
    }

    /// Kills a store, and returns a copy of its disk at that instant.
    pub(crate) async fn kill(&mut self, at: usize) -> MemoryDisk {
        let store = &self.stores[at];
        // No sync may succeed after the copy, or the store would acknowledge entries that the copy lacks.
        store.disk.hang(true);
        let disk = store.disk.copy();
        store.disk.fail_syncs_after(0);
        store.disk.hang(false);
        store.node.shutdown().await;
        store.server.abort();
        disk
    }

    /// Starts a store that was killed, from this disk.
    pub(crate) async fn restart(&mut self, at: usize, disk: MemoryDisk) {
        let id = self.stores.remove(at).id;
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        self.addresses[at].1 = listener.local_addr().expect("it is bound").to_string();
        let store = start(id, &voters(self.addresses.len() as u64), disk, options(), listener, |_| ()).await;
        self.stores.insert(at, store);
        for store in &self.stores {
            self.introduce(store);
        }
    }

    /// Returns the commands that a store has applied.
    pub(crate) fn applied(&self, at: usize) -> Vec<Bytes> {
        self.stores[at].applied.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Waits until two stores have applied the same commands, ending with `last`, and returns them.
    pub(crate) async fn agreed(&self, one: usize, other: usize, last: impl AsRef<[u8]>) -> Vec<Bytes> {
        until("two stores with the same commands", || async {
            let all = self.applied(one);
            let ends = all.last().is_some_and(|command| command == last.as_ref());
            (ends && all == self.applied(other)).then_some(all)
        })
        .await
    }

    /// Raises the election timeout, and with it the timeout of a leader transfer, beyond the patience of any test.
    pub(crate) async fn disable_timeouts(&self, leader: usize) {
        self.double_election_timer(leader, 10).await;
    }

    /// Doubles the election timeout several times, and returns the new one.
    pub(crate) async fn double_election_timer(&self, leader: usize, times: u32) -> Duration {
        let node = &self.stores[leader].node;
        let timer = node.group_status(GROUP).await.expect("a replica").core.election_timer_ms;
        for millis in (1..=times).map(|doublings| timer << doublings) {
            until("a longer timer", || async { node.try_change_election_timer(GROUP, millis).await.ok() })
                .await;
        }
        self.propose(leader, "the timer has changed").await;
        Duration::from_millis(timer << times)
    }

    /// Stops all stores.
    pub(crate) async fn stop(self) {
        for store in self.stores {
            store.node.shutdown().await;
            store.server.abort();
        }
    }
}

/// Polls until `ask` returns a value. Panics on timeout.
pub(crate) async fn until<T, F: Future<Output = Option<T>>>(what: &str, mut ask: impl FnMut() -> F) -> T {
    let waiting = async {
        loop {
            if let Some(answer) = ask().await {
                return answer;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, waiting).await.unwrap_or_else(|_| panic!("waited too long for {what}"))
}
