//! `Store` and `MemoryState`, used as an application would: real directories and sockets, and only this crate's
//! exports.

use std::path::{Path, PathBuf};
use std::time::Duration;

use pontoon_node::raft_core::TransferError;
use pontoon_node::storage::{InitializeError, OpenError};
use pontoon_node::{
    COMMAND_BYTES_MAX, CommandError, ControlError, GroupId, LogIndex, MemoryState, ProposeError, Replica,
    ReplicaId, ReplicaProblem, StopReason, Store, StoreBuilder, StoreError, StoreId,
};
use tokio::net::TcpListener;

use crate::support::{allow_many_files, until};

const GROUP: GroupId = GroupId(1);

/// A state that concatenates all commands, and replies with the total length.
#[derive(Default)]
pub(crate) struct Text(pub(crate) Vec<u8>);

impl MemoryState for Text {
    fn apply(&mut self, command: &[u8]) -> Vec<u8> {
        self.0.extend_from_slice(command);
        assert!(command != b"panic", "the test asked for a panic");
        self.0.len().to_string().into()
    }
    fn query(&self, _: &[u8]) -> Vec<u8> {
        self.0.clone()
    }
    fn snapshot(&self) -> Vec<u8> {
        self.0.clone()
    }
    fn restore(snapshot: &[u8]) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        Ok(Self(snapshot.to_vec()))
    }
}

/// The directories and sockets of a cluster. The sockets stay bound, so no other test takes a stopped store's port.
pub(crate) struct Setup {
    pub(crate) root: tempfile::TempDir,
    pub(crate) sockets: Vec<std::net::TcpListener>,
}

impl Setup {
    pub(crate) fn new(stores: usize) -> Self {
        allow_many_files();
        let bind = |_| std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        Self { root: tempfile::tempdir().unwrap(), sockets: (0..stores).map(bind).collect() }
    }

    pub(crate) fn dir(&self, id: u64) -> PathBuf {
        self.root.path().join("data").join(id.to_string())
    }

    pub(crate) fn members(&self) -> impl Iterator<Item = (StoreId, String)> {
        (1..).map(StoreId).zip(self.sockets.iter().map(|socket| socket.local_addr().unwrap().to_string()))
    }

    pub(crate) fn builder_in(&self, id: u64, dir: &Path) -> StoreBuilder {
        self.builder_with(id, dir, self.members())
    }

    pub(crate) fn builder_with(
        &self,
        id: u64,
        dir: &Path,
        members: impl Iterator<Item = (StoreId, String)>,
    ) -> StoreBuilder {
        let socket = self.sockets[id as usize - 1].try_clone().unwrap();
        socket.set_nonblocking(true).unwrap();
        Store::builder(StoreId(id), dir, members)
            .listener(TcpListener::from_std(socket).unwrap())
            .founding_delay(Duration::ZERO)
            .configure_log(|log| {
                log.segment_bytes = 1 << 20;
                log.space_reserve_bytes = 1 << 20;
            })
            .configure(|node| {
                node.compact_after_bytes = 256 << 10;
                (node.keep_bytes, node.keep_bytes_for_slow_follower) = (0, 0);
                (node.propose_timeout, node.read_timeout) =
                    (Duration::from_secs(60), Duration::from_secs(60));
            })
    }

    /// Starts a store, after waiting for an earlier one in this process to unlock the directory.
    pub(crate) async fn start_in(&self, id: u64, dir: &Path) -> Result<Store, StoreError> {
        until("the directory's lock", || async {
            Some(self.builder_in(id, dir).start().await)
                .filter(|started| !matches!(started, Err(StoreError::Log(OpenError::Locked { .. }))))
        })
        .await
    }

    pub(crate) async fn start(&self, id: u64) -> Store {
        self.start_in(id, &self.dir(id)).await.unwrap()
    }

    pub(crate) async fn start_all(&self) -> Vec<Store> {
        let mut stores = Vec::new();
        for id in 1..=self.sockets.len() as u64 {
            stores.push(self.start(id).await);
        }
        stores
    }
}

async fn replicate(stores: &[Store]) -> Vec<Replica<Text>> {
    let mut replicas = Vec::new();
    for store in stores {
        replicas.push(store.replicate(GROUP).await.unwrap());
    }
    replicas
}

pub(crate) async fn shutdown(stores: Vec<Store>) {
    for store in stores {
        store.shutdown().await;
    }
}

async fn text(replica: &Replica<Text>) -> Vec<u8> {
    replica.read(|text| text.0.clone()).await.unwrap()
}

fn compacted_to(store: &Store) -> LogIndex {
    store.node().log().group(GROUP).unwrap().snapshot.index
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_serve_a_lagging_store_a_restart_and_a_corrupt_file() {
    let setup = Setup::new(3);
    let mut stores = setup.start_all().await;
    let mut replicas = replicate(&stores).await;
    assert_eq!(replicas[2].propose("a").await.unwrap(), "1");
    drop(replicas.pop());
    let stopped = stores.pop().unwrap();
    let last_seen = stopped.node().log().group(GROUP).unwrap().last_index;
    stopped.shutdown().await;

    // Write until neither log has the entries that store 3 needs. The snapshot then spans several chunks.
    let mut expected = b"a".to_vec();
    for byte in 0.. {
        if stores.iter().all(|store| compacted_to(store).0 > last_seen.0 + 2) {
            break;
        }
        assert!(byte < 100, "the logs are not compacted");
        expected.extend(vec![byte; 300 << 10]);
        replicas[0].propose(vec![byte; 300 << 10]).await.unwrap();
    }
    stores.push(setup.start(3).await);
    replicas.push(stores[2].replicate(GROUP).await.unwrap());
    assert!(text(&replicas[2]).await == expected, "the state after a received snapshot");

    drop(replicas);
    shutdown(stores).await;
    let snapshot = setup.dir(1).join("snapshots/1.snapshot");
    std::fs::write(&snapshot, "garbage").unwrap();
    let stores = setup.start_all().await;
    let refused = stores[0].replicate::<Text>(GROUP).await;
    assert!(matches!(&refused, Err(StoreError::Snapshot { path, .. }) if *path == snapshot), "{refused:?}");
    // Apply the remedy that the error message gives: delete the corrupt file.
    std::fs::remove_file(&snapshot).unwrap();
    let replicas = replicate(&stores).await;
    for replica in &replicas {
        assert!(text(replica).await == expected, "the state after a restart, on {replica:?}");
    }

    stores[1].node().try_replace_state(GROUP, "a test").await.unwrap();
    assert!(text(&replicas[1]).await == expected, "the state after a replacement");
    shutdown(stores).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_directory_is_fenced_and_a_new_store_replaces_it() {
    let mut setup = Setup::new(3);
    let mut stores = setup.start_all().await;
    let mut replicas = replicate(&stores).await;
    replicas.pop().unwrap().propose("a").await.unwrap();
    stores.pop().unwrap().shutdown().await;

    let empty = setup.root.path().join("empty");
    let wiped = setup.start_in(3, &empty).await.unwrap();
    let refused = wiped.replicate::<Text>(GROUP).await;
    assert!(matches!(refused, Err(StoreError::Fenced { .. })), "{refused:?}");
    wiped.shutdown().await;
    let again = setup.start_in(3, &empty).await;
    assert!(matches!(again, Err(StoreError::Fenced { .. })), "{again:?}");

    setup.sockets.push(std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let live = setup.members().filter(|(id, _)| id.0 != 3);
    let new =
        setup.builder_with(4, &setup.dir(4), live).cluster_id(stores[0].cluster_id()).start().await.unwrap();
    let (id, address) = setup.members().last().unwrap();
    stores.iter().for_each(|store| store.node().transport().set_peer(id, address.clone()));
    let joined = new.join::<Text>(GROUP).await.unwrap();
    stores.push(new);
    for (store, add) in [(4, true), (3, false)] {
        let replica = ReplicaId { store: StoreId(store), number: 1 };
        until("a membership change", || async {
            let leader = stores.iter().map(Store::node).find(|node| node.leads(GROUP))?;
            let _ = if add {
                leader.add_server(GROUP, replica).await
            } else {
                leader.remove_server(GROUP, replica).await
            };
            let status = leader.group_status(GROUP).await?.core;
            let is_final =
                status.configuration_index <= status.commit_index && !status.configuration.is_joint();
            (is_final && status.configuration.voters.contains(&replica) == add).then_some(())
        })
        .await;
    }
    // Stop the first store. The group keeps serving, because stores 2 and 4 form a quorum.
    stores.remove(0).shutdown().await;
    assert_eq!(text(&joined).await, b"a");
    assert_eq!(joined.propose("b").await.unwrap(), "2");
    shutdown(stores).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_joins_a_group_again_after_destroying_its_replica() {
    let setup = Setup::new(2);
    let stores = setup.start_all().await;
    let replicas = replicate(&stores).await;
    replicas[0].propose(vec![b'a'; 600 << 10]).await.unwrap();
    let snapshot = setup.dir(2).join("snapshots/1.snapshot");
    until("a snapshot", || async { snapshot.exists().then_some(()) }).await;
    let (first, old) = (stores[0].node(), ReplicaId { store: StoreId(2), number: 1 });
    until("the removal", || async {
        let leader = stores.iter().map(Store::node).find(|node| node.leads(GROUP))?;
        let _ = leader.remove_server(GROUP, old).await;
        let status = first.group_status(GROUP).await?.core;
        (first.leads(GROUP) && status.configuration.members().len() == 1).then_some(())
    })
    .await;
    stores[1].node().destroy_group(GROUP).await.unwrap();
    replicas[0].propose("b").await.unwrap();

    let joined = stores[1].join::<Text>(GROUP).await.unwrap();
    let new = ReplicaId { number: 2, ..old };
    assert_eq!(joined.id(), new);
    until("the addition", || async { first.add_server(GROUP, new).await.ok() }).await;
    assert_eq!(text(&joined).await.len(), (600 << 10) + 1);
    assert!(replicas[1].read(|_| ()).await.is_err(), "the destroyed replica's handle");
    shutdown(stores).await;
}

#[tokio::test]
async fn a_directory_keeps_its_store_and_cluster() {
    let (setup, moved) = (Setup::new(2), Setup::new(2));
    let store = setup.start(1).await;
    let cluster_id = store.cluster_id();
    store.shutdown().await;

    let other_store = setup.start_in(2, &setup.dir(1)).await;
    assert!(
        matches!(other_store, Err(StoreError::Header(InitializeError::Foreign { .. }))),
        "{other_store:?}"
    );
    let (store, other_cluster) = (moved.start_in(1, &setup.dir(1)).await.unwrap(), moved.start(2).await);
    assert_eq!(store.cluster_id(), cluster_id, "new addresses do not change the cluster");
    assert_ne!(other_cluster.cluster_id(), cluster_id, "another initial member list is another cluster");
    shutdown(vec![store, other_cluster]).await;
}

#[tokio::test]
async fn invalid_configurations_are_rejected_before_anything_is_created() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("data");
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap().to_string();
    let cases: [(&[(u64, &str)], &str); 7] = [
        (&[(2, &taken)], "is not in the member list"),
        (&[(0, &taken)], "store ids start at 1"),
        (&[(1, "localhost")], "host:port"),
        (&[(1, "127.0.0.1:0")], "a port other than 0"),
        (&[(1, &taken), (1, &taken)], "its id is listed twice"),
        (&[(1, &taken), (2, &taken)], "its address is listed twice"),
        (&[(1, &taken)], "cannot listen on"),
    ];
    for (members, message) in cases {
        let members = members.iter().map(|(id, address)| (StoreId(*id), *address));
        let error = Store::builder(StoreId(1), &dir, members).start().await.unwrap_err();
        assert!(error.to_string().contains(message), "{error}");
    }
    // The address need not be reachable: a store never dials its own address, and the test supplies the
    // listener.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let public = || Store::builder(StoreId(1), &dir, [(StoreId(1), "store.invalid:7101")]);
    let refused = public().listener(listener).start().await;
    assert!(matches!(refused, Err(StoreError::Plaintext { .. })), "{refused:?}");
    assert!(!dir.exists());

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    public().listener(listener).allow_plaintext().start().await.unwrap().shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn misuse_returns_typed_errors() {
    let setup = Setup::new(1);
    let store = setup.start(1).await;
    let replica = store.replicate::<Text>(GROUP).await.unwrap();
    let again = store.replicate::<Text>(GROUP).await;
    assert!(matches!(again, Err(StoreError::AlreadyOpen { group: GROUP })), "{again:?}");

    let too_large = replica.propose(vec![0; COMMAND_BYTES_MAX + 1]).await.unwrap_err();
    assert!(matches!(too_large, CommandError::TooLarge { .. }) && !too_large.outcome_is_unknown());
    assert_eq!(replica.propose("a").await.unwrap(), "1");

    let (node, group, other) = (store.node(), GroupId(9), StoreId(2));
    assert_eq!(node.try_take_leadership(group).await, Err(ControlError::NoReplica { group }));
    assert_eq!(node.try_transfer_leadership(GROUP, None).await, Err(TransferError::Nobody.into()));
    let absent = ControlError::TargetHasNoReplica { group: GROUP, store: other };
    assert_eq!(node.try_offer_leadership(GROUP, other).await, Err(absent));
    assert!(matches!(node.try_change_election_timer(GROUP, 1).await, Err(ControlError::ElectionTimer(_))));
    assert_eq!(
        node.try_replace_state(GROUP, "a test").await,
        Err(ControlError::OnlyReplica { group: GROUP })
    );

    let panicked = replica.propose("panic").await.unwrap_err();
    assert_eq!(panicked, CommandError::from(ProposeError::Stopped { reason: StopReason::MachineFailed }));
    assert!(panicked.outcome_is_unknown());
    assert!(replica.read(|_| ()).await.is_err(), "a half-updated state is not readable");
    let failed = store.failed().await;
    assert!(matches!(failed, StoreError::ReplicaFailed { group: GROUP, .. }), "{failed:?}");
    assert_eq!(store.watch().await.borrow().replicas[&GROUP].problem, Some(ReplicaProblem::MachineFailed));
    let other = store.replicate::<Text>(GroupId(2)).await.unwrap();
    assert_eq!(other.propose("a").await.unwrap(), "1", "the other groups keep running");
    store.shutdown().await;
}

#[cfg(feature = "tls")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutual_tls_carries_the_largest_command_and_rejects_another_ca() {
    use pontoon_node::tls::testing::Authority;

    let setup = Setup::new(2);
    let (root, ours, theirs) = (setup.root.path(), Authority::new("ours"), Authority::new("theirs"));
    let ca = ours.write(root);
    let start = |id: u64, dir: PathBuf, issuer: &Authority, name: &str| {
        setup.builder_in(id, &dir).tls(issuer.issue(root, name, &[]), &ca).start()
    };
    let first = start(1, setup.dir(1), &ours, "first").await.unwrap();

    let outsider = start(2, root.join("outsider"), &theirs, "outsider").await.unwrap();
    let opened = tokio::time::timeout(Duration::from_secs(1), outsider.replicate::<Text>(GROUP)).await;
    assert!(opened.is_err(), "a store with a certificate of another CA was accepted: {opened:?}");
    outsider.shutdown().await;

    let stores = vec![first, start(2, setup.dir(2), &ours, "second").await.unwrap()];
    let replicas = replicate(&stores).await;
    for replica in &replicas {
        replica.propose(vec![7; COMMAND_BYTES_MAX]).await.unwrap();
    }
    assert_eq!(replicas[0].read(|text| text.0.len()).await, Ok(2 * COMMAND_BYTES_MAX));
    shutdown(stores).await;
}
